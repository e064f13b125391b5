//! Repairs in the simulation: the job breaks in a way that only a new version fixes, and a client upgrades it
//! while the other faults continue.
//!
//! Invariants: every upgrade gets an outcome, and every row is still committed exactly once.

use std::path::PathBuf;

use serde_json::json;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::SAVEPOINT_FALLBACK_TIMEOUT;

use super::STEPS;
use super::job::version_of;
use super::maintenance::for_each_seed;
use super::world::Simulation;
use crate::jobmanager::documents::desired::{UpgradeRequest, UpgradeState, UpgradeStatus, last_upgrade};

impl Simulation {
    /// Rotates the sink's password, or makes the sink hang, for the versions before `version`.
    fn break_versions_before(&mut self, version: u32) {
        let mut ledger = self.job.ledger.lock();
        if self.random.below(2) == 0 {
            ledger.first_authorized_version = version;
            ledger.trace(|| "the password is rotated".into());
        } else {
            ledger.first_responsive_version = version;
            ledger.trace(|| "the sink hangs".into());
        }
    }

    fn request_upgrade(&mut self, version: u32, parallelism: u32) {
        self.trace(|| format!("a client requests version {version}"));
        let details = json!({ "version": version, "compared_with": self.stored_version() });
        let mut spec = JobSpec { details: details.try_into().expect("valid details"), ..self.job.spec() };
        spec.configuration.insert(SAVEPOINT_FALLBACK_TIMEOUT.to_owned(), "1 s".to_owned());
        let id = format!("{version}-{}", self.steps.get());
        let request = UpgradeRequest { id, spec, parallelism, savepoint_directory: PathBuf::new() };
        self.zookeeper.lock().request_upgrade(&request);
    }

    fn run_random_steps(&mut self, injects_faults: bool) {
        for _ in 0..self.random.below(STEPS / 2) {
            self.step(injects_faults);
        }
    }

    fn await_upgrade(&mut self) -> UpgradeStatus {
        for _ in 0..STEPS {
            (0..30).for_each(|_| self.step(false));
            if let Some(status) = last_upgrade(self.zookeeper.lock().job()).filter(UpgradeStatus::has_ended) {
                return status;
            }
        }
        let states: Vec<String> = self.jms.iter_mut().map(|jm| jm.thread.simulated().describe()).collect();
        panic!("the upgrade has no outcome: {states:?}");
    }

    fn stored_version(&self) -> Option<u32> {
        self.zookeeper.lock().job().spec.as_ref().map(|spec| version_of(&spec.value))
    }
}

#[test]
fn broken_job_is_upgraded_from_its_last_checkpoint_despite_faults() {
    const LAST_VERSION: u32 = 2;

    for_each_seed(16, 1, |mut world| {
        for version in 1..=LAST_VERSION {
            world.run_random_steps(true);
            world.break_versions_before(version);
            world.run_random_steps(true);
            world.request_upgrade(version, 0);
        }
        world.run_random_steps(true);

        // The faults can fail a version's trial. The client then repeats its request.
        world.end_faults();
        world.tms.iter_mut().for_each(|tm| tm.is_broken = false);
        if world.await_upgrade().state != UpgradeState::Completed {
            world.request_upgrade(LAST_VERSION, 0);
            assert_eq!(world.await_upgrade().state, UpgradeState::Completed);
        }
        world.settle();
        assert_eq!(world.stored_version(), Some(LAST_VERSION));
    });
}

#[test]
fn overlapping_upgrades_replace_only_the_version_that_they_were_compared_with() {
    const LAST_VERSION: u32 = 12;

    for_each_seed(24, 2, |mut world| {
        world.end_faults();
        world.run_random_steps(false);
        for version in 1..=LAST_VERSION {
            world.request_upgrade(version, 0);
            for _ in 0..world.random.below(STEPS / 16) {
                world.step(false);
            }
        }

        if world.await_upgrade().state != UpgradeState::Completed {
            world.request_upgrade(LAST_VERSION, 0);
            assert_eq!(world.await_upgrade().state, UpgradeState::Completed);
        }
        world.settle();
        assert_eq!(world.stored_version(), Some(LAST_VERSION));
    });
}

#[test]
fn job_that_lacks_slots_is_upgraded_to_a_version_that_fits() {
    for_each_seed(8, 2, |mut world| {
        world.job.parallelism = 6;
        world.jms = (0..2).map(|_| world.new_job_manager()).collect();
        world.end_faults();
        world.run_random_steps(false);
        let lost = world.tms.remove(0);
        world.dead_task_managers.push(lost.me.id);

        // This version lacks slots too, and the next request supersedes it.
        world.request_upgrade(1, 0);
        (0..STEPS).for_each(|_| world.step(false));
        world.request_upgrade(2, 2);

        assert_eq!(world.await_upgrade().state, UpgradeState::Completed);
        world.settle();
        assert_eq!((world.stored_version(), world.zookeeper.lock().parallelism()), (Some(2), 2));
    });
}
