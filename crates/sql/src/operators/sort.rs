//! ORDER BY, OFFSET and FETCH of a whole result.
//!
//! Invariants: what is emitted is never taken back, so rows that might still change, or be preceded by others, are held until the input has
//! ended; event time waits with them. With a FETCH, no more than twice the rows that can be among the first are held of an input that takes
//! none back.

use std::sync::Arc;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::{SortOptions, filter_record_batch, interleave_record_batch};
use arrow::row::{RowConverter, SortField};
use streamkeeper_connectors::schema::Field;
use streamkeeper_dataflow::batch::Rows;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::key_group::key_group;
use streamkeeper_dataflow::metrics::TaskMetrics;
use streamkeeper_dataflow::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::state::{RestoredState, SnapshotFn};
use streamkeeper_dataflow::store::{Captured, KeyedShare, KeyedStore};
use streamkeeper_dataflow::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::join::{captured, fingerprint, millis};
use super::materialized::Materialized;
use super::spec::SortKey;

const ROWS: &str = "sort";
const PASSED: (&str, &str) = ("passed", "BIGINT");
const OUTPUT_ROWS: usize = 8192;
/// What a row takes beside itself while all are put in order, if its key is a number.
const SORTING_BYTES: usize = 56;

/// What [`Sort`] does.
#[derive(Debug, Clone)]
pub struct SortSpec {
    /// Columns of the input and of the output.
    pub input: Vec<Field>,
    /// The input has a row-kind column; the output has none.
    pub changelog: bool,
    /// By what rows are ordered; nothing: they stay as they come.
    pub order: Vec<SortKey>,
    /// Rows that are left out at the beginning.
    pub offset: u64,
    /// Rows that are emitted at most.
    pub fetch: Option<u64>,
    /// The first key is the event time: rows are emitted when no earlier ones can come, and those that come later are dropped.
    pub by_time: bool,
}

/// Orders rows.
pub struct Sort {
    spec: SortSpec,
    held: Held,
    /// Rows that came, where they are not held.
    passed: u64,
    watermark: Timestamp,
    share: KeyedShare,
    metrics: Arc<TaskMetrics>,
    memory: Option<MemoryShare>,
}

enum Held {
    Rows {
        batches: Vec<RecordBatch>,
        rows: usize,
        /// Rows that were left when it was last thinned out.
        kept: usize,
    },
    Changes(Box<Materialized>),
}

impl Held {
    fn nothing() -> Self {
        Self::Rows { batches: Vec::new(), rows: 0, kept: 0 }
    }
}

impl Sort {
    /// An operator that does what `spec` says.
    pub fn new(spec: SortSpec) -> Self {
        Self {
            spec,
            held: Held::nothing(),
            passed: 0,
            watermark: MIN_WATERMARK,
            share: KeyedShare::default(),
            metrics: Arc::default(),
            memory: None,
        }
    }

    /// Rows need not wait for others.
    fn passes(&self) -> bool {
        self.spec.order.is_empty() && !self.spec.changelog
    }

    /// The place behind the last row that is emitted.
    fn end(&self) -> Option<u64> {
        self.spec.fetch.map(|fetch| self.spec.offset.saturating_add(fetch))
    }

    fn pass(&mut self, batch: &RecordBatch, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let (first, rows) = (self.passed, batch.num_rows() as u64);
        self.passed = first.saturating_add(rows);
        let from = self.spec.offset.clamp(first, self.passed);
        let to = self.end().unwrap_or(u64::MAX).clamp(from, self.passed);
        if from < to {
            out.emit(batch.slice((from - first) as usize, (to - from) as usize))?;
        }
        Ok(())
    }

    fn hold(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let end = self.end().map(|end| usize::try_from(end).unwrap_or(usize::MAX));
        let row_bytes = batch.num_bytes().div_ceil(batch.num_rows().max(1));
        match &mut self.held {
            Held::Changes(changes) => changes.apply(&batch)?,
            Held::Rows { batches, rows, kept } => {
                *rows += batch.num_rows();
                batches.push(batch);
                if end.is_some() && *rows > kept.saturating_mul(2).saturating_add(OUTPUT_ROWS) {
                    let first = in_order(&self.spec.order, batches, end)?;
                    *batches = chunks(batches, &first).collect::<OperatorResult<_>>()?;
                    (*rows, *kept) = (first.len(), first.len());
                }
            }
        }
        let rows = match &self.held {
            Held::Changes(changes) => changes.len(),
            Held::Rows { rows, .. } => *rows,
        };
        let Some(memory) = &mut self.memory else { return Ok(()) };
        // Nothing of it can go to disk, but others may make room.
        memory.is_too_large(rows * row_bytes);
        memory.check_growth(rows * SORTING_BYTES)
    }

    /// Emits all that is held.
    fn emit(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let batches = match std::mem::replace(&mut self.held, Held::nothing()) {
            Held::Rows { batches, .. } => batches,
            Held::Changes(changes) => {
                let rows = changes.in_order();
                rows.chunks(OUTPUT_ROWS).map(|rows| changes.gather(rows)).collect::<OperatorResult<_>>()?
            }
        };
        let end = self.end().map(|end| usize::try_from(end).unwrap_or(usize::MAX));
        let places = in_order(&self.spec.order, &batches, end)?;
        let offset = usize::try_from(self.spec.offset).unwrap_or(usize::MAX).min(places.len());
        chunks(&batches, &places[offset..]).try_for_each(|rows| out.emit(rows?))
    }

    /// Emits the rows up to the watermark.
    fn emit_until(&mut self, watermark: Timestamp, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.watermark = watermark;
        let Held::Rows { batches, rows, .. } = &mut self.held else { return Ok(()) };
        let (mut due, mut rest) = (Vec::new(), Vec::new());
        for batch in batches.drain(..) {
            let is_due = reached(&self.spec, &batch, watermark)?;
            match is_due.true_count() {
                0 => rest.push(batch),
                count => {
                    if count < batch.num_rows() {
                        rest.push(filter_record_batch(&batch, &arrow::compute::not(&is_due)?)?);
                    }
                    due.push(filter_record_batch(&batch, &is_due)?);
                }
            }
        }
        *rows = rest.iter().map(RecordBatch::num_rows).sum();
        *batches = rest;
        let places = in_order(&self.spec.order, &due, None)?;
        chunks(&due, &places).try_for_each(|rows| out.emit(rows?))
    }
}

/// Of each row, whether its time is at or before the watermark.
fn reached(spec: &SortSpec, batch: &RecordBatch, watermark: Timestamp) -> OperatorResult<BooleanArray> {
    let time = spec.order.first().map_or(0, |key| key.column);
    let times = millis(batch.column(time), "The event time of a row that is sorted by it")?;
    Ok(times.into_iter().map(|time| Some(time <= watermark)).collect())
}

/// Batch and row of the first `end` rows in their order; equal ones in that of their arrival.
fn in_order(
    order: &[SortKey],
    batches: &[RecordBatch],
    end: Option<usize>,
) -> OperatorResult<Vec<(usize, usize)>> {
    let all =
        batches.iter().enumerate().flat_map(|(at, batch)| (0..batch.num_rows()).map(move |row| (at, row)));
    let Some(first) = batches.first().filter(|_| !order.is_empty()) else {
        return Ok(all.take(end.unwrap_or(usize::MAX)).collect());
    };
    let fields = order.iter().map(|key| {
        let options = SortOptions { descending: key.descending, nulls_first: key.nulls_first };
        SortField::new_with_options(first.column(key.column).data_type().clone(), options)
    });
    let converter = RowConverter::new(fields.collect())?;
    let mut encoded = converter.empty_rows(0, 0);
    for batch in batches {
        let keys: Vec<_> = order.iter().map(|key| batch.column(key.column).clone()).collect();
        converter.append(&mut encoded, &keys)?;
    }
    let count = u32::try_from(encoded.num_rows()).map_err(|_| {
        OperatorError::fatal("there are more than 4 billion rows to sort; filter or aggregate them first")
    })?;
    let places: Vec<(usize, usize)> = all.collect();
    let mut rows: Vec<u32> = (0..count).collect();
    let compare = |a: &u32, b: &u32| encoded.row(*a as usize).cmp(&encoded.row(*b as usize)).then(a.cmp(b));
    if let Some(end) = end.filter(|end| *end < rows.len()) {
        if end > 0 {
            rows.select_nth_unstable_by(end - 1, compare);
        }
        rows.truncate(end);
    }
    rows.sort_unstable_by(compare);
    Ok(rows.into_iter().map(|row| places[row as usize]).collect())
}

/// The rows at these places, as batches of a usual size.
fn chunks<'a>(
    batches: &'a [RecordBatch],
    places: &'a [(usize, usize)],
) -> impl Iterator<Item = OperatorResult<RecordBatch>> + 'a {
    let sources: Vec<&RecordBatch> = batches.iter().collect();
    places.chunks(OUTPUT_ROWS).map(move |places| Ok(interleave_record_batch(&sources, places)?))
}

impl KeyedStore for Sort {
    fn share(&mut self) -> &mut KeyedShare {
        &mut self.share
    }

    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
        for batch in restored.rows(ROWS, &fingerprint(&self.spec.input, &[]))? {
            self.hold(batch?)?;
        }
        for frame in restored.keyed(PASSED.0, PASSED.1)? {
            let (_, bytes) = &frame?;
            let bytes = bytes.as_ref().try_into();
            self.passed = u64::from_le_bytes(
                bytes.map_err(|_| OperatorError::fatal("the count of rows in the checkpoint is damaged"))?,
            );
        }
        Ok(())
    }

    fn capture(&mut self) -> OperatorResult<Vec<Captured>> {
        let (fingerprint, passed) = (fingerprint(&self.spec.input, &[]), self.passed);
        let rows = match &self.held {
            Held::Rows { batches, .. } => captured(ROWS, fingerprint, &[], batches.clone()),
            Held::Changes(changes) => captured(ROWS, fingerprint, &[], changes.capture()),
        };
        let count: Captured = Box::new(move |writer, max_parallelism| {
            if passed > 0 {
                // Rows without a key have this hash.
                let group = key_group(0, max_parallelism);
                writer.keyed_rows(PASSED.0, PASSED.1, group, 0, passed.to_le_bytes().to_vec());
            }
            Ok(())
        });
        Ok(vec![rows, count])
    }

    fn watermark(&mut self) -> Option<&mut Timestamp> {
        self.spec.by_time.then_some(&mut self.watermark)
    }
}

impl Operator<RecordBatch, RecordBatch> for Sort {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.metrics = Arc::clone(&context.metrics);
        self.memory = (!self.passes()).then(|| MemoryShare::new(context.memory.clone()));
        if self.spec.changelog {
            self.held = Held::Changes(Box::new(Materialized::new(&self.spec.input)?));
        }
        KeyedShare::open(self, context)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        mut batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if self.passes() {
            return self.pass(&batch, out);
        }
        if self.spec.by_time {
            let late = reached(&self.spec, &batch, self.watermark)?;
            if late.true_count() > 0 {
                self.metrics.num_late_records_dropped.add(late.true_count() as u64);
                batch = filter_record_batch(&batch, &arrow::compute::not(&late)?)?;
            }
        }
        self.hold(batch)
    }

    fn on_watermark(
        &mut self,
        watermark: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<Timestamp> {
        let is_limit = self.spec.offset > 0 || self.spec.fetch.is_some();
        if self.spec.by_time {
            self.emit_until(watermark, out)?;
        } else if !(self.passes() && is_limit) {
            if watermark < MAX_WATERMARK {
                return Ok(MIN_WATERMARK);
            }
            self.emit(out)?;
        }
        Ok(watermark)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.emit(out)
    }

    fn snapshot(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        KeyedShare::snapshot(self)
    }
}
