//! The shell of the slot supervisor, as in `slot_releases.rs` and `tables/sources.rs`.

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::jobs::{JobSpec, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_queryable::TableName;

use super::session::{Session, compare_and_set};
use super::versions::slots_of;
use crate::jobmanager::changes::slot_releases::ReleaseCondition;
use crate::jobmanager::changes::slot_releases::steps::{
    RetirementFacts, SlotRelease, Step, check_condition, check_readers,
};
use crate::planner::ReplicationSlot;
use crate::tables::{generation, job_of};

impl Session {
    pub(super) async fn schedule_releases(
        &self,
        slots: &[ReplicationSlot],
        condition: &ReleaseCondition,
    ) -> Result<()> {
        for slot in slots {
            let stored = self.read(|zookeeper| zookeeper.releases.clone()).await?;
            let (name, version) = match stored.iter().find(|(_, earlier)| earlier.value.slot.is_same(slot)) {
                Some((name, earlier)) => (*name, Some(earlier.version)),
                None => (self.new_id(), None),
            };
            let release = SlotRelease { slot: slot.clone(), condition: condition.clone() };
            self.write(|zookeeper| {
                self.trace(|| format!("schedules the release of {slot}"));
                compare_and_set(&mut zookeeper.releases, name, Some(&release), version)
            })
            .await?;
        }
        Ok(())
    }

    pub(super) async fn schedule_table_releases(&self, table: &TableName, job: JobId) -> Result<()> {
        let Some(spec) = self.spec_of(job).await? else { return Ok(()) };
        self.schedule_releases(&slots_of(&spec), &ReleaseCondition::retired(table, job, &spec)).await
    }

    pub(super) async fn release_slots(&self) -> Result<()> {
        let jobs = self.cached_jobs().await;
        let mut result = Ok(());
        for (name, stored) in self.read(|zookeeper| zookeeper.releases.clone()).await? {
            result = self.release(name, &stored, &jobs).await.and(result);
        }
        result
    }

    async fn release(&self, name: JobId, stored: &Versioned<SlotRelease>, jobs: &JobsView) -> Result<()> {
        let release = &stored.value;
        let is_retired = match &release.condition {
            ReleaseCondition::Retired { table, job, generation, submitted_ms } => {
                self.is_retired(table, *job, generation.as_deref(), *submitted_ms).await?
            }
            _ => false,
        };
        let mut step = check_condition(release, jobs, is_retired, |spec| Ok(slots_of(spec)), self.now_ms())?;
        if step == Step::Drop {
            let specs = jobs.live().filter_map(|(_, job)| job.spec.as_ref());
            let live_slots = Vec::from_iter(specs.flat_map(|spec| slots_of(&spec.value)));
            step = check_readers(&release.slot, live_slots.iter());
        }

        match step {
            Step::Wait => return Ok(()),
            Step::Dismiss => self.trace(|| format!("dismisses the release of {}", release.slot)),
            Step::Retain(_) => self.environment.oracle.borrow_mut().report_retained([&release.slot]),
            Step::Drop => self.drop_slot(&release.slot).await?,
        }
        self.write(|zookeeper| compare_and_set(&mut zookeeper.releases, name, None, Some(stored.version)))
            .await
    }

    async fn drop_slot(&self, slot: &ReplicationSlot) -> Result<()> {
        self.write(|zookeeper| {
            self.trace(|| format!("drops {slot}"));
            self.environment.oracle.borrow_mut().drop_slot(zookeeper, slot);
            Ok(())
        })
        .await
    }

    /// Drops the slots of a job at once, if its table no longer needs them.
    pub(super) async fn release_sources(&self, table: &TableName, job: JobId, spec: &JobSpec) -> Result<()> {
        if self.is_retired(table, job, generation::of(spec), spec.submitted_ms).await? {
            for slot in slots_of(spec) {
                self.drop_slot(&slot).await?;
            }
        }
        Ok(())
    }

    async fn is_retired(
        &self,
        table: &TableName,
        job: JobId,
        generation: Option<&str>,
        submitted_ms: u64,
    ) -> Result<bool> {
        let table = self.current_object(table).await?.map(|object| object.value);
        let current_spec = match table.as_ref().and_then(job_of) {
            Some(current) => self.spec_of(current).await?,
            None => None,
        };
        let facts = RetirementFacts { table, current_spec, documents: self.read_job(job).await? };
        Ok(facts.is_retired(job, generation, submitted_ms))
    }
}
