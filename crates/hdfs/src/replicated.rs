//! Writes one replicated block, with Hadoop's pipeline recovery.
//!
//! After a failure, the writer drops the failed node, copies the block to a replacement if there is one, and
//! resends the unacknowledged data under a new generation stamp.
//!
//! Invariant: every replica with the block's current generation stamp has all acknowledged bytes.

use std::io;

use streamkeeper_diagnostics::warn;

use crate::channel::Operation;
use crate::lease::LeasedFile;
use crate::pipeline::{NodeFailure, Pipeline, Placement, Setup, Stage};
use crate::proto::{DatanodeInfo, ExtendedBlock, OpTransferBlock};

/// After this many failures in one write, failed nodes are no longer replaced, so the write ends.
const MAX_REPLACEMENTS: usize = 5;

/// Appends data to a block, and returns the pipeline to continue with.
pub(crate) async fn write(file: &LeasedFile, mut pipeline: Pipeline, data: &[u8]) -> io::Result<Pipeline> {
    let start = pipeline.placement.block.length;
    let sent_bytes = start + data.len() as u64;
    let mut recovery = Recovery { file, stage: Stage::StreamingRecovery, sent_bytes, failed: Vec::new() };
    loop {
        let acknowledged = (pipeline.placement.block.length - start) as usize;
        match pipeline.write(&data[acknowledged..]).await {
            Ok(()) => return Ok(pipeline),
            Err(failure) => pipeline = recovery.run(pipeline.into_placement(), failure).await?,
        }
    }
}

/// Finalizes a block. The NameNode restores the replicas that fail at this point.
pub(crate) async fn finish(file: &LeasedFile, mut pipeline: Pipeline) -> io::Result<ExtendedBlock> {
    if let Err(failure) = pipeline.finish().await {
        let sent_bytes = pipeline.placement.block.length;
        let mut recovery = Recovery { file, stage: Stage::CloseRecovery, sent_bytes, failed: Vec::new() };
        pipeline = recovery.run(pipeline.into_placement(), failure).await?;
    }
    Ok(pipeline.into_placement().block)
}

/// The recovery from the failures of one write.
struct Recovery<'a> {
    file: &'a LeasedFile,
    stage: Stage,
    sent_bytes: u64,
    failed: Vec<DatanodeInfo>,
}

impl Recovery<'_> {
    /// Sets up a pipeline without the failed node, and without any that fail meanwhile.
    async fn run(&mut self, mut placement: Placement, mut failure: NodeFailure) -> io::Result<Pipeline> {
        let file = self.file;
        loop {
            placement.targets.retain(|target| target.node.id != failure.node.id);
            if placement.targets.is_empty() {
                let message =
                    format!("cannot write {}: all DataNodes are bad; the last was {failure}", file.path);
                return Err(io::Error::other(message));
            }
            self.failed.push(*failure.node);

            let renewed = file.next_generation(&placement.block).await?;
            placement.token = renewed.token;
            if self.may_replace()
                && let Err(error) = self.add_replacement(&mut placement).await
            {
                let count = placement.targets.len();
                warn!(Retry, "continuing {} with {count} of {} replicas: {error}", file.path, file.width);
            }

            let generation_stamp = renewed.block.generation_stamp;
            let setup = Setup { stage: self.stage, generation_stamp, sent_bytes: self.sent_bytes };
            match Pipeline::open(&file.client, placement.clone(), setup).await {
                Ok(pipeline) => {
                    file.update_pipeline(&placement.block, generation_stamp, &placement.targets).await?;
                    tracing::info!(
                        "recovered the pipeline of {} at byte {}",
                        placement.block,
                        placement.block.length
                    );
                    return Ok(pipeline);
                }
                Err(next) => failure = next,
            }
        }
    }

    fn may_replace(&self) -> bool {
        self.stage == Stage::StreamingRecovery
            && self.failed.len() <= MAX_REPLACEMENTS
            && self.file.client.config.replaces_datanodes()
    }

    /// Has the last target copy its replica to a new target, and appends that one.
    async fn add_replacement(&self, placement: &mut Placement) -> io::Result<()> {
        let client = &self.file.client;
        let mut offer = self.file.additional_target(placement, &self.failed).await?;
        if offer.targets.is_empty()
            && client.readmit_responsive_nodes(&placement.block, &placement.token).await
        {
            offer = self.file.additional_target(placement, &self.failed).await?;
        }
        let (Some(source), Some(target)) = (placement.targets.last(), offer.targets.pop()) else {
            return Err(io::Error::other("no other DataNode is available"));
        };

        let request = OpTransferBlock {
            header: client.operation_header(&placement.block, &offer.token),
            targets: vec![target.node.clone()],
            storage_types: vec![target.storage_type],
            storage_ids: vec![target.storage_id.clone()],
        };
        // The source responds only after the copy, or after its own timeout.
        let mut channel =
            client.connect(&source.node, &offer.token, client.config.socket_timeout * 2).await?;
        channel.request(Operation::Transfer, request).await?.check()?;
        placement.targets.push(target);
        Ok(())
    }
}
