//! Convenience APIs: iterator and channel sources, closure sinks, boxed streams, field aggregations, and
//! savepoints through the job handle.

use std::sync::mpsc;
use std::time::Duration;

use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_datastream::metrics::Counter;
use streamkeeper_datastream::{StreamExecutionEnvironment, WatermarkStrategy};

#[test]
fn channel_source_replays_from_the_latest_checkpoint_after_a_failure() {
    let directory = tempfile::tempdir().expect("a directory");
    let (numbers, received) = mpsc::channel::<u64>();
    let env = StreamExecutionEnvironment::new();
    env.enable_checkpointing(Duration::from_millis(20)).expect("the interval is valid");
    env.set("execution.checkpointing.dir", &directory.path().display().to_string())
        .expect("the setting is valid");
    env.set("restart-strategy.type", "fixed-delay").expect("the setting is valid");
    env.set("restart-strategy.fixed-delay.delay", "1 ms").expect("the setting is valid");
    env.set("restart-strategy.fixed-delay.attempts", "100").expect("the setting is valid");

    let failures = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let totals = env
        .from_channel(received)
        .try_map(move |n| {
            let fails = n % 1_000 == 999 && failures.fetch_add(1, std::sync::atomic::Ordering::Relaxed) < 5;
            if fails { Err("now and then".into()) } else { Ok(n) }
        })
        .key_by(|_| ())
        .sum(|total| total)
        .collect();

    let job = env.execute_async("totals").expect("the job starts");
    for n in 1..=3_000 {
        numbers.send(n).expect("the job runs");
    }
    drop(numbers);

    assert_eq!(job.wait().expect("the job ends with its channel"), JobStatus::Finished);
    assert_eq!(totals.take().last(), Some(&(3_000 * 3_001 / 2)), "each record is counted once");
}

#[test]
fn iterator_resumes_in_a_new_run_after_stop_by_handle() {
    let directory = tempfile::tempdir().expect("a directory");
    let (seen, numbers) = mpsc::channel();
    let run = |from: Option<std::path::PathBuf>| {
        let env = StreamExecutionEnvironment::new();
        from.into_iter().for_each(|path| env.restore_from(path));
        let seen = seen.clone();
        let slow = (0..u64::MAX).inspect(|_| std::thread::sleep(Duration::from_micros(50)));
        env.from_iterator(slow)
            .uid("numbers")
            .for_each(move |n| seen.send(n).map_err(Into::into))
            .uid("seen");
        env.execute_async("numbers").expect("the job starts")
    };

    let job = run(None);
    assert_eq!(numbers.recv_timeout(Duration::from_secs(60)), Ok(0));
    let savepoint = job.savepoint(directory.path()).expect("a savepoint");
    assert!(savepoint.join("_metadata").exists());

    let stopped = job.stop(directory.path()).expect("a savepoint");
    assert_eq!(job.wait().expect("the job ends"), JobStatus::Finished);
    let last = numbers.try_iter().last().unwrap_or(0);

    let job = run(Some(stopped));
    assert_eq!(
        numbers.recv_timeout(Duration::from_secs(60)),
        Ok(last + 1),
        "no record is lost or duplicated"
    );
    job.cancel();
    assert_eq!(job.wait().expect("the job ends"), JobStatus::Canceled);
}

#[test]
fn explicitly_restored_checkpoint_outlives_the_resumed_run() {
    let directory = tempfile::tempdir().expect("a directory");
    let run = |from: Option<std::path::PathBuf>| {
        let env = StreamExecutionEnvironment::new();
        env.set("execution.checkpointing.dir", &directory.path().display().to_string())
            .expect("the setting is valid");
        env.enable_checkpointing(Duration::from_millis(10)).expect("the interval is valid");
        from.into_iter().for_each(|path| env.restore_from(path));
        env.from_sequence(0, 100).inspect(|_| std::thread::sleep(Duration::from_millis(1))).discard();
        env.execute("numbers").expect("the job succeeds");
    };
    let checkpoints = || -> Vec<std::path::PathBuf> {
        let runs = std::fs::read_dir(directory.path()).expect("a directory").flatten();
        let all = runs.flat_map(|run| std::fs::read_dir(run.path()).into_iter().flatten().flatten());
        all.map(|entry| entry.path()).filter(|path| path.join("_metadata").exists()).collect()
    };
    run(None);
    let first = checkpoints();
    assert_eq!(first.len(), 1, "{first:?}");
    run(Some(first[0].clone()));
    assert!(checkpoints().len() == 2 && first[0].join("_metadata").exists(), "{:?}", checkpoints());
}

#[test]
fn an_iterator_that_panics_fails_the_job() {
    let env = StreamExecutionEnvironment::new();
    let broken = (0..).inspect(|n| assert!(*n < 3, "a bug"));
    env.from_iterator(broken).discard();
    let error = env.execute("broken").expect_err("the job fails").to_string();
    assert!(error.contains("the source's iterator, channel or stream panicked"), "{error}");
}

#[test]
fn boxed_stream_chains_same_type_operators_without_new_tasks() {
    let run = |steps: u32| {
        let env = StreamExecutionEnvironment::new();
        let mut numbers = env.from_collection(0..10i64).boxed();
        for step in 0..steps {
            numbers = numbers.map(move |n| n + i64::from(step)).boxed();
        }
        let times = WatermarkStrategy::for_monotonous_timestamps().with_timestamp_assigner(|n: &i64, _| *n);
        let texts = numbers.assign_timestamps_and_watermarks(times).map(|n| n.to_string()).collect();

        let job = env.execute_async("boxed").expect("the job starts");
        let tasks = job.vertices().len();
        job.wait().expect("the job ends");
        (tasks, texts.take())
    };
    let texts = |add: i64| (0..10).map(|n| (n + add).to_string()).collect::<Vec<_>>();
    assert_eq!(run(0), (2, texts(0)));
    assert_eq!(run(3), (2, texts(3)));
}

#[test]
fn field_aggregations_compute_sum_min_and_max() {
    let env = StreamExecutionEnvironment::new();
    let sales = || {
        env.from_collection(
            [("a", 5, 'x'), ("a", 3, 'y'), ("a", 9, 'z')].map(|(k, n, c)| (k.to_owned(), n, c)),
        )
    };
    let by_shop = || sales().key_by_ref(|(shop, ..)| shop.as_str());

    let sum = by_shop().sum(|s| &mut s.1);
    let min = by_shop().min(|s| &mut s.1);
    let max = by_shop().max(|s| &mut s.1);
    let sum = sum.collect();
    let min = min.collect();
    let max = max.collect();
    let min_by = by_shop().min_by(|s| s.1).collect();
    let max_by = by_shop().max_by(|s| s.1).collect();
    let pairs = by_shop().count_window(3).sum(|s| &mut s.1).name("pairs").collect();

    env.execute("sales").expect("the job succeeds");
    let last = |all: Vec<(String, i32, char)>| all.last().map(|(_, n, c)| (*n, *c));
    assert_eq!(
        [sum, min, max].map(|all| last(all.take())),
        [Some((17, 'x')), Some((3, 'x')), Some((9, 'x'))]
    );
    assert_eq!([min_by, max_by].map(|all| last(all.take())), [Some((3, 'y')), Some((9, 'z'))]);
    assert_eq!(last(pairs.take()), Some((17, 'x')));
}

#[test]
fn metrics_are_scoped_to_each_subtask() {
    let env = StreamExecutionEnvironment::new();
    env.set_parallelism(2);
    let even = Counter::new("even");
    env.from_sequence(0, 1_000).inspect(move |n| even.add(1 - n % 2)).discard();
    let job = env.execute_async("numbers").expect("the job starts");
    let tasks = job.vertices();
    job.wait().expect("the job ends");
    let counts = tasks[0].subtasks.iter().map(|subtask| subtask.own.snapshot().remove(0).1);
    assert_eq!(counts.collect::<Vec<_>>(), [250.0, 250.0]);
}
