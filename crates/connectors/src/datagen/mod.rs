//! The `datagen` source, which generates synthetic rows for testing.
//!
//! Invariant: row `n` of a run depends only on the run's seed and `n` (except for timestamps, which are the
//! time of generation), so a restored job generates the same rows again. Split `i` of `k` generates rows `i`,
//! `i + k`, `i + 2k` …
//!
//! With `open-loop`, row `n` is scheduled `n / rows-per-second` after the job's start, regardless of delays.
//! Missed rows are generated as soon as possible, and timestamps are the scheduled times. So a row's latency
//! includes any delay, even a restore.

mod generator;
mod share;

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, SourceConnector};
use streamkeeper_connector_api::statistics::TableStatistics;
use streamkeeper_connector_api::table::{ScanTable, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::{Clock, MIN_WATERMARK, SystemClock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::{BATCH_ROWS, projected_schema};
use streamkeeper_formats::column::Column;
use streamkeeper_formats::declared::{OptionSpec, choice, flag, ignored, text};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use self::generator::Generator;
pub(crate) use self::generator::mix;
use self::share::DataGenSplit;
use crate::rate_limit::{MonotonicTime, RateLimiter};
use crate::split_queue::SplitQueue;

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[OPTIONS],
    source: Some(SourceConnector::new(Fencing::Unneeded, |table, request, options| {
        let source = DataGenSource::from_options(&table.columns, &request.projection, options)?;
        options.finish()?;
        Ok(ScanTable { source: Arc::new(source), description: "datagen".into() })
    })),
    ..Connector::new("datagen")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
    capabilities.operational_options = &["rows-per-second", "open-loop"];
    capabilities.statistics = Some(statistics);
    capabilities.is_remote = false;
    capabilities
};

const OPTIONS: &[OptionSpec] = &[
    text("rows-per-second", "10000", "total over all subtasks"),
    text("number-of-rows", "unbounded", ""),
    choice(
        "fields.#.kind",
        &["random", "sequence"],
        "`sequence` needs `start` and `end`, and the table ends with its last value. `#` is the \
         column's name, optionally followed by `.field` for a row, `.element` for an array or \
         multiset, `.key` and `.value` for a map",
    ),
    text("fields.#.start", "none", "the first value of a sequence"),
    text("fields.#.end", "none", "its last value"),
    text("fields.#.min", "the type's minimum", "for numbers"),
    text("fields.#.max", "the type's maximum", "for numbers"),
    text(
        "fields.#.length",
        "100, 3",
        "length of variable-length strings and bytes; number of elements in arrays, maps and multisets",
    ),
    flag("fields.#.var-len", "false", "any length up to `length`"),
    text("fields.#.max-past", "0", "dates and times are the current time minus at most this duration"),
    text("fields.#.null-rate", "0", "fraction of NULLs, from 0 to 1"),
    text("seed", "random", "the same seed generates the same rows; not in Flink"),
    flag(
        "open-loop",
        "false",
        "for benchmarks, not in Flink: each row is scheduled for a fixed time, regardless of delays. \
         `TIMESTAMP` columns hold that time, even after a restore",
    ),
    ignored("scan.parallelism"),
];

/// Maximum size of one value, and of a column's values in a batch with more than one row.
pub(crate) const MAX_BYTES: usize = 1 << 26;

/// Generates the values of a column.
pub(crate) trait ValueGenerator: Clone + Send + Sync + 'static {
    /// The approximate maximum size of a value in bytes.
    fn max_value_bytes(&self) -> usize;

    /// Appends a row's value. The value is computed from a random number, the row number and the row's time.
    fn append(&mut self, column: &mut Column, random: u64, row: u64, at: Timestamp) -> OperatorResult<()>;
}

impl ValueGenerator for Generator {
    fn max_value_bytes(&self) -> usize {
        Generator::max_value_bytes(self)
    }

    fn append(&mut self, column: &mut Column, random: u64, row: u64, at: Timestamp) -> OperatorResult<()> {
        self.push(column, random, row, at);
        Ok(())
    }
}

/// A source of generated rows.
pub(crate) struct DataGenSource<G> {
    columns: Vec<Field>,
    generators: Vec<G>,
    projection: Vec<usize>,
    rows_per_second: f64,
    /// Whether each row is scheduled for a fixed time, regardless of earlier delays.
    open_loop: bool,
    /// The total number of rows, or `None` for an unbounded source.
    rows: Option<u64>,
    seed: Option<u64>,
}

/// The row count of a bounded table.
fn statistics(table: &TableDescriptor, options: &Options<'_>) -> OperatorResult<Option<TableStatistics>> {
    let source = DataGenSource::from_options(&table.columns, &[], options).map_err(OperatorError::fatal)?;
    Ok(source.rows.map(|rows| TableStatistics { row_count: rows as f64, columns: Vec::new() }))
}

impl DataGenSource<Generator> {
    fn from_options(
        columns: &[Field],
        projection: &[usize],
        options: &Options<'_>,
    ) -> Result<Self, ConnectorError> {
        let mut rows = options.number::<u64>("number-of-rows")?;
        let open_loop = options.bool("open-loop", false)?;
        let mut generators = Vec::with_capacity(columns.len());
        for column in columns {
            let (generator, length) = Generator::from_options(column, options)?;
            if generator.max_value_bytes() > MAX_BYTES {
                return Err(ConnectorError::invalid(format!(
                    "column `{}`: a value can take {} bytes, but the limit is {MAX_BYTES}; reduce \
                     `fields.{}.length`, or the length of its nested fields",
                    column.name,
                    generator.max_value_bytes(),
                    column.name
                )));
            }
            generators.push(generator);
            rows = match (rows, length) {
                (Some(rows), Some(length)) => Some(rows.min(length)),
                (rows, length) => rows.or(length),
            };
        }
        Ok(Self { open_loop, ..Self::new(columns, generators, projection, rows, options)? })
    }
}

impl<G> DataGenSource<G> {
    /// Creates a source with one generator per column. Consumes the options `rows-per-second` and `seed`.
    pub(crate) fn new(
        columns: &[Field],
        generators: Vec<G>,
        projection: &[usize],
        rows: Option<u64>,
        options: &Options<'_>,
    ) -> Result<Self, ConnectorError> {
        let rows_per_second = options.number::<u64>("rows-per-second")?.unwrap_or(10_000);
        if rows_per_second == 0 {
            return Err(options.invalid("rows-per-second", "0", "greater than 0"));
        }
        Ok(Self {
            columns: columns.to_vec(),
            generators,
            projection: projection.to_vec(),
            rows_per_second: rows_per_second as f64,
            open_loop: false,
            rows,
            seed: options.number::<u64>("seed")?,
        })
    }
}

fn encode_split(position: &DataGenSplit) -> OperatorResult<Vec<u8>> {
    serde_json::to_vec(position)
        .map_err(|e| OperatorError::fatal(format!("cannot serialize a split position: {e}")))
}

impl<G: ValueGenerator> Source<RecordBatch> for DataGenSource<G> {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        if let Some(bytes) = restored {
            return Ok(Box::new(SplitQueue::restore(bytes)?));
        }

        let clock = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let clock = clock.unwrap_or_default();
        let seed = self.seed.unwrap_or_else(|| mix(clock.as_nanos() as u64));
        let began_ms = self.open_loop.then(|| Timestamp::try_from(clock.as_millis()).unwrap_or(0));

        let step = parallelism.max(1) as u64;
        let splits = (0..step)
            .map(|index| {
                let payload = encode_split(&DataGenSplit {
                    next: index,
                    step,
                    rows: self.rows,
                    seed,
                    began_ms,
                    rate: None,
                })?;
                Ok(Split { id: format!("datagen-{index}"), payload, watermark: MIN_WATERMARK })
            })
            .collect::<OperatorResult<_>>()?;
        Ok(Box::new(SplitQueue(splits)))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        let widest = self.projection.iter().map(|i| self.generators[*i].max_value_bytes()).max().unwrap_or(0);
        Ok(Box::new(DataGenReader {
            generators: self.projection.iter().map(|i| (*i, self.generators[*i].clone())).collect(),
            columns: self.projection.iter().map(|i| Column::new(&self.columns[*i].data_type)).collect(),
            schema: projected_schema(&self.columns, &self.projection),
            rows_per_second: self.rows_per_second,
            rate_limiter: RateLimiter::new(self.rows_per_second / context.parallelism.max(1) as f64),
            rows: self.rows,
            batch_rows: BATCH_ROWS.min(MAX_BYTES / widest.max(1)),
            monotonic_time: MonotonicTime::default(),
            splits: VecDeque::new(),
        }))
    }

    fn is_bounded(&self) -> bool {
        self.rows.is_some()
    }
}

struct DataGenReader<G> {
    /// The generators, each with its column's index in the table.
    generators: Vec<(usize, G)>,
    columns: Vec<Column>,
    schema: SchemaRef,
    /// The total rate of all readers.
    rows_per_second: f64,
    rate_limiter: RateLimiter,
    /// The total number of rows of all readers.
    rows: Option<u64>,
    /// Maximum number of rows in a batch.
    batch_rows: usize,
    monotonic_time: MonotonicTime,
    splits: VecDeque<(String, DataGenSplit)>,
}

impl<G: ValueGenerator> SourceReader<RecordBatch> for DataGenReader<G> {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let mut position: DataGenSplit = serde_json::from_slice(&split.payload)
            .map_err(|e| OperatorError::fatal(format!("split {} is not a datagen split: {e}", split.id)))?;
        // Apply the current row limit and rate, which may have changed since the checkpoint.
        position.rows = self.rows;
        position.set_rate(self.rows_per_second);
        self.splits.push_back((split.id, position));
        // The splits are fixed at the first start, so a rescale can spread them unevenly. Give this reader
        // its splits' fraction of the total rate.
        let fraction: f64 = self.splits.iter().map(|(_, position)| 1.0 / position.step as f64).sum();
        self.rate_limiter = RateLimiter::new(self.rows_per_second * fraction);
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        // In open-loop mode, pick the split whose next row is due first. Otherwise splits are read
        // round-robin.
        if self.splits.len() > 1 && self.splits[0].1.began_ms.is_some() {
            let first = (0..self.splits.len()).min_by_key(|at| self.splits[*at].1.next);
            self.splits.rotate_left(first.unwrap_or(0));
        }

        let Some((id, position)) = self.splits.front_mut() else { return Ok(Poll::NeedSplit) };
        if position.rows.is_some_and(|rows| position.next >= rows) {
            let id = std::mem::take(id);
            self.splits.pop_front();
            return Ok(Poll::SplitEnd(id));
        }

        let monotonic_ms = self.monotonic_time.observe(now_ms);
        let due = position.due_rows(monotonic_ms, self.rows_per_second);
        let rows = match due.unwrap_or_else(|| self.rate_limiter.allowed_rows(monotonic_ms)) {
            Ok(rows) => rows.min(self.batch_rows),
            Err(until) => return Ok(Poll::WaitUntil(self.monotonic_time.to_clock_time(until))),
        };
        let remaining =
            position.rows.map_or(u64::MAX, |total| (total - position.next).div_ceil(position.step));
        let rows = usize::try_from(remaining).map_or(rows, |remaining| rows.min(remaining));
        for ((index, generator), column) in self.generators.iter_mut().zip(&mut self.columns) {
            let seed = mix(position.seed ^ mix(*index as u64));
            for i in 0..rows as u64 {
                let row = position.next + i * position.step;
                let at = position.due_ms(row, self.rows_per_second).unwrap_or(now_ms);
                generator.append(column, mix(seed ^ row), row, at)?;
            }
        }
        position.next += rows as u64 * position.step;
        self.rate_limiter.record_emitted(rows, monotonic_ms);

        let arrays = self.columns.iter_mut().map(Column::finish).collect::<Result<_, _>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        let batch = RecordBatch::try_new_with_options(self.schema.clone(), arrays, &options)?;
        // Rotate, so that the splits are read round-robin.
        let split = id.clone();
        self.splits.rotate_left(1);
        Ok(Poll::Batch { split, batch })
    }

    fn pending_records(&self) -> Option<u64> {
        let now_ms = SystemClock.now_ms();
        let overdue =
            self.splits.iter().map(|(_, position)| position.overdue_rows(now_ms, self.rows_per_second));
        overdue.reduce(|all, rows| Some(all? + rows?))?
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        self.splits
            .iter()
            .map(|(id, position)| {
                Ok(Split { id: id.clone(), payload: encode_split(position)?, watermark: MIN_WATERMARK })
            })
            .collect()
    }
}
