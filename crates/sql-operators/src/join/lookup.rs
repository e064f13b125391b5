//! Lookup join: joins each input row with the contents of a table at the time the row arrives.
//!
//! Invariants: for a fully cached table, no input is accepted until the table has been loaded once, and each
//! row sees all table changes that arrived before it. For a table that is queried by key, each row sees a
//! result that has not expired. The operator has no state: after a restore, the table is read again. It must
//! be the first operator of its task, because the task asks only that operator whether it is ready for input.
//!
//! Each row of a changelog is looked up by itself, as in Flink, and its results have its row kind.

use arrow::array::{AsArray, RecordBatch, UInt32Array};
use arrow::compute::{concat_batches, take_record_batch};
use arrow::datatypes::Int8Type;
use streamkeeper_connector_api::lookup::LookupTable;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_sql_expr::spec::{JoinKind, LookupJoinSpec};
use streamkeeper_types::schema::Field;

use super::keyed_rows::KeyedRows;
use super::lookup_cache::LookupResultCache;
use super::output::{
    Candidates, JoinOutputBuilder, OUTPUT_ROWS, RowSource, key_types, placeholder_key_table, rows_with_null,
    take_rows,
};
use super::row_store::NO_ROW;
use crate::account::{Footprint, SqlOperator};
use crate::calc::{Calc, FailedRowMatch};
use crate::keyed::containers::Container;
use crate::keys::{GroupTable, NO_GROUP, key_columns};
use crate::row_kinds::missing_row_kind;

/// The lookup join operator.
pub struct LookupJoin {
    spec: LookupJoinSpec,
    /// The output builders for insert-only input and for changelog input.
    output_builders: [JoinOutputBuilder; 2],
    keys: GroupTable,
    rows: KeyedRows,
    calcs: Vec<Calc>,
    table: Option<Box<dyn LookupTable>>,
    /// The cache of lookup results. Set instead of `table` if the table is queried by key.
    result_cache: Option<LookupResultCache>,
    is_loaded: bool,
    /// Keys that may have lost their last row.
    maybe_empty_keys: Vec<u32>,
    share: Option<MemoryShare>,
}

/// Applies the lookup side's filters and projections to rows of the table.
pub(super) fn apply_calcs(calcs: &mut [Calc], mut batch: RecordBatch) -> OperatorResult<RecordBatch> {
    for calc in calcs {
        let mut outputs = Vec::new();
        calc.on_batch(0, batch, &mut outputs)?;
        batch = concat_batches(&calc.schema(), &outputs)?;
    }
    Ok(batch)
}

impl LookupJoin {
    /// Creates a lookup join.
    pub fn new(spec: LookupJoinSpec) -> Self {
        let join = &spec.join;
        Self {
            output_builders: [false, true].map(|changelog| JoinOutputBuilder::new(join, changelog)),
            keys: placeholder_key_table(),
            rows: KeyedRows::new("lookup", &join.right, &join.right_keys, false, true, false),
            calcs: spec.calcs.iter().cloned().map(Calc::new).collect(),
            table: None,
            result_cache: None,
            is_loaded: false,
            maybe_empty_keys: Vec::new(),
            share: None,
            spec,
        }
    }

    /// Makes a row of the table on which a filter or a projection fails a bad row. It has the columns `scanned`.
    #[must_use]
    pub fn withholding_table_rows(mut self, scanned: &[Field]) -> Self {
        let inputs =
            std::iter::once(scanned).chain(self.spec.calcs.iter().map(|calc| calc.output.as_slice()));
        let calcs = self.calcs.into_iter().zip(inputs).map(|(calc, input)| {
            let matching = FailedRowMatch::Retraction { columns: (0..input.len()).collect() };
            calc.with_failed_row_match(Some(matching), input)
        });
        self.calcs = calcs.collect();
        self
    }

    /// Charges the cached rows to the memory budget, and checks that the index has room for `extra_keys`
    /// keys.
    fn charge_memory(&mut self, extra_keys: usize) -> OperatorResult<()> {
        let Some(share) = &mut self.share else { return Ok(()) };
        // The cache cannot spill, but charging it makes other operators free memory.
        share.is_too_large(self.keys.bytes(extra_keys) + self.rows.memory_bytes());
        share.check_growth(self.keys.bytes(extra_keys).saturating_sub(self.keys.bytes(0))).map_err(|error| {
            error.map_message(|error| format!(
                "a lookup join caches {} rows of its table in each subtask; look up fewer rows or columns, or join \
                 without FOR SYSTEM_TIME AS OF, which spills: {error}",
                self.rows.rows.len()
            ))
        })
    }

    /// Applies the table's pending changes to the cache.
    fn refresh(&mut self) -> OperatorResult<()> {
        let Some(mut table) = self.table.take() else { return Ok(()) };
        while let Some(batch) = table.changes()? {
            let batch = apply_calcs(&mut self.calcs, batch)?;
            if batch.num_rows() > 0 {
                self.apply_changes(&batch)?;
                self.charge_memory(batch.num_rows())?;
            }
        }
        self.is_loaded = table.is_complete();
        self.table = Some(table);
        Ok(())
    }

    /// Applies a batch's additions, then its retractions. Equal rows are interchangeable, so it does not
    /// matter which of them is retracted.
    fn apply_changes(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let kind_column = batch.num_columns().saturating_sub(1);
        let kinds = batch.columns().get(kind_column).and_then(|c| c.as_primitive_opt::<Int8Type>());
        let kinds = kinds.ok_or_else(|| missing_row_kind("a lookup join"))?;
        let rows = batch.project(&(0..kind_column).collect::<Vec<_>>())?;

        for is_retraction in [false, true] {
            let selected_rows =
                (0u32..).zip(kinds.values()).filter(|(_, kind)| (**kind % 2 == 1) == is_retraction);
            let selected_rows = UInt32Array::from_iter_values(selected_rows.map(|(row, _)| row));
            if selected_rows.is_empty() {
                continue;
            }
            let is_all = selected_rows.len() == rows.num_rows();
            let rows = if is_all { rows.clone() } else { take_record_batch(&rows, &selected_rows)? };

            let columns = key_columns(&rows, &self.spec.join.right_keys)?;
            let mut keys = Vec::new();
            self.keys.intern(&columns, rows.num_rows(), &mut keys)?;
            self.rows.reserve_keys(self.keys.capacity());
            if is_retraction {
                self.rows.index_linked_rows()?;
            }
            let content = self.rows.content_hashes(&rows)?;
            if is_retraction {
                for (key, content) in keys.into_iter().zip(content) {
                    self.rows.retract(key, content);
                    if !self.rows.has_rows(key) {
                        self.maybe_empty_keys.push(key);
                    }
                }
            } else {
                let slots = self.rows.add(rows)?;
                for (row, (slot, key)) in slots.into_iter().zip(keys).enumerate() {
                    self.rows.link(slot, key, content.get(row).copied(), 0);
                }
            }
        }

        self.maybe_empty_keys.sort_unstable();
        self.maybe_empty_keys.dedup();
        for key in std::mem::take(&mut self.maybe_empty_keys) {
            if !self.rows.has_rows(key) {
                self.keys.remove(key);
            }
        }
        Ok(())
    }

    fn emit(
        &self,
        batch: &RecordBatch,
        pairs: Candidates,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (columns, kinds) = batch.columns().split_at(self.spec.join.left.len().min(batch.num_columns()));
        let output_builder = &self.output_builders[usize::from(!kinds.is_empty())];
        let outer = self.spec.join.kind == JoinKind::Left;
        let pairs = pairs.apply_condition(
            output_builder,
            outer,
            RowSource::Columns(batch.columns()),
            RowSource::Store(&self.rows.rows),
        )?;
        if pairs.len() == 0 {
            return Ok(());
        }

        let mut appended = self.rows.rows.gather(&pairs.right)?;
        appended.extend(take_rows(kinds, &pairs.left)?);
        out.emit(output_builder.build_batch(take_rows(columns, &pairs.left)?, appended, pairs.len(), None)?)
    }
}

impl SqlOperator for LookupJoin {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        for builder in &mut self.output_builders {
            builder.bad_rows = bad_rows.clone();
        }
        for calc in &mut self.calcs {
            calc.set_bad_rows(bad_rows.of_side_input());
        }
    }

    fn footprint(&self) -> Footprint<'_> {
        Footprint::managed(self.share.as_ref())
    }
}

impl Operator<RecordBatch, RecordBatch> for LookupJoin {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.share = Some(MemoryShare::new(context.memory.clone()));
        let join = &self.spec.join;
        self.keys = GroupTable::new(&key_types(&join.right, &join.right_keys))?;
        if let Some((mut table, cache)) =
            self.spec.asks_by.as_ref().and_then(|keys| self.spec.table.ask(keys))
        {
            table.set_bad_rows(context.bad_rows());
            // Use an insert-only store: cached rows are never retracted, only evicted with their key.
            self.rows = KeyedRows::new("lookup", &join.right, &join.right_keys, false, false, false);
            self.result_cache = Some(LookupResultCache::new(table, cache, context.clock.clone(), join));
            self.is_loaded = true;
            return Ok(());
        }

        self.table = Some(self.spec.table.follow(context)?);
        self.refresh()
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let columns = key_columns(&batch, &self.spec.join.left_keys)?;
        match &mut self.result_cache {
            Some(result_cache) => {
                result_cache.load_missing_keys(
                    (&mut self.keys, &mut self.rows),
                    &columns,
                    &mut self.calcs,
                )?;
                self.charge_memory(0)?;
            }
            None => self.refresh()?,
        }

        let mut keys = Vec::new();
        self.keys.lookup(&columns, batch.num_rows(), &mut keys)?;
        let nulls = rows_with_null(&columns, batch.num_rows());
        let mut pairs = Candidates::default();
        for (row, key) in (0u32..).zip(keys) {
            let is_null = nulls.as_ref().is_some_and(|nulls| nulls[row as usize]);
            let before = pairs.len();
            if key != NO_GROUP && !is_null {
                self.rows.slots_of_key(key).for_each(|slot| pairs.push(row, slot));
            }
            if pairs.len() == before {
                pairs.push(row, NO_ROW);
            }
            if pairs.len() >= OUTPUT_ROWS {
                self.emit(&batch, std::mem::take(&mut pairs), out)?;
            }
        }
        self.emit(&batch, pairs, out)
    }

    fn wants_input(&self) -> bool {
        self.is_loaded
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.table.as_ref().filter(|table| table.has_changes()).map(|_| MIN_WATERMARK)
    }

    fn on_processing_time(
        &mut self,
        _now_ms: Timestamp,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.refresh()
    }
}
