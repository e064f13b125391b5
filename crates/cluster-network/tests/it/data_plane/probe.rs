//! The probe operator, which runs in every vertex. It forwards rows, checks each row against its watermarks,
//! and stores digests of the received and emitted rows as checkpointed state. The [`Ledger`] compares those
//! digests across each completed checkpoint.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::api::source::WatermarkStrategy;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::data::key_group::{KeySelector, key_group};
use streamkeeper_dataflow::graph::{Input as Edge, JobGraph, Port};
use streamkeeper_dataflow::processing::pacing::{PacedOperator, PacingPlan};
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_test_rounds::mix;

use super::scenario::{Distribution, OperatorSpec, Scenario};
use super::slow_stage;
use super::source::{Input, Rows};

/// The marker word in the messages of injected failures.
pub(crate) const INJECTED: &str = "injected";

const KEY_GROUPS: u16 = 128;
const DIGESTS_STATE: (&str, &str) = ("digests", "v1");
const WATERMARK_STATE: (&str, &str) = ("watermark", "v1");

/// Checksums of an operator's rows. The first three are the wrapping sums of the row ids on each input, and
/// the fourth is the sum of the emitted ids. The fifth element counts the emitted rows. The ids are random,
/// so a lost or duplicated row changes a sum.
type Digests = [u64; 5];
const EMITTED_INDEX: usize = 3;
const EMITTED_COUNT_INDEX: usize = 4;

fn add_digests(total: &mut Digests, other: &Digests) {
    total.iter_mut().zip(other).for_each(|(total, other)| *total = total.wrapping_add(*other));
}

/// The observations that a job's probe operators share with the simulation.
#[derive(Clone, Default)]
pub(crate) struct Ledger(Arc<Mutex<Entries>>);

#[derive(Default)]
pub(crate) struct Entries {
    /// The snapshot digests by checkpoint and vertex, summed over the subtasks.
    snapshots: BTreeMap<(CheckpointId, usize), Digests>,
    /// The number of batches and watermarks processed so far.
    pub(crate) progress_count: u64,
    /// Whether the next batch causes an injected task failure.
    pub(crate) fails_next: bool,
    /// The highest row sequence number that a slow operator has seen, by vertex and key group.
    pub(crate) sequences: BTreeMap<(usize, u32), u32>,
    /// When the latest batch that made an operator turn slow ends. Barrier latency is measured from no
    /// earlier than this time, because a barrier has to wait for that batch.
    pub(crate) slowdown_end_ms: i64,
    /// The current watermarks, by vertex and subtask.
    watermarks: BTreeMap<(usize, usize), Timestamp>,
}

impl Ledger {
    pub(crate) fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().expect("one thread")
    }

    fn digests(&self, checkpoint: CheckpointId, vertex: usize) -> Result<Digests, String> {
        let digests = self.entries().snapshots.get(&(checkpoint, vertex)).copied();
        digests.ok_or_else(|| format!("checkpoint {checkpoint} completed without vertex {vertex}"))
    }

    /// Checks that each edge had delivered exactly the rows that were emitted before the barrier.
    pub(crate) fn check_consistent_cut(
        &self,
        scenario: &Scenario,
        checkpoint: CheckpointId,
    ) -> Result<(), String> {
        for (vertex, operator) in (scenario.sources.len()..).zip(&scenario.operators) {
            for (input, (from, _)) in operator.inputs.iter().enumerate() {
                if self.digests(checkpoint, vertex)?[input] != self.digests(checkpoint, *from)?[EMITTED_INDEX]
                {
                    return Err(format!(
                        "checkpoint {checkpoint} is inconsistent between vertex {from} and {vertex}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that the sources had emitted each of their rows once.
    pub(crate) fn check_sources_complete(
        &self,
        scenario: &Scenario,
        checkpoint: CheckpointId,
    ) -> Result<(), String> {
        for input in inputs(scenario) {
            if self.digests(checkpoint, input.vertex)?[EMITTED_INDEX]
                != input.ids().fold(0, u64::wrapping_add)
            {
                return Err(format!("source {} has lost or repeated rows", input.vertex));
            }
        }
        Ok(())
    }

    /// Checks that event time has reached the last row everywhere. All sources must be idle.
    pub(crate) fn check_idle_watermarks(&self, scenario: &Scenario) -> Result<(), String> {
        let entries = self.entries();
        let watermarks = |vertex: usize| {
            let current = &entries.watermarks;
            let subtasks = 0..scenario.parallelism(vertex);
            subtasks.map(move |subtask| current.get(&(vertex, subtask)).copied().unwrap_or(MIN_WATERMARK))
        };
        let highest = |vertex| {
            let unfinished = watermarks(vertex).filter(|watermark| *watermark < MAX_WATERMARK);
            unfinished.max().unwrap_or(MIN_WATERMARK)
        };
        let check = |vertex: usize, reached: Timestamp, expected: Timestamp| {
            if reached < expected {
                return Err(format!("idle vertex {vertex} has watermark {reached}, not {expected}"));
            }
            Ok(())
        };

        for input in inputs(scenario) {
            check(input.vertex, highest(input.vertex), input.highest_timestamp())?;
        }

        for (vertex, operator) in (scenario.sources.len()..).zip(&scenario.operators) {
            let lowest = watermarks(vertex).min().unwrap_or(MIN_WATERMARK);
            for (from, distribution) in &operator.inputs {
                let is_pointwise = matches!(distribution, Distribution::Forward | Distribution::Rescale);
                let reached = if is_pointwise { highest(vertex) } else { lowest };
                check(vertex, reached, highest(*from))?;
            }
        }
        Ok(())
    }
}

fn inputs(scenario: &Scenario) -> impl Iterator<Item = Input> {
    let sources = scenario.sources.iter().cloned().enumerate();
    sources.map(|(vertex, spec)| Input {
        vertex,
        spec,
        time_unit_ms: scenario.time_unit_ms,
        earliest_end_ms: scenario.earliest_end_ms,
        table: scenario.table,
    })
}

/// Builds the job graph of a scenario.
pub(crate) fn graph(scenario: &Scenario, ledger: &Ledger) -> JobGraph {
    let node = |vertex: usize, spec: OperatorSpec| {
        let reads_sources = spec.inputs.iter().all(|(from, _)| *from < scenario.sources.len());
        let checks_order = spec.is_ordered && reads_sources && !scenario.has_checkpoints();
        let ledger = ledger.clone();
        let time_unit_ms = scenario.time_unit_ms;
        let checks_lateness = !scenario.has_idleness();
        let restored_watermark = (scenario.is_paced && spec.inputs.is_empty()).then_some(MIN_WATERMARK);

        let factory = move || -> Box<dyn Operator<Rows, Rows>> {
            Box::new(Probe {
                vertex,
                spec: spec.clone(),
                ledger: ledger.clone(),
                time_unit_ms,
                checks_lateness,
                checks_order: checks_order && checks_lateness,
                context: None,
                digests: BTreeMap::new(),
                watermark: MIN_WATERMARK,
                input_watermarks: [MIN_WATERMARK; 3],
                busy_until: None,
                restored_watermark,
            })
        };
        OperatorNode::new(format!("probe-{vertex}"), format!("vertex {vertex}"), Arc::new(factory))
    };
    let stage = |vertex| scenario.costs.get(&vertex).map(|cost| slow_stage::node(vertex, *cost, ledger));
    let mut graph = JobGraph::new(KEY_GROUPS);
    graph.stays = scenario.table.is_some();
    let mut ports: Vec<Port<Rows>> = Vec::new();
    for input in inputs(scenario).map(Arc::new) {
        let vertex = input.vertex;
        let parallelism = input.spec.parallelism;
        let watermarks = input.spec.has_watermarks.then(|| input.clone() as Arc<dyn WatermarkStrategy<Rows>>);
        let name = format!("vertex {vertex}");
        let uid = format!("source-{vertex}");
        let chain = std::iter::once(node(vertex, OperatorSpec::default())).chain(stage(vertex)).collect();
        ports.push(graph.add_source(name, uid, parallelism, input, watermarks, chain));
    }
    for spec in &scenario.operators {
        let vertex = ports.len();
        let edges = spec.inputs.iter().enumerate().map(|(index, (from, distribution))| {
            let exchange = match distribution {
                Distribution::Hash => Exchange::Hash(Arc::new(Keys { vertex, keys: spec.keys })),
                Distribution::Forward if graph.vertices[*from].parallelism == spec.parallelism => {
                    Exchange::Forward
                }
                Distribution::Forward | Distribution::Rebalance => Exchange::Rebalance,
                Distribution::Rescale => Exchange::Rescale,
                Distribution::Broadcast => Exchange::Broadcast,
            };
            Edge { from: ports[*from], exchange, index }
        });
        let edges = edges.collect();
        ports.push(graph.add_operator(
            spec.parallelism,
            edges,
            node(vertex, spec.clone()),
            Vec::from_iter(stage(vertex)),
        ));
        graph.vertices[vertex].reads_in_order = spec.is_ordered;
    }
    if scenario.is_paced {
        graph.set_pacing(pacing(scenario));
    }
    graph
}

fn pacing(scenario: &Scenario) -> PacingPlan {
    let probes = (scenario.sources.len()..).zip(&scenario.operators).filter(|(_, spec)| spec.is_paced);
    let probes = probes.map(|(vertex, _)| format!("probe-{vertex}"));
    let stages = scenario.costs.keys().map(|vertex| format!("slow-{vertex}"));
    let operators = probes.chain(stages).map(|uid| (uid, PacedOperator::default())).collect();

    let mut plan = PacingPlan { operators, may_be_slow: true, ..PacingPlan::default() };
    plan.settings.aligned_timeout = Duration::from_millis(500);
    plan.settings.has_periodic_checkpoints = true;
    plan
}

struct Keys {
    vertex: usize,
    keys: u64,
}

impl Keys {
    fn key_hash(&self, id: u64) -> u64 {
        mix(id % self.keys + ((self.vertex as u64) << 32))
    }
}

impl KeySelector<Rows> for Keys {
    fn hash(&self, batch: &Rows, hashes: &mut Vec<u64>) -> OperatorResult<()> {
        hashes.clear();
        hashes.extend(batch.values.iter().map(|(id, ..)| self.key_hash(*id)));
        Ok(())
    }
}

struct Probe {
    vertex: usize,
    /// The operator's spec. The spec of a probe that is chained to a source has no inputs.
    spec: OperatorSpec,
    ledger: Ledger,
    time_unit_ms: i64,
    /// Whether to assert that no watermark overtakes a row that was on time at its source. Idle sources can
    /// break that rule.
    checks_lateness: bool,
    /// Whether to assert that a row that was late at its source is also late at this operator.
    checks_order: bool,
    context: Option<OperatorContext>,
    /// The digests by key group. Unkeyed state uses only key group 0.
    digests: BTreeMap<u16, Digests>,
    watermark: Timestamp,
    input_watermarks: [Timestamp; 3],
    busy_until: Option<Timestamp>,
    /// The lowest watermark of the source's subtasks at the restored checkpoint. It is set only for a source
    /// of a paced job. Input queues replay this watermark, so a row that would have been late in any subtask
    /// stays late.
    restored_watermark: Option<Timestamp>,
}

pub(crate) fn ensure(holds: bool, violation: &str) -> OperatorResult<()> {
    if holds { Ok(()) } else { Err(OperatorError::fatal(violation)) }
}

impl Probe {
    fn is_keyed(&self) -> bool {
        let is_hash = |(_, distribution): &(usize, Distribution)| *distribution == Distribution::Hash;
        !self.spec.inputs.is_empty() && self.spec.inputs.iter().all(is_hash)
    }

    /// Keeps the state of the key groups in `kept`, and adds the restored state.
    fn restore(&mut self, context: &OperatorContext, kept: &Range<u16>) -> OperatorResult<()> {
        self.digests.retain(|group, _| kept.contains(group));
        let decode = |bytes: &[u8]| postcard::from_bytes::<Digests>(bytes).expect("digests");
        for frame in context.restored.keyed(DIGESTS_STATE.0, DIGESTS_STATE.1)? {
            let (group, bytes) = frame?;
            add_digests(self.digests.entry(group).or_default(), &decode(&bytes));
        }
        for item in context.restored.list(DIGESTS_STATE.0, DIGESTS_STATE.1)? {
            add_digests(self.digests.entry(0).or_default(), &decode(item));
        }

        (self.watermark, self.input_watermarks) = (MIN_WATERMARK, [MIN_WATERMARK; 3]);
        let watermarks = context.restored.union(WATERMARK_STATE.0, WATERMARK_STATE.1)?;
        let lowest = watermarks.map(|item| Timestamp::from_le_bytes(item.try_into().expect("8 bytes"))).min();
        self.restored_watermark = lowest.or(self.restored_watermark);

        self.ledger.entries().watermarks.remove(&(self.vertex, context.subtask));
        self.context = Some(context.without_state());
        Ok(())
    }

    fn check_time(&self, input: usize, time: Timestamp, was_late: bool) -> OperatorResult<()> {
        let watermark = self.watermark.max(self.input_watermarks[input]);
        ensure(watermark < MAX_WATERMARK, "a row came after the end of event time")?;
        ensure(!self.checks_lateness || was_late || time > watermark, "a watermark overtook a row")?;
        ensure(!self.checks_order || !was_late || time <= self.watermark, "an ordered read took a row early")
    }
}

impl Operator<Rows, Rows> for Probe {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.restore(context, &(0..0))
    }

    fn on_batch(&mut self, input: usize, batch: Rows, out: &mut dyn Output<Rows>) -> OperatorResult<()> {
        self.ledger.entries().progress_count += 1;
        if std::mem::take(&mut self.ledger.entries().fails_next) {
            return Err(OperatorError::recoverable(INJECTED));
        }

        let context = self.context.as_ref().expect("the operator should be open");
        let distribution = self.spec.inputs.get(input).map(|(_, distribution)| *distribution);
        let keys = self.is_keyed().then_some(Keys { vertex: self.vertex, keys: self.spec.keys });
        let mut values = Vec::new();
        let mut times = Vec::new();

        for ((id, was_late, _), time) in batch.values.into_iter().zip(batch.timestamps) {
            let watermark = self.watermark.max(self.restored_watermark.unwrap_or(MIN_WATERMARK));
            let was_late = was_late || (distribution.is_none() && time <= watermark);
            self.check_time(input, time, was_late)?;

            // Every subtask receives a broadcast row, so only one of them counts it.
            let is_mine = id as usize % context.parallelism == context.subtask;
            if distribution == Some(Distribution::Broadcast) && !is_mine {
                continue;
            }

            let group = keys.as_ref().map(|keys| key_group(keys.key_hash(id), KEY_GROUPS));
            ensure(group.is_none_or(|group| context.key_groups.contains(&group)), "a key is misrouted")?;
            let digests = self.digests.entry(group.unwrap_or(0)).or_default();
            digests[input] = digests[input].wrapping_add(id);

            let copies = if (id >> 8).is_multiple_of(self.spec.selectivity) { self.spec.fan_out } else { 0 };
            for id in (0..copies).map(|copy| id ^ mix(copy)) {
                digests[EMITTED_INDEX] = digests[EMITTED_INDEX].wrapping_add(id);
                digests[EMITTED_COUNT_INDEX] += 1;
                let sequence =
                    group.map_or(0, |group| slow_stage::sequence_number(group, digests[EMITTED_COUNT_INDEX]));
                values.push((id, was_late, sequence));
                times.push(time);
            }
        }

        if self.spec.pause_after_batch > 0 {
            self.busy_until = Some(context.clock.now_ms() + self.spec.pause_after_batch * self.time_unit_ms);
        }
        out.emit(Records::new(values, times))
    }

    fn on_input_watermark(&mut self, input: usize, watermark: Timestamp) {
        self.input_watermarks[input] = watermark;
    }

    fn on_watermark(&mut self, watermark: Timestamp, _: &mut dyn Output<Rows>) -> OperatorResult<Timestamp> {
        self.ledger.entries().progress_count += 1;
        ensure(watermark > self.watermark, "the watermark did not grow")?;
        self.watermark = watermark;

        let context = self.context.as_ref().expect("the operator should be open");
        self.ledger.entries().watermarks.insert((self.vertex, context.subtask), watermark);
        Ok(if self.spec.withholds_watermarks { MIN_WATERMARK } else { watermark })
    }

    fn wants_input(&self) -> bool {
        self.busy_until.is_none()
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.busy_until
    }

    fn on_processing_time(&mut self, _: Timestamp, _: &mut dyn Output<Rows>) -> OperatorResult<()> {
        self.busy_until = None;
        Ok(())
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let mut entries = self.ledger.entries();
        let total = entries.snapshots.entry((checkpoint, self.vertex)).or_default();
        self.digests.values().for_each(|digests| add_digests(total, digests));
        let state = self.digests.clone();
        let is_keyed = self.is_keyed();
        let watermark = self.restored_watermark.map(|restored| restored.max(self.watermark));
        Ok(Some(Box::new(move |writer| {
            if let Some(watermark) = watermark {
                writer.union(WATERMARK_STATE.0, WATERMARK_STATE.1, watermark.to_le_bytes().to_vec());
            }
            for (group, digests) in state {
                let bytes = postcard::to_vec(&digests).expect("digests can be encoded");
                match is_keyed {
                    true => writer.keyed(DIGESTS_STATE.0, DIGESTS_STATE.1, group, bytes),
                    false => writer.list(DIGESTS_STATE.0, DIGESTS_STATE.1, bytes),
                }
            }
            Ok(())
        })))
    }

    fn is_reassignable(&self) -> bool {
        self.is_keyed()
    }

    fn reassign(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.restore(context, &context.kept)
    }

    fn finish(&mut self, _: &mut dyn Output<Rows>) -> OperatorResult<()> {
        ensure(self.watermark == MAX_WATERMARK, "the input ended before event time did")
    }
}
