//! Changes of the wall clock do not delay scheduled work.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use std::collections::BTreeMap;

use streamkeeper_dataflow::base::ids::{CheckpointId, VertexId, WorkerId};
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::base::time::{Clock, ManualClock};
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::executor::metrics_of;
use streamkeeper_dataflow::executor::order::{Order, Worker};
use streamkeeper_dataflow::job::master::stepped::SteppedMaster;
use streamkeeper_dataflow::job::workers::{LeadershipLost, Workers};
use streamkeeper_dataflow::job::{MasterSetup, StartMode};

use crate::exactly_once::{Committed, Setup, config, graph};
use crate::workers::RESTART_STRATEGY;

const HOUR_MS: i64 = 3_600_000;

/// Mock workers that only record the triggered checkpoints.
struct RecordingWorkers(Arc<Mutex<Vec<CheckpointId>>>);

impl Workers for RecordingWorkers {
    fn place(
        &mut self,
        slots: usize,
        _: &[Option<Worker>],
        _: &BTreeMap<VertexId, u32>,
    ) -> Result<Option<Vec<Worker>>, LeadershipLost> {
        Ok(Some(vec![Worker { id: "tm".into(), exchange_address: String::new() }; slots]))
    }

    fn send(&mut self, _: &WorkerId, order: Order) {
        if let Order::Trigger(barrier) = order {
            self.0.lock().expect("not poisoned").push(barrier.checkpoint);
        }
    }
}

#[test]
fn checkpoints_continue_after_the_wall_clock_is_set_back() {
    let committed = Committed::default();
    let triggered = Arc::default();
    let setup = Setup {
        parallelism: (1, 1, 1),
        fuse: u64::MAX,
        panics: false,
        pause: Duration::ZERO,
        restart: RESTART_STRATEGY,
    };

    let graph = Arc::new(graph(&setup, &committed));
    let chain_id = new_chain_id();
    let storage = Arc::new(CheckpointStorage::in_memory(&chain_id).expect("in-memory storage"));
    let clock = Arc::new(ManualClock::new(10 * HOUR_MS));

    let setup = MasterSetup {
        metrics: metrics_of(&graph),
        workers: Box::new(RecordingWorkers(Arc::clone(&triggered))),
        graph,
        config: config(&chain_id, RESTART_STRATEGY),
        pointer: storage.clone(),
        storage,
        begin: StartMode::Fresh,
        on_status: Box::new(|_| {}),
    };
    let (_job, mut master) = SteppedMaster::start(setup, clock.clone()).expect("the job starts");

    clock.step(-HOUR_MS);
    for _ in 0..1000 {
        clock.set(clock.now_ms() + 1);
        master.tick();
        while master.step() {}
    }
    assert_eq!(*triggered.lock().expect("not poisoned"), [1], "checkpoint 1 is never acknowledged");
}
