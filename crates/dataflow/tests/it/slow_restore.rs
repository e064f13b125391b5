//! A restore may take longer than a checkpoint's timeout, as long as it makes progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::exactly_once::{Numbers, Pairs, config, wait};

const FRAMES: u16 = 50;
const FRAME_PAUSE: Duration = Duration::from_millis(100);

/// An operator with large state that fails after its first checkpoint, and then restores slowly and counts
/// the frames.
struct LargeStateOperator {
    restored_frames: Arc<AtomicUsize>,
    fails: bool,
}

impl Operator<Pairs, Pairs> for LargeStateOperator {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.fails = context.restored.is_empty();
        for frame in context.restored.keyed("rows", "bytes")? {
            frame?;
            self.restored_frames.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(FRAME_PAUSE);
        }
        Ok(())
    }

    fn on_batch(&mut self, _: usize, _: Pairs, _: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        if self.fails {
            // Slow the input down, so that it does not end before the first checkpoint.
            std::thread::sleep(FRAME_PAUSE);
        }
        Ok(())
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        Ok(Some(Box::new(|writer| {
            (0..FRAMES).for_each(|group| writer.keyed("rows", "bytes", group, vec![0; 1 << 16]));
            Ok(())
        })))
    }

    fn on_checkpoint_complete(&mut self, _: CheckpointId) -> OperatorResult<()> {
        if self.fails { Err(OperatorError::recoverable("as planned")) } else { Ok(()) }
    }
}

#[test]
fn restore_may_exceed_the_checkpoint_timeout() {
    let restored_frames = Arc::new(AtomicUsize::new(0));
    let counted = restored_frames.clone();
    let large = move || {
        Box::new(LargeStateOperator { restored_frames: counted.clone(), fails: false })
            as Box<dyn Operator<_, _>>
    };
    let large = OperatorNode::new("large", "large", Arc::new(large));

    let mut graph = JobGraph::new(128);
    let numbers = Arc::new(Numbers { pause: Duration::ZERO, work: Arc::default() });
    graph.add_source("numbers", "numbers", 1, numbers, None, vec![large]);

    let chain_id = new_chain_id();
    let mut config = config(&chain_id, RestartStrategy::FixedDelay { attempts: 1, delay_ms: 1 });
    config.checkpointing.timeout_ms = (FRAME_PAUSE * u32::from(FRAMES)).as_millis() as i64 * 3 / 5;
    let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");

    let (status, restarts) = wait(start(graph, config, storage, None).expect("the job starts"));
    assert_eq!((status.expect("the job does not fail"), restarts), (JobStatus::Finished, 1));
    assert_eq!(restored_frames.load(Ordering::Relaxed), usize::from(FRAMES));
}
