//! An operator call that emits unbounded output, as a large join does, is subject to backpressure and can be
//! cancelled.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::data::batch::{MAX_BATCH_BYTES, Records, Rows};
use streamkeeper_dataflow::executor::cancellation::left_behind;
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::job::{JobConfig, JobHandle, JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::transport::exchange::Exchange;

use crate::exactly_once::{Numbers, Pairs, config};

type Step = dyn Fn(Pairs, &mut dyn Output<Pairs>) -> OperatorResult<()> + Send + Sync;

struct Scripted(Arc<Step>);

impl Operator<Pairs, Pairs> for Scripted {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(&mut self, _: usize, batch: Pairs, out: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        self.0(batch, out)
    }
}

/// Starts `source -> producer -> consumer`.
fn start_job(producer: Arc<Step>, consumer: Arc<Step>) -> JobHandle {
    let mut graph = JobGraph::new(128);
    let numbers = Arc::new(Numbers { pause: Duration::ZERO, work: Arc::default() });
    let mut from = graph.add_source("source", "source", 1, numbers, None, vec![]);
    for (name, step) in [("long step", producer), ("consumer", consumer)] {
        let factory = move || Box::new(Scripted(step.clone())) as Box<dyn Operator<_, _>>;
        let input = Input { from, exchange: Exchange::Rebalance, index: 0 };
        from = graph.add_operator(1, vec![input], OperatorNode::new(name, name, Arc::new(factory)), vec![]);
    }
    let chain_id = new_chain_id();
    let mut config =
        JobConfig { channel_capacity_bytes: 1 << 20, ..config(&chain_id, RestartStrategy::None) };
    config.checkpointing.interval_ms = None;
    start(graph, config, CheckpointStorage::in_memory(&chain_id).expect("in-memory storage"), None)
        .expect("the job starts")
}

fn cancel(job: JobHandle) {
    job.cancel();
    assert_eq!(job.wait().expect("an interrupted task has not failed"), JobStatus::Canceled);
    assert!(left_behind().iter().all(|task| !task.task.starts_with("long step")));
}

#[test]
fn step_with_unbounded_output_is_backpressured_and_cancellable() {
    const ROWS: usize = 40_000;
    let in_flight = Arc::new(AtomicUsize::new(0));
    let (report, reports) = mpsc::channel();
    let sent = in_flight.clone();

    let producer = move |_: Pairs, out: &mut dyn Output<Pairs>| {
        let batch = Records::new(vec![(0, 0); ROWS], vec![0; ROWS]);
        loop {
            sent.fetch_add(batch.num_bytes(), Ordering::SeqCst);
            out.emit(batch.clone())?;
        }
    };

    let consumer = move |batch: Pairs, _: &mut dyn Output<Pairs>| {
        std::thread::sleep(Duration::from_millis(10));
        // The send may fail, because the test stops receiving before it cancels the job.
        let _ = report.send(in_flight.fetch_sub(batch.num_bytes(), Ordering::SeqCst));
        Ok(())
    };

    let job = start_job(Arc::new(producer), Arc::new(consumer));
    let peak_bytes = reports.iter().take(60).max().expect("batches arrive");
    cancel(job);
    assert!(peak_bytes <= 3 * MAX_BATCH_BYTES, "{peak_bytes} bytes were in flight");
}

#[test]
fn step_without_output_is_cancelled_at_its_interrupt_check() {
    let (report, reports) = mpsc::channel();
    let producer = move |_: Pairs, _: &mut dyn Output<Pairs>| {
        report.send(()).expect("the test is receiving");
        loop {
            interrupt::check()?;
            std::thread::yield_now();
        }
    };
    let job = start_job(Arc::new(producer), Arc::new(|_, _| Ok(())));
    reports.recv().expect("the step starts");
    cancel(job);
}
