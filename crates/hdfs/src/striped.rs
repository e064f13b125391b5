//! Writes one erasure-coded block group. Each unit has a pipeline of one DataNode.
//!
//! A failed unit is given up, and the NameNode reconstructs it after the group is complete. The other units
//! continue under a new generation stamp, which marks the partial unit as stale.
//!
//! Invariant: no more units are lost than there are parity units.

use std::collections::BTreeMap;
use std::io;

use futures_util::future::{Either, join_all, ready};
use streamkeeper_diagnostics::warn;
use tokio::sync::watch;

use crate::erasure::Coding;
use crate::lease::LeasedFile;
use crate::pipeline::{NodeFailure, Pipeline, Placement, Setup, Stage, Target};
use crate::proto::{ExtendedBlock, LocatedBlock};

/// A block group that is being written.
pub(crate) struct GroupWriter {
    coding: Coding,
    pub(crate) group: ExtendedBlock,
    /// The pipelines of the healthy units that have data, by unit.
    pipelines: BTreeMap<usize, Pipeline>,
    /// The causes of the lost units.
    losses: Vec<String>,
}

impl GroupWriter {
    /// Connects to the DataNodes of a new group. If `first_bytes` is less than a stripe, no more data may follow,
    /// because units without data are not created. Excluded nodes are skipped if the parity covers them.
    pub(crate) async fn open(
        file: &LeasedFile,
        coding: &Coding,
        located: &LocatedBlock,
        first_bytes: u64,
    ) -> io::Result<Self> {
        let group = located.block.clone();
        let mut writer =
            Self { coding: coding.clone(), group, pipelines: BTreeMap::new(), losses: Vec::new() };
        let mut healthy = Vec::new();
        let mut excluded = Vec::new();
        for unit in (0..coding.units()).filter(|unit| coding.unit_length(*unit, first_bytes) > 0) {
            let placement = Placement::from(coding.locate_unit(located, unit));
            match placement.targets.first() {
                None => writer.losses.push("too few DataNodes are available".to_owned()),
                Some(target) if file.client.is_excluded(&target.node) => excluded.push((unit, placement)),
                Some(_) => healthy.push((unit, placement)),
            }
        }

        let mut has_new_loss = writer.create_units(file, healthy).await?;
        if writer.losses.len() + excluded.len() > writer.parity_units() {
            has_new_loss |= writer.create_units(file, excluded).await?;
        } else {
            let skipped = excluded.iter().flat_map(|(_, placement)| placement.nodes());
            writer.losses.extend(skipped.map(|node| format!("{node} has failed recently")));
        }

        if has_new_loss {
            writer.recover(file).await?;
        }
        Ok(writer)
    }

    /// Opens the pipelines of new units, and keeps the others alive meanwhile. Returns whether a unit was lost.
    async fn create_units(&mut self, file: &LeasedFile, units: Vec<(usize, Placement)>) -> io::Result<bool> {
        let mut setups = Vec::new();
        for (unit, pipeline) in std::mem::take(&mut self.pipelines) {
            setups.push((unit, Either::Left(ready(Ok(pipeline)))));
        }
        for (unit, placement) in units {
            let setup = Pipeline::open(&file.client, placement, Setup::create(&self.group));
            setups.push((unit, Either::Right(setup)));
        }
        self.run_on_units(file, setups).await
    }

    fn parity_units(&self) -> usize {
        self.coding.units() - self.coding.data_units
    }

    /// Appends whole stripes, or the group's last bytes.
    pub(crate) async fn write(&mut self, file: &LeasedFile, data: &[u8]) -> io::Result<()> {
        let units = self.coding.encode(data);
        let mut writes = Vec::new();
        for (unit, mut pipeline) in std::mem::take(&mut self.pipelines) {
            let bytes = &units[unit];
            writes.push((unit, async move { pipeline.write(bytes).await.map(|()| pipeline) }));
        }

        let has_new_loss = self.run_on_units(file, writes).await?;
        self.group.length += data.len() as u64;
        if has_new_loss { self.recover(file).await } else { Ok(()) }
    }

    /// Moves the healthy units to a new generation stamp.
    async fn recover(&mut self, file: &LeasedFile) -> io::Result<()> {
        let generation_stamp = loop {
            let generation_stamp = file.next_generation(&self.group).await?.block.generation_stamp;
            let mut setups = Vec::new();
            for (unit, pipeline) in std::mem::take(&mut self.pipelines) {
                let placement = pipeline.into_placement();
                let setup = Setup {
                    stage: Stage::StreamingRecovery,
                    generation_stamp,
                    sent_bytes: placement.block.length,
                };
                setups.push((unit, Pipeline::open(&file.client, placement, setup)));
            }
            if !self.run_on_units(file, setups).await? {
                break generation_stamp;
            }
        };

        let mut targets = vec![absent_target(); self.coding.units()];
        for (unit, pipeline) in &self.pipelines {
            targets[*unit] = pipeline.placement.targets[0].clone();
        }
        file.update_pipeline(&self.group, generation_stamp, &targets).await?;
        self.group.generation_stamp = generation_stamp;
        tracing::info!("recovered the pipelines of {} at byte {}", self.group, self.group.length);
        Ok(())
    }

    /// Runs one step per unit concurrently, and stores the surviving pipelines. Returns whether a unit was lost.
    async fn run_on_units(
        &mut self,
        file: &LeasedFile,
        steps: Vec<(usize, impl Future<Output = Result<Pipeline, NodeFailure>>)>,
    ) -> io::Result<bool> {
        let running_steps = &watch::Sender::new(steps.len());
        let mut runs = Vec::new();
        for (unit, step) in steps {
            runs.push(async move {
                let result = step.await;
                running_steps.send_modify(|count| *count -= 1);
                Ok::<_, NodeFailure>((unit, await_other_units(file, result?, running_steps).await?))
            });
        }

        let earlier_losses = self.losses.len();
        for result in join_all(runs).await {
            match result {
                Ok((unit, pipeline)) => drop(self.pipelines.insert(unit, pipeline)),
                Err(failure) => self.losses.push(failure.to_string()),
            }
        }
        self.check_losses(file)?;
        Ok(self.losses.len() > earlier_losses)
    }

    /// Finalizes the healthy units.
    pub(crate) async fn finish(mut self, file: &LeasedFile) -> io::Result<ExtendedBlock> {
        let finishes: Vec<_> = self.pipelines.values_mut().map(Pipeline::finish).collect();
        let failures = join_all(finishes).await.into_iter().filter_map(Result::err);
        self.losses.extend(failures.map(|failure| failure.to_string()));
        self.check_losses(file)?;

        if !self.losses.is_empty() {
            let causes = self.losses.join("; ");
            warn!(Retry, "{} lacks erasure-coded blocks until HDFS reconstructs them: {causes}", file.path);
        }
        Ok(self.group)
    }

    fn check_losses(&self, file: &LeasedFile) -> io::Result<()> {
        if self.losses.len() <= self.parity_units() {
            return Ok(());
        }
        let causes = self.losses.join("; ");
        Err(io::Error::other(format!(
            "cannot write {}: more blocks have failed than it has parity: {causes}",
            file.path
        )))
    }
}

/// Sends heartbeats until no step is running. Otherwise the healthy DataNodes would close their idle pipelines
/// while the writer waits for a frozen one.
async fn await_other_units(
    file: &LeasedFile,
    mut pipeline: Pipeline,
    running_steps: &watch::Sender<usize>,
) -> Result<Pipeline, NodeFailure> {
    let mut running_steps = running_steps.subscribe();
    let interval = file.client.config.heartbeat_interval();
    while tokio::time::timeout(interval, running_steps.wait_for(|count| *count == 0)).await.is_err() {
        pipeline.write(&[]).await?;
    }
    Ok(pipeline)
}

/// The placeholder by which the NameNode recognizes a unit without a DataNode.
fn absent_target() -> Target {
    let mut target = Target::default();
    let id = &mut target.node.id;
    for field in [&mut id.ip_address, &mut id.host_name, &mut id.uuid] {
        field.push_str("null");
    }
    target
}
