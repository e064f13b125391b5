//! The scenario that is generated from a seed: a job graph, its input, its settings and its faults.

use std::collections::BTreeMap;

use streamkeeper_test_rounds::Random;

#[derive(Debug, Clone)]
pub(crate) struct Scenario {
    /// The source vertices, which come first in the graph.
    pub(crate) sources: Vec<SourceSpec>,
    /// The non-source vertices.
    pub(crate) operators: Vec<OperatorSpec>,
    pub(crate) workers: usize,
    pub(crate) channel_bytes: usize,
    pub(crate) socket_bytes: usize,
    pub(crate) buffer_timeout_ms: u64,
    /// The unit of the other durations. With seconds, tasks wait long enough to be reported to the stall detector.
    pub(crate) time_unit_ms: i64,
    pub(crate) checkpoint_interval: Option<i64>,
    pub(crate) checkpoint_timeout: i64,
    /// The faults, each with the scheduler round in which it happens.
    pub(crate) faults: Vec<(usize, Fault)>,
    /// The processing time per row, for each vertex that ends with a slow operator.
    pub(crate) costs: BTreeMap<usize, RowCost>,
    pub(crate) is_paced: bool,
    /// No split ends before this time. Until then, a split that has sent all its rows is silent.
    pub(crate) earliest_end_ms: i64,
    /// Present if the job maintains a materialized table. The simulation then ends at `earliest_end_ms`.
    pub(crate) table: Option<IdleTable>,
}

/// The circumstances of a materialized table after its last row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdleTable {
    Unchanged,
    /// The positions of the splits advance once without rows, at [`POSITION_ADVANCE_MS`].
    PositionAdvances,
}

pub(crate) const POSITION_ADVANCE_MS: i64 = 400_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct RowCost {
    pub(crate) ms: u64,
    /// The number of rows that the operator processes before it becomes slow.
    pub(crate) rows_before_slowdown: usize,
}

#[derive(Debug, Clone)]
pub(crate) struct SourceSpec {
    pub(crate) parallelism: usize,
    pub(crate) splits: usize,
    /// The number of batches in the longest split. Others are shorter or empty.
    pub(crate) batches: usize,
    pub(crate) batch_rows: usize,
    /// How far event time advances per batch, and how much later each split begins than the one before.
    pub(crate) event_time_per_batch: i64,
    pub(crate) event_time_per_split: i64,
    pub(crate) has_watermarks: bool,
    /// The longest pause of a split between batches, in time units. With 0, all batches are available at
    /// once.
    pub(crate) max_silence: usize,
    pub(crate) idle_timeout: Option<u64>,
    /// The maximum drift from the other aligned sources, in event time.
    pub(crate) max_drift: Option<u64>,
}

#[derive(Debug, Clone)]
pub(crate) struct OperatorSpec {
    pub(crate) parallelism: usize,
    /// The upstream vertices, each with its distribution. A vertex that occurs twice makes a self-join.
    pub(crate) inputs: Vec<(usize, Distribution)>,
    pub(crate) keys: u64,
    pub(crate) is_ordered: bool,
    /// The operator forwards one row out of this many.
    pub(crate) selectivity: u64,
    /// How long the operator accepts no input after a batch, as if it were waiting for an external system.
    pub(crate) pause_after_batch: i64,
    pub(crate) withholds_watermarks: bool,
    /// The number of rows that the operator emits for each row that it forwards.
    pub(crate) fan_out: u64,
    /// Whether the operator has an input queue, as a join does and a window does not.
    pub(crate) is_paced: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Distribution {
    Hash,
    /// A forward exchange, which becomes a rebalance if the parallelisms differ.
    Forward,
    Rebalance,
    Rescale,
    Broadcast,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Checkpoint,
    TaskFailure,
    ConnectionLoss,
    LeaderChange,
    Rescale,
    Cancel,
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            sources: Vec::new(),
            operators: Vec::new(),
            workers: 1,
            channel_bytes: 1_024,
            socket_bytes: 1 << 16,
            buffer_timeout_ms: 1,
            time_unit_ms: 1,
            checkpoint_interval: None,
            checkpoint_timeout: 600_000,
            faults: Vec::new(),
            costs: BTreeMap::new(),
            is_paced: false,
            earliest_end_ms: 0,
            table: None,
        }
    }
}

impl Default for SourceSpec {
    fn default() -> Self {
        Self {
            parallelism: 1,
            splits: 1,
            batches: 1,
            batch_rows: 8,
            event_time_per_batch: 10,
            event_time_per_split: 0,
            has_watermarks: true,
            max_silence: 0,
            idle_timeout: None,
            max_drift: None,
        }
    }
}

impl Default for OperatorSpec {
    fn default() -> Self {
        Self {
            parallelism: 1,
            inputs: Vec::new(),
            keys: 1_000,
            is_ordered: false,
            selectivity: 1,
            pause_after_batch: 0,
            withholds_watermarks: false,
            fan_out: 1,
            is_paced: false,
        }
    }
}

impl Scenario {
    pub(crate) fn from_seed(seed: u64) -> Self {
        let random = &mut Random(seed);
        // Channels grow with the square of the parallelism, so wide jobs are rare and short.
        let width = match random.below(200) {
            0 => 64,
            1..=3 => random.between(13, 32),
            4..=30 => random.between(5, 12),
            _ => random.between(1, 4),
        };
        let parallelism =
            |random: &mut Random| if random.one_in(3) { random.between(1, width) } else { width };
        let has_idleness = random.one_in(4);
        let has_alignment = random.one_in(4);
        let has_ordered_reads = random.one_in(2);

        let sources: Vec<SourceSpec> = (0..random.pick(&[1, 1, 2, 2, 3]))
            .map(|_| {
                let parallelism = parallelism(random);
                SourceSpec {
                    parallelism,
                    splits: random.pick(&[1, parallelism, parallelism, parallelism + 2])
                        - random.below(8) / 7,
                    batches: random.between(1, (32 / width).clamp(2, 16)),
                    batch_rows: random.pick(&[1, 4, 4, 4 * width]),
                    event_time_per_batch: random.pick(&[1, 10, 100]),
                    event_time_per_split: random.pick(&[0, 0, 5, 300]),
                    has_watermarks: !random.one_in(6),
                    max_silence: random.pick(&[0, 0, 10, 100]),
                    idle_timeout: has_idleness.then(|| random.pick(&[1, 5, 50])),
                    max_drift: (has_alignment && !random.one_in(4)).then(|| random.pick(&[0, 20, 500])),
                }
            })
            .collect();

        let operators = (0..random.between(1, if width > 12 { 3 } else { 4 }))
            .map(|index| {
                use Distribution::{Broadcast, Forward, Hash, Rebalance, Rescale};
                let vertex = sources.len() + index;
                let inputs = (0..random.pick(&[1, 1, 2, 2, 3])).map(|input| {
                    let from =
                        if input == 0 && !random.one_in(4) { vertex - 1 } else { random.below(vertex) };
                    (from, random.pick(&[Hash, Hash, Hash, Hash, Forward, Rebalance, Rescale, Broadcast]))
                });
                OperatorSpec {
                    inputs: inputs.collect(),
                    parallelism: parallelism(random),
                    keys: random.pick(&[1, 8, 1_000]),
                    is_ordered: has_ordered_reads && random.one_in(2),
                    selectivity: random.pick(&[1, 1, 1, 3, 100]),
                    pause_after_batch: random.pick(&[0, 0, 0, 0, 2, 40]),
                    withholds_watermarks: false,
                    fan_out: 1,
                    is_paced: false,
                }
            })
            .collect();

        let faults = (0..random.pick(&[0, 0, 1, 2, 4])).map(|_| {
            use Fault::{Cancel, Checkpoint, ConnectionLoss, LeaderChange, Rescale, TaskFailure};
            let kinds = [Checkpoint, Checkpoint, TaskFailure, ConnectionLoss, LeaderChange, Rescale, Rescale];
            let round_limit = random.pick(&[10, 100, 500]);
            let cancels = random.one_in(20);
            (random.below(round_limit), if cancels { Cancel } else { random.pick(&kinds) })
        });

        Self {
            faults: faults.collect(),
            costs: BTreeMap::new(),
            is_paced: false,
            earliest_end_ms: 0,
            table: None,
            sources,
            operators,
            workers: random.pick(&[1, 1, 2, 3, 4]),
            channel_bytes: random.pick(&[1, 200, 2_000, 1 << 20]),
            socket_bytes: random.pick(&[100, 4_096, 1 << 20]),
            buffer_timeout_ms: random.pick(&[0, 0, 2, 100]),
            time_unit_ms: if random.one_in(10) { 1_000 } else { 1 },
            checkpoint_interval: random.one_in(2).then(|| random.pick(&[40, 150, 500])),
            checkpoint_timeout: random.pick(&[30, 200, 600_000, 600_000]),
        }
    }

    /// Generates a scenario with slow operators, and with large batches or a fan-out.
    pub(crate) fn slow_from_seed(seed: u64) -> Self {
        let random = &mut Random(seed.rotate_left(32));
        let mut scenario = Self {
            is_paced: true,
            time_unit_ms: 1,
            checkpoint_interval: Some(random.pick(&[100, 1_000])),
            checkpoint_timeout: random.pick(&[600, 600_000, 600_000, 600_000]),
            ..Self::from_seed(seed)
        };
        let fan_out = random.pick(&[1, 1, 10, 200]);
        for source in &mut scenario.sources {
            source.parallelism = source.parallelism.min(4);
            source.splits = source.splits.min(4);
            source.batches = source.batches.min(3);
            source.batch_rows = 200 / fan_out;
            source.max_silence = random.pick(&[0, 0, 3_000]);
        }
        for operator in &mut scenario.operators {
            operator.parallelism = operator.parallelism.min(4);
            operator.inputs.truncate(2);
            operator.pause_after_batch = operator.pause_after_batch.min(2);
            operator.is_paced = random.one_in(2);
        }
        scenario.operators[0].fan_out = fan_out as u64;

        for _ in 0..random.between(1, 3) {
            let vertex = random.below(scenario.sources.len() + scenario.operators.len());
            let cost =
                RowCost { ms: random.pick(&[1, 5, 40]), rows_before_slowdown: random.pick(&[0, 0, 150]) };
            scenario.costs.insert(vertex, cost);
        }
        for _ in 0..random.below(4) {
            let fault =
                random.pick(&[Fault::Rescale, Fault::Rescale, Fault::TaskFailure, Fault::LeaderChange]);
            scenario.faults.push((random.below(1_500), fault));
        }
        scenario
    }

    /// Generates a scenario in which all sources become idle, long before they end.
    pub(crate) fn idle_from_seed(seed: u64) -> Self {
        let random = &mut Random(seed.rotate_left(16));
        let mut scenario = Self { time_unit_ms: 1, earliest_end_ms: 20_000, ..Self::from_seed(seed) };
        scenario.checkpoint_interval = scenario.checkpoint_interval.map(|_| 2_000);

        // A reader asks for its next split only after the previous one has ended, so each needs its own.
        scenario.faults.retain(|(_, fault)| *fault != Fault::Rescale);
        for source in &mut scenario.sources {
            source.splits = source.splits.min(source.parallelism);
            source.has_watermarks = true;
            source.idle_timeout = Some(random.pick(&[1, 5, 50]));
        }

        for operator in &mut scenario.operators {
            operator.pause_after_batch = operator.pause_after_batch.min(2);
        }
        scenario
    }

    /// Generates the job of a materialized table, whose input pauses for 20 minutes after its last row.
    pub(crate) fn table_from_seed(seed: u64) -> Self {
        let tables = [IdleTable::Unchanged, IdleTable::PositionAdvances];
        let mut scenario = Self {
            table: Some(tables[seed as usize % tables.len()]),
            earliest_end_ms: 1_200_000,
            checkpoint_interval: Some(Random(seed).pick(&[20, 100, 1_000])),
            checkpoint_timeout: 600_000,
            ..Self::idle_from_seed(seed)
        };
        scenario.sources.iter_mut().for_each(|source| source.splits = source.splits.max(1));
        scenario
    }

    pub(crate) fn parallelism(&self, vertex: usize) -> usize {
        match vertex.checked_sub(self.sources.len()) {
            Some(operator) => self.operators[operator].parallelism,
            None => self.sources[vertex].parallelism,
        }
    }

    /// The maximum duration of a checkpoint: the aligned timeout, plus two time slices for each slow
    /// operator. There is no bound if an input queue receives broadcast rows, because barriers do not
    /// overtake them.
    pub(crate) fn max_barrier_latency_ms(&self) -> Option<i64> {
        let mut queued =
            self.operators.iter().filter(|operator| operator.is_paced).flat_map(|operator| &operator.inputs);
        let is_bounded = !self.costs.is_empty() && queued.all(|input| input.1 != Distribution::Broadcast);
        is_bounded.then_some(1_000 + 400 * self.costs.len() as i64)
    }

    /// Gives about half of the vertices another parallelism.
    pub(crate) fn rescale(&mut self, random: &mut Random) {
        let sources = self.sources.iter_mut().map(|source| &mut source.parallelism);
        for parallelism in sources.chain(self.operators.iter_mut().map(|operator| &mut operator.parallelism))
        {
            if random.one_in(2) {
                *parallelism = random.between(1, (*parallelism + 2).min(64));
            }
        }
    }

    pub(crate) fn has_idleness(&self) -> bool {
        self.sources.iter().any(|source| source.idle_timeout.is_some())
    }

    /// Whether any barrier comes before the end of the input.
    pub(crate) fn has_checkpoints(&self) -> bool {
        self.checkpoint_interval.is_some() || !self.faults.is_empty()
    }
}
