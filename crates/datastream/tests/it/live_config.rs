//! Live configuration: functions see only the active revision.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use serde::Deserialize;
use streamkeeper_dataflow::config::Config as Settings;
use streamkeeper_dataflow::data::live_config::{ConfigDocument, ConfigSnapshot};
use streamkeeper_dataflow::job::{JobStatus, Reconfigurer};
use streamkeeper_datastream::process::TaskInfo;
use streamkeeper_datastream::state::ValueState;
use streamkeeper_datastream::window::{
    ProcessWindowFunction, TimeWindow, TumblingEventTimeWindows, WindowContext,
};
use streamkeeper_datastream::{
    BroadcastProcessFunction, BroadcastState, CoProcessFunction, Collector, ConfigSource, DataStream, Follow,
    KeyedContext, KeyedProcessFunction, MapStateDescriptor, OpenContext, OperatorHarness, ProcessContext,
    ProcessFunction, Result, StreamExecutionEnvironment, TimeDomain,
};

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct Rules {
    threshold: u64,
}

/// Revision n of `rules` has the threshold 10 n.
fn rules(revision: u64) -> ConfigSnapshot {
    let data = serde_json::json!({"threshold": revision * 10});
    ConfigSnapshot::from_iter([("rules".to_owned(), ConfigDocument { revision, data })])
}

/// Returns the active revision and its threshold, or zeros if there is none.
fn active_rules(context: &mut ProcessContext<'_>) -> Result<(u64, u64)> {
    let rules = context.config::<Rules>("rules")?;
    Ok(rules.map_or((0, 0), |rules| (rules.revision(), rules.threshold)))
}

/// Emits the revision that was active at startup, and the current one.
#[derive(Clone, Default)]
struct EmitRevisions {
    revision_at_open: u64,
}

impl ProcessFunction<u64> for EmitRevisions {
    type Out = (u64, u64, u64);

    fn open(&mut self, info: &TaskInfo) -> Result {
        self.revision_at_open = info.config::<Rules>("rules")?.map_or(0, |rules| rules.revision());
        Ok(())
    }

    fn process_element(
        &mut self,
        _: u64,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        let (revision, threshold) = active_rules(context)?;
        out.collect((self.revision_at_open, revision, threshold));
        Ok(())
    }
}

fn values<T>(records: Vec<(T, i64)>) -> Vec<T> {
    records.into_iter().map(|(value, _)| value).collect()
}

#[test]
fn revision_is_active_from_its_barrier_and_after_restore() {
    let mut harness =
        OperatorHarness::new(|numbers| numbers.filter(|_| true).process(EmitRevisions::default()))
            .expect("the harness opens");
    harness.push(1, 0).expect("a missing document is not an error");
    harness.set_config(rules(1)).expect("the configuration is applied");
    harness.push_all([(2, 0), (3, 0)]).expect("the batch is processed");
    let snapshot = harness.snapshot().expect("a snapshot");
    harness.set_config(rules(2)).expect("the configuration is applied");
    harness.push(4, 0).expect("the record is processed");
    assert_eq!(values(harness.take_records()), [(0, 0, 0), (0, 1, 10), (0, 1, 10), (0, 2, 20)]);
    let mut restored = harness.restore(&snapshot, 0, 1).expect("the state is restored");
    restored.push(5, 0).expect("the record is processed");
    assert_eq!(values(restored.take_records()), [(1, 1, 10)]);
}

/// Counts how often it has been deserialized.
struct DeserializationCount(u64);

impl<'de> Deserialize<'de> for DeserializationCount {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> std::result::Result<Self, D::Error> {
        use std::cell::Cell;
        thread_local!(static DESERIALIZATIONS: Cell<u64> = const { Cell::new(0) });
        serde::de::IgnoredAny::deserialize(from)?;
        DESERIALIZATIONS.set(DESERIALIZATIONS.get() + 1);
        Ok(Self(DESERIALIZATIONS.get()))
    }
}

#[derive(Clone)]
struct EmitDeserializations;

impl ProcessFunction<u64> for EmitDeserializations {
    type Out = (u64, u64);

    fn process_element(
        &mut self,
        _: u64,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        // Reading the document as another type must not evict the cached value.
        let (_, threshold) = active_rules(context)?;
        let deserializations =
            context.config::<DeserializationCount>("rules")?.map_or(0, |deserializations| deserializations.0);
        out.collect((deserializations, threshold));
        Ok(())
    }
}

#[test]
fn a_revision_is_deserialised_once_for_each_type() {
    let mut harness =
        OperatorHarness::new(|numbers| numbers.process(EmitDeserializations)).expect("the harness opens");
    for revision in [1, 2] {
        harness.set_config(rules(revision)).expect("the configuration is applied");
        harness.push_all([(0, 0), (0, 0), (0, 0)]).expect("the batch is processed");
    }
    let output = values(harness.take_records());
    assert_eq!(output, [(1, 10), (1, 10), (1, 10), (2, 20), (2, 20), (2, 20)]);
}

/// Stores the revision that was active for a key's record, and emits it with the revision that is active when
/// the timer fires.
#[derive(Clone)]
struct TimerRevision;

impl KeyedProcessFunction<u64, u64> for TimerRevision {
    type Out = (u64, u64);
    type State = ValueState<u64>;

    fn open(&mut self, context: &mut OpenContext<'_, u64>) -> Result<Self::State> {
        assert!(context.config::<Rules>("rules")?.is_none());
        context.value_state("revision")
    }

    fn process_element(
        &mut self,
        _: u64,
        state: &mut Self::State,
        context: &mut KeyedContext<'_, u64>,
        _: &mut Collector<Self::Out>,
    ) -> Result {
        state.update(active_rules(context)?.0);
        context.register_event_time_timer(10);
        Ok(())
    }

    fn on_timer(
        &mut self,
        _: i64,
        _: TimeDomain,
        state: &mut Self::State,
        context: &mut KeyedContext<'_, u64>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        out.collect((state.take().unwrap_or_default(), active_rules(context)?.0));
        Ok(())
    }
}

#[derive(Clone)]
struct WindowRevision;

impl ProcessWindowFunction<u64, TimeWindow, u64> for WindowRevision {
    type Out = (u64, u64);

    fn process(
        &mut self,
        _: &u64,
        context: &mut WindowContext<'_, TimeWindow>,
        _: &[u64],
        out: &mut Collector<Self::Out>,
    ) -> Result {
        out.collect(active_rules(context)?);
        Ok(())
    }
}

#[test]
fn timers_and_windows_see_the_revision_active_when_they_fire() {
    let mut timers = OperatorHarness::new(|n: DataStream<u64>| n.key_by(|n| *n).process(TimerRevision))
        .expect("the harness opens");
    let mut windows = OperatorHarness::new(|n: DataStream<u64>| {
        n.key_by(|n| *n)
            .window(TumblingEventTimeWindows::of(Duration::from_millis(10)))
            .process(WindowRevision)
    })
    .expect("the harness opens");
    for harness in [&mut timers as &mut dyn Harness, &mut windows] {
        harness.change_between_record_and_watermark();
    }
    assert_eq!(values(timers.take_records()), [(1, 2)]);
    assert_eq!(values(windows.take_records()), [(2, 20)]);
}

/// A common interface for two harnesses of different types.
trait Harness {
    fn change_between_record_and_watermark(&mut self);
}

impl<O: streamkeeper_datastream::Data> Harness for OperatorHarness<streamkeeper_datastream::Records<u64>, O> {
    fn change_between_record_and_watermark(&mut self) {
        self.set_config(rules(1)).expect("the configuration is applied");
        self.push(7, 3).expect("the record is processed");
        self.set_config(rules(2)).expect("the configuration is applied");
        self.watermark(10).expect("the watermark advances");
    }
}

#[derive(Clone)]
struct TwoInputRevision;

impl CoProcessFunction<u64, u64> for TwoInputRevision {
    type Out = (u64, u64);

    fn process_element1(
        &mut self,
        _: u64,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        out.collect(active_rules(context)?);
        Ok(())
    }

    fn process_element2(
        &mut self,
        n: u64,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        self.process_element1(n, context, out)
    }
}

impl BroadcastProcessFunction<u64, u64> for TwoInputRevision {
    type Out = (u64, u64);
    type Broadcast = BroadcastState<u64, u64>;

    fn process_element(
        &mut self,
        n: u64,
        _: &Self::Broadcast,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        self.process_element1(n, context, out)
    }

    fn process_broadcast_element(
        &mut self,
        n: u64,
        _: &mut Self::Broadcast,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        self.process_element1(n, context, out)
    }
}

#[test]
fn two_input_functions_see_live_configuration() {
    let co = OperatorHarness::two_inputs(|a: DataStream<u64>, b: DataStream<u64>| {
        a.connect(b).process(TwoInputRevision)
    });
    let broadcast = OperatorHarness::two_inputs(|a: DataStream<u64>, b: DataStream<u64>| {
        a.connect(b.broadcast_state(MapStateDescriptor::<u64, u64>::new("rules"))).process(TwoInputRevision)
    });
    for harness in [co.map(into_scenario), broadcast.map(into_scenario)] {
        let mut run = harness.expect("the harness opens");
        assert_eq!(run(), [(1, 10), (2, 20)]);
    }
}

type TwoInputHarness<O> = OperatorHarness<
    streamkeeper_datastream::Either<
        streamkeeper_datastream::Records<u64>,
        streamkeeper_datastream::Records<u64>,
    >,
    O,
>;

/// Returns a closure that pushes one record to each input, each under a new revision, and returns the output.
fn into_scenario(mut harness: TwoInputHarness<(u64, u64)>) -> impl FnMut() -> Vec<(u64, u64)> {
    move || {
        harness.set_config(rules(1)).expect("the configuration is applied");
        harness.push_first(0, 0).expect("the record is processed");
        harness.set_config(rules(2)).expect("the configuration is applied");
        harness.push_second(0, 0).expect("the record is processed");
        values(harness.take_records())
    }
}

/// Reports each change of the revision to the test.
#[derive(Clone)]
struct ReportRevisions {
    last: u64,
    revisions: mpsc::Sender<u64>,
}

impl ProcessFunction<u64> for ReportRevisions {
    type Out = u64;

    fn process_element(
        &mut self,
        n: u64,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<u64>,
    ) -> Result {
        let (revision, threshold) = active_rules(context)?;
        if revision != self.last {
            assert_eq!(threshold, revision * 10);
            self.last = revision;
            self.revisions.send(revision)?;
        }
        if n == u64::MAX {
            out.collect(n);
        }
        Ok(())
    }
}

/// A configuration source that starts at revision 1, and that the test updates.
struct ManualConfigSource(mpsc::Sender<Reconfigurer>, mpsc::Sender<&'static str>);

struct Subscription(mpsc::Sender<&'static str>);

impl Drop for Subscription {
    fn drop(&mut self) {
        let _ = self.0.send("not followed any more");
    }
}

impl ConfigSource for ManualConfigSource {
    fn open(
        &self,
        job: &str,
        documents: &BTreeSet<String>,
        _: &Settings,
    ) -> Result<(Arc<ConfigSnapshot>, Follow)> {
        assert_eq!((job, documents), ("changes", &BTreeSet::from(["rules".to_owned()])));
        let job = self.0.clone();
        let ended = self.1.clone();
        let follow = move |reconfigurer| -> Result<Box<dyn Send + Sync>> {
            job.send(reconfigurer)?;
            Ok(Box::new(Subscription(ended)))
        };
        Ok((Arc::new(rules(1)), Box::new(follow)))
    }
}

#[test]
fn changes_reach_the_functions_of_a_running_job() {
    let (sender, revisions) = mpsc::channel();
    let (job, jobs) = mpsc::channel();
    let (end, ended) = mpsc::channel();
    let env = StreamExecutionEnvironment::new();
    env.config_documents(["rules"]).set_config_source(ManualConfigSource(job, end));
    let _rows =
        env.from_sequence(0, u64::MAX).process(ReportRevisions { last: 0, revisions: sender }).collect();

    let job = env.execute_async("changes").expect("the job starts");
    let reconfigurer = jobs.recv_timeout(TIMEOUT).expect("the job subscribes to updates");
    assert_eq!(revisions.recv_timeout(TIMEOUT), Ok(1));

    reconfigurer.reconfigure(Arc::new(rules(3))).expect("the configuration is small");
    assert_eq!(revisions.recv_timeout(TIMEOUT), Ok(3));

    reconfigurer.reconfigure(Arc::new(rules(2))).expect("the revision is ignored");
    reconfigurer.reconfigure(Arc::new(rules(4))).expect("the configuration is small");
    assert_eq!(revisions.recv_timeout(TIMEOUT), Ok(4));
    assert!(ended.try_recv().is_err(), "the job is still running");

    job.cancel();
    assert_eq!(job.wait().expect("the job ends"), JobStatus::Canceled);
    assert_eq!(ended.try_recv(), Ok("not followed any more"));
}

#[test]
fn invalid_document_fails_the_job_with_its_location() {
    let env = StreamExecutionEnvironment::new();
    let data = serde_json::json!({"threshold": "high"});
    let invalid_config =
        ConfigSnapshot::from_iter([("rules".to_owned(), ConfigDocument { revision: 5, data })]);
    env.config_documents(["rules"]).set_config_source(invalid_config);
    let _rows = env.from_collection([1]).process(EmitDeserializations).name("Threshold").collect();
    let error = env.execute("misfit").expect_err("a string is not a number").to_string();
    for part in ["misfit", "Threshold", "document rules, revision 5", "Rules", "\"high\""] {
        assert!(error.contains(part), "{part} is not in: {error}");
    }
}

/// Emits the threshold of the last valid revision.
#[derive(Clone)]
struct LastValid;

impl ProcessFunction<u64> for LastValid {
    type Out = (u64, u64);

    fn process_element(
        &mut self,
        _: u64,
        context: &mut ProcessContext<'_>,
        out: &mut Collector<(u64, u64)>,
    ) -> Result {
        let rules = context.config_or_last_valid::<Rules>("rules")?;
        out.collect(rules.map_or((0, 0), |rules| (rules.revision(), rules.threshold)));
        Ok(())
    }
}

#[test]
fn config_or_last_valid_falls_back_to_the_last_valid_revision() -> Result {
    let broken = |revision| {
        let data = serde_json::json!({"threshold": "high"});
        ConfigSnapshot::from_iter([("rules".to_owned(), ConfigDocument { revision, data })])
    };

    let mut harness = OperatorHarness::new(|numbers| numbers.process(LastValid))?;
    for config in [rules(1), broken(2), broken(3), rules(4)] {
        harness.set_config(config)?;
        harness.push(0, 0)?;
    }
    let seen: Vec<_> = harness.take_records().into_iter().map(|(seen, _)| seen).collect();
    assert_eq!(seen, [(1, 10), (1, 10), (1, 10), (4, 40)]);

    let mut first = harness.subtask(0, 1)?;
    first.set_config(broken(1))?;
    assert!(first.push(0, 0).is_err(), "no valid revision exists yet");
    Ok(())
}

#[test]
fn job_with_documents_but_no_config_source_does_not_start() {
    let env = StreamExecutionEnvironment::new();
    env.config_documents(["rules", "limits"]);
    let _rows = env.from_collection([1]).process(EmitDeserializations).collect();
    let error = env.execute("alone").expect_err("the job has no source").to_string();
    assert!(error.contains("job alone") && error.contains("limits, rules"), "{error}");
}

#[test]
fn only_declared_documents_are_visible() {
    let env = StreamExecutionEnvironment::new();
    env.config_documents(["limits"]).set_config_source(rules(1));
    let rows = env.from_collection([1]).process(EmitRevisions::default()).collect();
    env.execute("undeclared").expect("the job succeeds");
    assert_eq!(rows.take(), [(0, 0, 0)]);
}
