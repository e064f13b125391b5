//! Async I/O, with a mock service and a clock that the test controls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_datastream::{
    AsyncDataStream, AsyncFn, AsyncFunction, AsyncRetryStrategy, DataStream, HarnessOutput, HarnessSnapshot,
    OperatorHarness, Result, StreamExecutionEnvironment,
};
use tokio::sync::Notify;

use HarnessOutput::{Record, Watermark};

const TIMEOUT: Duration = Duration::from_millis(100);
const NO_TIMEOUT: Duration = Duration::ZERO;
/// The timeout for an expected event. A passing test never reaches it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The scripted response to a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Response {
    /// Returns the input number this many times.
    Times(usize),
    Error,
    Panic,
}

#[derive(Default)]
struct Calls {
    /// The count of started attempts for each input number.
    attempts: BTreeMap<u64, usize>,
    running: BTreeSet<u64>,
    max_concurrent: usize,
    responses: BTreeMap<u64, Response>,
}

/// A mock service whose calls block until the test supplies a response.
#[derive(Clone, Default)]
struct Service {
    calls: Arc<Mutex<Calls>>,
    changed: Arc<Notify>,
    /// The fallback result after a timeout. With `None` the task fails.
    fallback: Option<u64>,
}

/// A guard for a running call, dropped when the call is aborted.
struct CallGuard(Service, u64);

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.calls().running.remove(&self.1);
        self.0.changed.notify_waiters();
    }
}

impl Service {
    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock()
    }

    /// Supplies the response to the current or next call for `n`.
    fn respond(&self, n: u64, response: Response) {
        self.calls().responses.insert(n, response);
        self.changed.notify_waiters();
    }

    fn attempts(&self, n: u64) -> usize {
        self.calls().attempts.get(&n).copied().unwrap_or(0)
    }

    fn running(&self) -> Vec<u64> {
        self.calls().running.iter().copied().collect()
    }
}

impl AsyncFunction<u64> for Service {
    type Out = u64;

    async fn async_invoke(&self, n: u64) -> Result<Vec<u64>> {
        {
            let mut calls = self.calls();
            *calls.attempts.entry(n).or_default() += 1;
            calls.running.insert(n);
            calls.max_concurrent = calls.max_concurrent.max(calls.running.len());
        }
        let _running = CallGuard(self.clone(), n);
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            let response = self.calls().responses.remove(&n);
            match response {
                Some(Response::Times(times)) => return Ok(vec![n; times]),
                Some(Response::Error) => return Err(format!("no answer for {n}").into()),
                Some(Response::Panic) => panic!("cannot answer {n}"),
                None => changed.await,
            }
        }
    }

    fn timeout(&self, n: u64) -> Result<Vec<u64>> {
        match self.fallback {
            Some(fallback) => Ok(vec![fallback + n]),
            None => Err(format!("{n} timed out").into()),
        }
    }
}

type Harness = OperatorHarness<Records<u64>, u64>;

fn ordered(service: &Service, timeout: Duration, capacity: usize) -> Harness {
    OperatorHarness::new(|numbers| AsyncDataStream::ordered_wait(numbers, service.clone(), timeout, capacity))
        .expect("the operators form one task")
}

fn unordered(service: &Service, timeout: Duration, capacity: usize) -> Harness {
    OperatorHarness::new(|numbers| {
        AsyncDataStream::unordered_wait(numbers, service.clone(), timeout, capacity)
    })
    .expect("the operators form one task")
}

/// Collects output until `enough` accepts it, without advancing the clock.
fn take_until(
    harness: &mut Harness,
    is_enough: impl Fn(&[HarnessOutput<u64>]) -> bool,
) -> Vec<HarnessOutput<u64>> {
    let mut output = Vec::new();
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    while !is_enough(&output) {
        assert!(std::time::Instant::now() < deadline, "timed out with the output {output:?}");
        harness.set_processing_time(harness.processing_time()).expect("the operator is polled");
        output.extend(harness.take_output());
        std::thread::yield_now();
    }
    output
}

/// Polls until `done` returns true.
fn wait_until(mut done: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    while !done() {
        assert!(std::time::Instant::now() < deadline, "timed out waiting for the condition");
        std::thread::yield_now();
    }
}

/// Runs the harness until it fails, without advancing the clock. Returns the error message.
fn run_until_failure(harness: &mut Harness) -> String {
    let mut error = None;
    wait_until(|| {
        error = harness.set_processing_time(harness.processing_time()).err();
        error.is_some()
    });
    error.map(|error| error.to_string()).unwrap_or_default()
}

#[test]
fn unordered_results_are_emitted_on_completion_without_crossing_watermarks() {
    let service = Service::default();
    let mut harness = unordered(&service, NO_TIMEOUT, 10);
    harness.watermark(0).expect("the watermark advances");
    harness.push_all([(1, 10), (2, 20)]).expect("the batch is processed");
    harness.watermark(25).expect("the watermark advances");
    harness.push_all([(3, 30)]).expect("the batch is processed");
    harness.watermark(35).expect("the watermark advances");

    service.respond(3, Response::Times(1));
    service.respond(2, Response::Times(2));
    let output = take_until(&mut harness, |output| output.len() >= 3);
    assert_eq!(output, [Watermark(0), Record(2, 20), Record(2, 20)]);
    assert!(!harness.snapshot().expect("a snapshot").is_empty());

    service.respond(1, Response::Times(0));
    harness.drain(WAIT_TIMEOUT).expect("all calls complete");
    assert_eq!(harness.take_output(), [Watermark(25), Record(3, 30), Watermark(35)]);

    harness.watermark(40).expect("the watermark advances");
    assert_eq!(harness.take_output(), [Watermark(40)]);
    assert!(harness.snapshot().expect("a snapshot").is_empty());
}

#[test]
fn ordered_results_are_emitted_in_input_order() {
    let service = Service::default();
    let mut harness = ordered(&service, NO_TIMEOUT, 10);
    harness.push_all([(1, 10), (2, 20), (3, 30)]).expect("the batch is processed");
    harness.watermark(30).expect("the watermark advances");
    for n in [3, 2] {
        service.respond(n, Response::Times(1));
    }
    wait_until(|| service.running() == [1]);
    harness.set_processing_time(1).expect("the clock advances");
    assert_eq!(harness.take_output(), []);
    service.respond(1, Response::Times(1));
    harness.drain(WAIT_TIMEOUT).expect("all calls complete");
    assert_eq!(harness.take_output(), [Record(1, 10), Record(2, 20), Record(3, 30), Watermark(30)]);
}

#[test]
fn concurrent_calls_are_limited_by_capacity() {
    let service = Service::default();
    let mut harness = unordered(&service, NO_TIMEOUT, 3);
    harness.push_all((0..100).map(|n| (n, n as i64))).expect("a batch may exceed the capacity");
    assert!(!harness.wants_input());
    wait_until(|| service.running() == [0, 1, 2]);
    (0..97).for_each(|n| service.respond(n, Response::Times(1)));
    take_until(&mut harness, |output| output.len() == 97);
    assert!(!harness.wants_input(), "three calls are still in flight");
    service.respond(97, Response::Times(1));
    take_until(&mut harness, |output| output.len() == 1);
    assert!(harness.wants_input());
    (98..100).for_each(|n| service.respond(n, Response::Times(1)));
    harness.drain(WAIT_TIMEOUT).expect("all calls complete");
    assert_eq!((service.calls().max_concurrent, harness.take_output().len()), (3, 2));
}

#[test]
fn timed_out_call_fails_the_task_or_emits_a_fallback() {
    let service = Service::default();
    let mut harness = ordered(&service, TIMEOUT, 10);
    harness.push(1, 10).expect("the record is processed");
    wait_until(|| service.running() == [1]);
    harness.set_processing_time(99).expect("the call has not timed out yet");
    let error = harness.set_processing_time(100).expect_err("the call times out").to_string();
    assert!(error.contains("1 timed out"), "{error}");
    wait_until(|| service.running().is_empty());

    let service = Service { fallback: Some(1000), ..Service::default() };
    let mut harness = ordered(&service, TIMEOUT, 1);
    harness.push_all([(1, 10), (2, 20)]).expect("the batch is processed");
    harness.set_processing_time(100).expect("the first call is replaced, and the second starts");
    assert_eq!(harness.take_output(), [Record(1001, 10)]);
    harness.set_processing_time(199).expect("the call has not timed out yet");
    service.respond(1, Response::Times(1));
    service.respond(2, Response::Times(1));
    harness.drain(WAIT_TIMEOUT).expect("all calls complete");
    assert_eq!(harness.take_output(), [Record(2, 20)], "a response after the timeout is ignored");

    let mut harness = OperatorHarness::new(|numbers: DataStream<u64>| {
        numbers.unordered_wait(|_| std::future::pending::<Result<Vec<u64>>>(), TIMEOUT, 1)
    })
    .expect("the operators form one task");
    harness.push(1, 10).expect("the record is processed");
    let error = harness.set_processing_time(100).expect_err("the call times out").to_string();
    assert!(error.contains("Async function call has timed out."), "{error}");
}

fn with_retry(service: &Service, timeout: Duration, retry: AsyncRetryStrategy<u64>) -> Harness {
    OperatorHarness::new(|numbers| {
        AsyncDataStream::unordered_wait_with_retry(numbers, service.clone(), timeout, 10, retry)
    })
    .expect("the operators form one task")
}

#[test]
fn call_is_retried_with_backoff_until_attempts_are_exhausted() {
    let service = Service::default();
    let seconds = Duration::from_secs;
    let retry = AsyncRetryStrategy::exponential_backoff(3, seconds(10), seconds(25), 2.0);
    let mut harness = with_retry(&service, NO_TIMEOUT, retry.if_result(<[u64]>::is_empty));
    harness.push(1, 10).expect("the record is processed");

    // The delays are 10, 20 and 25 seconds, each measured from the response.
    for (attempt, response, next) in
        [(1, Response::Error, 10), (2, Response::Times(0), 30), (3, Response::Error, 55)]
    {
        service.respond(1, response);
        wait_until(|| service.attempts(1) == attempt && service.running().is_empty());
        // Poll without advancing the clock until the operator has handled the response.
        wait_until(|| {
            harness.set_processing_time(harness.processing_time()).expect("the operator is polled");
            harness.next_processing_time() == Some(next * 1000)
        });
        harness.set_processing_time(next * 1000 - 1).expect("the clock advances");
        assert_eq!(service.attempts(1), attempt);
        harness.set_processing_time(next * 1000).expect("the clock advances");
        wait_until(|| service.attempts(1) == attempt + 1);
    }

    assert_eq!(harness.take_output(), []);
    service.respond(1, Response::Error);
    assert!(run_until_failure(&mut harness).contains("no answer for 1"));
}

#[test]
fn only_matching_outcomes_are_retried_and_timeout_covers_all_attempts() {
    let service = Service::default();
    let retry = AsyncRetryStrategy::fixed_delay(9, Duration::from_millis(60))
        .if_exception(|error| error.to_string().contains("for 1"));
    let mut harness = with_retry(&service, TIMEOUT, retry.clone());
    harness.push(2, 10).expect("the record is processed");
    service.respond(2, Response::Error);
    assert!(run_until_failure(&mut harness).contains("no answer for 2"));

    let mut harness = with_retry(&service, TIMEOUT, retry);
    harness.push(1, 10).expect("the record is processed");
    service.respond(1, Response::Error);
    wait_until(|| {
        harness.set_processing_time(harness.processing_time()).expect("the operator is polled");
        harness.next_processing_time() == Some(60)
    });
    harness.set_processing_time(60).expect("the second attempt starts");
    wait_until(|| service.running() == [1]);
    let error = harness.set_processing_time(100).expect_err("the call times out").to_string();
    assert!(error.contains("1 timed out"), "{error}");
}

#[test]
fn in_flight_calls_are_repeated_after_restore() {
    let service = Service::default();
    let first = ordered(&service, NO_TIMEOUT, 2);
    let mut subtasks: Vec<Harness> =
        (0..2).map(|subtask| first.subtask(subtask, 2).expect("the subtask opens")).collect();
    subtasks[0].push_all([(1, 10), (2, 20), (3, 30)]).expect("the batch is processed");
    subtasks[1].push_all([(11, 10), (12, 20)]).expect("the batch is processed");
    service.respond(1, Response::Times(1));
    take_until(&mut subtasks[0], |output| output == [Record(1, 10)]);
    // Record 12 completes, but must wait for its predecessor.
    service.respond(12, Response::Times(1));
    wait_until(|| service.running() == [2, 3, 11]);
    let snapshots = subtasks.iter_mut().rev().map(|part| part.snapshot().expect("a snapshot"));
    let snapshot = HarnessSnapshot::merge(snapshots.collect::<Vec<_>>());
    drop(subtasks);
    wait_until(|| service.running().is_empty());

    let expected = [vec![Record(2, 20), Record(3, 30)], vec![Record(11, 10), Record(12, 20)]];
    for parallelism in [1, 2, 4] {
        let mut seen = Vec::new();
        for subtask in 0..parallelism {
            let mut restored = first.restore(&snapshot, subtask, parallelism).expect("the state is restored");
            [2, 3, 11, 12].into_iter().for_each(|n| service.respond(n, Response::Times(1)));
            restored.drain(WAIT_TIMEOUT).expect("all calls complete");
            seen.push(restored.take_output());
            service.calls().responses.clear();
        }
        if parallelism == 2 {
            assert_eq!(seen, expected, "each subtask repeats its own calls");
        }
        assert_eq!(seen.concat(), expected.concat(), "at parallelism {parallelism}");
    }
}

#[test]
fn async_call_error_or_panic_fails_the_task() {
    for (response, text) in [
        (Response::Error, "no answer for 7"),
        (Response::Panic, "the async function panicked: cannot answer 7"),
    ] {
        let service = Service::default();
        let mut harness = unordered(&service, TIMEOUT, 10);
        harness.push_all([(6, 1), (7, 1)]).expect("the batch is processed");
        service.respond(7, response);
        let error = run_until_failure(&mut harness);
        assert!(error.contains(text), "{error}");
        drop(harness);
        wait_until(|| service.running().is_empty());
    }
}

#[test]
fn idleness_is_forwarded_after_in_flight_calls() {
    let service = Service::default();
    let mut harness = ordered(&service, NO_TIMEOUT, 10);
    harness.push(1, 10).expect("the record is processed");
    harness.watermark(10).expect("the watermark advances");
    harness.idle(true);
    harness.idle(false);
    harness.idle(true);
    assert_eq!(harness.take_output(), []);
    service.respond(1, Response::Times(1));
    let output = take_until(&mut harness, |output| output.contains(&HarnessOutput::Idle));
    assert_eq!(output, [Record(1, 10), Watermark(10), HarnessOutput::Idle]);
    harness.idle(false);
    harness.idle(true);
    assert_eq!(harness.take_output(), [HarnessOutput::Active, HarnessOutput::Idle]);
}

#[test]
fn the_end_of_the_input_waits_for_all_calls() {
    for parallelism in [1, 3] {
        let env = StreamExecutionEnvironment::new();
        env.set_parallelism(parallelism);
        let numbers = env.from_collection(0..3000u64).shared();
        let slow = |n: u64| async move {
            if n.is_multiple_of(100) {
                tokio::time::sleep(Duration::from_millis(n % 7)).await;
            } else if n.is_multiple_of(3) {
                tokio::task::yield_now().await;
            }
            Ok(Some(n))
        };
        let in_order = numbers.clone().ordered_wait(slow, WAIT_TIMEOUT, 50).collect();
        let any_order =
            AsyncDataStream::unordered_wait(numbers.rebalance(), AsyncFn(slow), WAIT_TIMEOUT, 7).map(|n| n);
        let any_order = any_order.name("after").collect();
        env.execute("calls").expect("the job succeeds");
        assert_eq!(in_order.take(), (0..3000).collect::<Vec<_>>());
        let mut any_order = any_order.take();
        any_order.sort_unstable();
        assert_eq!(any_order, (0..3000).collect::<Vec<_>>());
    }
}

#[test]
fn a_panic_names_the_operator() {
    let env = StreamExecutionEnvironment::new();
    let numbers = env.from_collection(0..10u64);
    let divide = |n: u64| async move { Ok([10 / (5 - n.min(5))]) };
    numbers.unordered_wait(divide, WAIT_TIMEOUT, 4).name("divide").discard();
    let error = env.execute("panics").expect_err("an error is expected").to_string();
    assert!(error.starts_with("job panics: divide -> Discard (subtask 0"), "{error}");
    assert!(error.contains("the async function panicked: attempt to divide by zero"), "{error}");
}

#[test]
fn zero_capacity_is_rejected() {
    let env = StreamExecutionEnvironment::new();
    env.from_collection(0..10u64).ordered_wait(|n| async move { Ok(Some(n)) }, WAIT_TIMEOUT, 0).discard();
    let error = env.execute("none").expect_err("the call is rejected").to_string();
    assert_eq!(error, "the capacity of an async operator must be at least 1, but it is 0");
}
