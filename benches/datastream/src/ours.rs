//! The benchmark jobs, written with Streamkeeper's DataStream API.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Sink, SinkWriter};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_datastream::state::ValueState;
use streamkeeper_datastream::{
    AggregateFunction, Collector, Key, KeyedContext, KeyedProcessFunction, OpenContext, Result,
    StreamExecutionEnvironment,
};

use crate::jobs::{any_key, bid, lines};

/// A sink that sums a number extracted from each record, so that the job is not optimised away.
struct Sum<F>(F, Arc<AtomicU64>);

struct SumWriter<F>(F, Arc<AtomicU64>);

impl<T: 'static, F: Fn(&T) -> u64 + Copy + Send + Sync + 'static> Sink<Records<T>> for Sum<F> {
    fn writer(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<Records<T>>>> {
        Ok(Box::new(SumWriter(self.0, self.1.clone())))
    }
}

impl<T, F: Fn(&T) -> u64> SinkWriter<Records<T>> for SumWriter<F> {
    fn write(&mut self, batch: Records<T>) -> OperatorResult<()> {
        let sum = batch.values.iter().fold(0u64, |sum, value| sum.wrapping_add((self.0)(value)));
        self.1.fetch_add(sum, Ordering::Relaxed);
        Ok(())
    }

    fn prepare_commit(&mut self, _: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }
}

/// Counts the records of a key.
#[derive(Clone)]
struct Count;

impl AggregateFunction for Count {
    type In = u64;
    type Accumulator = u64;
    type Out = u64;

    fn create_accumulator(&self) -> u64 {
        0
    }

    fn add(&self, _: u64, count: &mut u64) {
        *count += 1;
    }

    fn result(&self, count: &u64) -> u64 {
        *count
    }

    fn merge(&self, a: u64, b: u64) -> u64 {
        a + b
    }
}

/// Adds up the numbers of a key, as `reduce` does.
#[derive(Clone)]
struct Add;

impl<K: Key + Sync> KeyedProcessFunction<K, (K, u64)> for Add {
    type Out = (K, u64);
    type State = ValueState<u64>;

    fn open(&mut self, context: &mut OpenContext<'_, K>) -> Result<ValueState<u64>> {
        context.value_state("sum")
    }

    fn process_element(
        &mut self,
        (key, n): (K, u64),
        sum: &mut ValueState<u64>,
        _: &mut KeyedContext<'_, K>,
        out: &mut Collector<(K, u64)>,
    ) -> Result {
        let mut sum = sum.get_or_insert_with(|| 0);
        *sum += n;
        out.collect((key, *sum));
        Ok(())
    }
}

pub fn run(job: &str, parallelism: usize, records: u64) -> u64 {
    run_as(job, parallelism, records, false)
}

/// Runs a job with a `KeyedProcessFunction` instead of `reduce` and `aggregate`.
pub fn run_as_process_function(job: &str, parallelism: usize, records: u64) -> u64 {
    run_as(job, parallelism, records, true)
}

fn run_as(job: &str, parallelism: usize, records: u64, uses_process_function: bool) -> u64 {
    let env = StreamExecutionEnvironment::new();
    env.set("parallelism.default", &parallelism.to_string()).expect("a parallelism");
    let checkpoints = std::env::temp_dir().join(format!("datastream-bench-{}", std::process::id()));
    env.set("execution.checkpointing.dir", &checkpoints.to_string_lossy()).expect("a directory");
    env.enable_checkpointing(Duration::from_secs(10)).expect("an interval");
    if let Some((key, value)) = std::env::var("SET").unwrap_or_default().split_once('=') {
        env.set(key, value).expect("a setting");
    }
    let sum = Arc::new(AtomicU64::new(0));
    let numbers = env.from_sequence(0, records);
    match job {
        "map-filter" => {
            numbers.map(|n| n * 3 + 1).filter(|n| n & 7 != 0).sink_to(Sum(|n: &u64| *n, sum.clone()));
        }
        "word-count" => {
            let lines = Arc::new(lines());
            let words = numbers
                .map(move |n| lines[n as usize % lines.len()].clone())
                .flat_map_with(|line, out| {
                    line.split(' ').for_each(|word| out.collect((word.to_owned(), 1u64)))
                })
                .key_by_ref(|(word, _)| word.as_str());
            let sink = Sum(|(_, n): &(String, u64)| *n, sum.clone());
            match uses_process_function {
                true => words.process(Add).sink_to(sink),
                false => words.reduce(|(word, a), (_, b)| (word, a + b)).sink_to(sink),
            };
        }
        "bid-count" => {
            let auctions = numbers.map(bid).map(|bid| bid.auction);
            let sink = Sum(|(_, n): &(u64, u64)| *n, sum.clone());
            match uses_process_function {
                true => auctions
                    .map(|auction| (auction, 1))
                    .key_by(|(auction, _)| *auction)
                    .process(Add)
                    .sink_to(sink),
                false => auctions.key_by(|auction| *auction).aggregate(Count).sink_to(sink),
            };
        }
        "key-count" => {
            let keys = numbers.map(|n| (any_key(n), 1u64)).key_by(|(key, _)| *key);
            let sink = Sum(|(_, n): &(u64, u64)| *n, sum.clone());
            match uses_process_function {
                true => keys.process(Add).sink_to(sink),
                false => keys.reduce(|(key, a), (_, b)| (key, a + b)).sink_to(sink),
            };
        }
        other => panic!("there is no job {other}"),
    }
    env.execute(job).expect("the job runs");
    // The checkpoints are never restored, so delete them.
    let _ = std::fs::remove_dir_all(checkpoints);
    sum.load(Ordering::Relaxed)
}
