//! A pane: the aggregation state of all groups in one slice or window, which is dropped as a whole.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Int64Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::wide::WideKeyBudget;
use streamkeeper_sql_expr::integer_columns::narrow;
use streamkeeper_sql_expr::spec::{AggregateCall, WindowAggregateSpec, WindowProperty};
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use super::assign::LocalClock;
use crate::aggregate::{Aggregates, Layout, SliceState, SlidingAggregates};
use crate::join::placeholder_key_table;
use crate::keyed::{
    JournalSize, Journals, KeyedLogic, KeyedStateDescriptor, KeyedStorage, LastAccess, PaneId, Patches,
    RestoredChunks, StoredEntries, WideSource,
};
use crate::keys::{GroupTable, key_columns};

/// Name of the operator's state.
pub(super) const STATE: &str = "window-aggs";
/// Number of state columns that identify the pane.
pub(super) const PANE_ID_COLUMNS: usize = 3;

/// Name of the first state column.
const KIND_COLUMN: &str = "$kind";

/// Number of rows per output batch.
pub(crate) const OUTPUT_ROWS: usize = 8192;

/// The configuration that all panes of an operator share. Column indices refer to the input after its
/// projection to `needed_columns`.
pub(crate) struct PaneConfig {
    /// The input columns that the operator reads.
    pub(crate) needed_columns: Vec<usize>,
    /// The key columns.
    pub(crate) keys: Vec<usize>,
    key_types: Vec<ArrowType>,
    calls: Vec<AggregateCall>,
    /// The index of the row kind column, if the input has one.
    row_kind_column: Option<usize>,
    output: SchemaRef,
    output_fields: Vec<Field>,
    properties: Vec<WindowProperty>,
    /// The state layout: the three pane id columns, the keys, and the accumulators.
    pub(crate) layout: Layout,
    /// The indices of the key columns in a state row.
    pub(crate) state_keys: Vec<usize>,
}

impl PaneConfig {
    /// Creates the configuration. `time_columns` lists the input columns that determine a row's window.
    pub(crate) fn new(spec: &WindowAggregateSpec, time_columns: &[usize]) -> OperatorResult<Self> {
        let mut needed = time_columns.to_vec();
        let mut project = |column: usize| {
            needed.iter().position(|existing| *existing == column).unwrap_or_else(|| {
                needed.push(column);
                needed.len() - 1
            })
        };
        let keys = spec.keys.iter().map(|key| project(*key)).collect::<Vec<_>>();
        let calls = spec.aggregates.iter().map(|call| AggregateCall {
            args: call.args.iter().map(|arg| project(*arg)).collect(),
            filter: call.filter.map(&mut project),
            ..call.clone()
        });
        let calls = calls.collect::<Vec<_>>();
        let kinds = spec.changelog.then(|| project(spec.input.len()));

        let key_types = spec.keys.iter().map(|key| spec.input[*key].data_type.to_arrow()).collect::<Vec<_>>();
        let mut state =
            [KIND_COLUMN, "$a", "$b"].map(|n| ArrowField::new(n, ArrowType::Int64, true)).to_vec();
        let names = (0..).map(|i| format!("$key{i}"));
        state.extend(names.zip(&key_types).map(|(name, t)| ArrowField::new(name, t.clone(), true)));
        let head = format!("{:?} by {key_types:?}:", spec.window);
        let layout = Layout::new(head, state, &calls, spec.changelog)?;

        Ok(Self {
            needed_columns: needed,
            keys,
            key_types,
            calls,
            row_kind_column: kinds,
            output: to_arrow_schema(&spec.output),
            output_fields: spec.output.clone(),
            properties: spec.properties.clone(),
            layout,
            state_keys: (PANE_ID_COLUMNS..PANE_ID_COLUMNS + spec.keys.len()).collect(),
        })
    }

    /// Creates empty accumulators.
    pub(crate) fn new_aggregates(&self) -> OperatorResult<Aggregates> {
        Aggregates::new(&self.calls, self.row_kind_column.is_some())
    }

    /// Empty accumulators for a window that slices enter and leave.
    pub(super) fn new_sliding_aggregates(&self) -> OperatorResult<SlidingAggregates> {
        SlidingAggregates::new(&self.calls, self.row_kind_column.is_some())
    }

    /// Accumulates or retracts rows that are projected to the needed columns. Group ids are below `capacity`.
    pub(crate) fn update(
        &self,
        aggregates: &mut Aggregates,
        capacity: usize,
        groups: &[u32],
        batch: &RecordBatch,
    ) -> OperatorResult<()> {
        match self.row_kind_column {
            None => aggregates.update(capacity, groups, batch),
            Some(kinds) => {
                let kinds = batch.column(kinds).as_primitive::<Int8Type>();
                aggregates.update_changes(capacity, groups, batch, kinds)
            }
        }
    }

    /// Creates an empty group table for the key types.
    pub(crate) fn new_table(&self) -> OperatorResult<GroupTable> {
        GroupTable::new(&self.key_types)
    }

    /// The indices of the accumulator columns in a state row.
    pub(crate) fn state_columns(&self) -> std::ops::Range<usize> {
        PANE_ID_COLUMNS + self.key_types.len()..self.layout.schema.fields().len()
    }

    /// Builds an output batch from keys, results and window bounds. For changelog input, omits the groups
    /// whose rows were all retracted.
    pub(crate) fn output_rows(
        &self,
        keys: Vec<ArrayRef>,
        results: Vec<ArrayRef>,
        starts: &[i64],
        ends: &[i64],
        clock: LocalClock,
    ) -> OperatorResult<RecordBatch> {
        let mut columns = keys;
        columns.extend(results);
        let counts = self.row_kind_column.map(|_| columns.remove(columns.len() - 1));
        for property in &self.properties {
            let field = &self.output_fields[columns.len()];
            columns.push(property_column(*property, starts, ends, clock, field));
        }
        let rows = RecordBatch::try_new(self.output.clone(), columns)?;

        let Some(counts) = counts else { return Ok(rows) };
        let has_rows = counts.as_primitive::<Int64Type>().iter().map(|count| Some(count > Some(0)));
        Ok(filter_record_batch(&rows, &has_rows.collect())?)
    }
}

/// A column of window starts, ends or times.
pub(crate) fn property_column(
    property: WindowProperty,
    starts: &[i64],
    ends: &[i64],
    clock: LocalClock,
    field: &Field,
) -> ArrayRef {
    let is_instant = matches!(field.data_type.kind, TypeKind::TimestampLtz(_));
    let values = match property {
        WindowProperty::Start => starts.to_vec(),
        WindowProperty::End => ends.to_vec(),
        WindowProperty::Time if is_instant => {
            ends.iter().map(|end| clock.to_instant(end - 1, false)).collect()
        }
        WindowProperty::Time => ends.iter().map(|end| end - 1).collect(),
    };
    narrow(values, None, &field.data_type.to_arrow())
}

/// The groups of one slice or window.
pub(crate) struct Pane {
    config: Arc<PaneConfig>,
    /// The id of the pane, which is in the first columns of its state rows.
    pub(super) name: PaneId,
    table: GroupTable,
    aggregates: Aggregates,
}

/// The inputs of a [`Pane`]: raw rows with the needed columns, and partially aggregated groups as state rows.
pub(super) const ROWS_INPUT: usize = 0;
pub(super) const GROUPS_INPUT: usize = 1;

impl Pane {
    /// Creates a pane, which must be initialized by [`KeyedStorage::clear`] before use.
    pub(super) fn new(config: &Arc<PaneConfig>, name: PaneId) -> Self {
        Self {
            config: config.clone(),
            name,
            table: placeholder_key_table(),
            aggregates: Aggregates::default(),
        }
    }

    /// Emits the results of the window `[start, end)`.
    pub(super) fn results(
        &self,
        (start, end): (i64, i64),
        clock: LocalClock,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        for ids in self.table.ids().chunks(OUTPUT_ROWS) {
            let starts = vec![start; ids.len()];
            let ends = vec![end; ids.len()];
            let keys = self.table.key_columns(ids)?;
            out.emit(self.config.output_rows(
                keys,
                self.aggregates.evaluate(ids)?,
                &starts,
                &ends,
                clock,
            )?)?;
        }
        Ok(())
    }

    /// The state of all groups, with the ids that their keys get in `window`.
    pub(super) fn slice_state(&self, window: &mut GroupTable) -> OperatorResult<SliceState> {
        let ids = self.table.ids();
        let mut groups = Vec::new();
        window.intern(&self.table.key_columns(&ids)?, ids.len(), &mut groups)?;
        Ok(SliceState { groups, columns: self.aggregates.state(&ids)? })
    }

    /// The state columns that precede the accumulators: the pane id and the keys.
    fn prefix_columns(&self, ids: &[u32]) -> OperatorResult<Vec<ArrayRef>> {
        let name = |number| Arc::new(Int64Array::from(vec![number; ids.len()])) as ArrayRef;
        let mut columns = self.name.map(name).to_vec();
        columns.extend(self.table.key_columns(ids)?);
        Ok(columns)
    }

    /// Merges state rows into their groups, and returns the group ids.
    fn merge(&mut self, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let (keys, state) = rows.columns().split_at(self.config.state_columns().start);
        let mut ids = Vec::new();
        self.table.intern(&keys[PANE_ID_COLUMNS..], rows.num_rows(), &mut ids)?;
        self.aggregates.merge(self.table.capacity(), &ids, state)?;
        Ok(ids)
    }
}

impl Journals for Pane {
    fn start(&mut self, id: u32, stored: &StoredEntries) {
        self.aggregates.start_journal(id, stored);
    }

    fn end(&mut self, id: u32) {
        self.aggregates.end_journal(id);
    }

    fn size(&self, _state: usize, id: u32) -> Option<JournalSize> {
        self.aggregates.journal_size(id)
    }

    fn take(&mut self, _state: usize, ids: &[u32]) -> OperatorResult<Patches> {
        self.aggregates.take_patches(ids, self.prefix_columns(ids)?)
    }
}

impl KeyedStorage for Pane {
    fn table(&self) -> &GroupTable {
        &self.table
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.table
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        let layout = &self.config.layout;
        Ok(vec![KeyedStateDescriptor {
            name: STATE,
            fingerprint: layout.fingerprint.clone(),
            keys: self.config.state_keys.clone(),
            schema: layout.schema.clone(),
            layout: None,
        }])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        (self.table, self.aggregates) = (self.config.new_table()?, self.config.new_aggregates()?);
        Ok(())
    }

    fn key_columns(&self, input: usize) -> &[usize] {
        if input == ROWS_INPUT { &self.config.keys } else { &self.config.state_keys }
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        self.table.bytes(extra_keys) + self.aggregates.memory_bytes(self.table.capacity_with(extra_keys))
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        owners.extend(0..ids.len() as u32);
        let mut columns = self.prefix_columns(ids)?;
        columns.extend(self.aggregates.state(ids)?);
        Ok(columns)
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        self.merge(&rows).map(drop)
    }

    fn forget(&mut self, ids: &[u32]) {
        for id in ids {
            self.aggregates.reset(*id);
        }
        self.table.remove_all(ids);
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.aggregates.renumber(keys)
    }
}

impl KeyedLogic for Pane {
    fn journals(&mut self, _ids: &[u32]) -> Option<&mut dyn Journals> {
        if self.aggregates.has_journals { Some(self) } else { None }
    }

    fn split(&mut self, budget: &WideKeyBudget<'_>) -> OperatorResult<bool> {
        self.aggregates.spill_wide_groups(budget)
    }

    fn wide_keys(&self) -> Vec<u32> {
        self.aggregates.wide_groups()
    }

    fn add_chunks(&mut self, _state: usize, chunks: RestoredChunks<'_>) -> OperatorResult<()> {
        let first_column = self.config.state_columns().start;
        let mut ids = Vec::new();
        self.table.intern(
            &chunks.rows.columns()[PANE_ID_COLUMNS..first_column],
            chunks.rows.num_rows(),
            &mut ids,
        )?;
        self.aggregates.grow(self.table.capacity());
        self.aggregates.add_chunks(&ids, first_column, chunks)
    }

    fn wide_sources(&self, _state: usize, ids: &[u32]) -> OperatorResult<Vec<WideSource<'_>>> {
        self.aggregates.wide_sources(&self.prefix_columns(ids)?, &self.config.layout)
    }

    fn on_batch(
        &mut self,
        input: usize,
        batch: RecordBatch,
        last_access: &mut LastAccess,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        if input == GROUPS_INPUT {
            last_access.touch(0, &self.merge(&batch)?);
            return Ok(());
        }

        let mut ids = Vec::new();
        self.table.intern(&key_columns(&batch, &self.config.keys)?, batch.num_rows(), &mut ids)?;
        last_access.touch(0, &ids);
        self.config.update(&mut self.aggregates, self.table.capacity(), &ids, &batch)
    }
}

/// Whether a batch holds the state rows that the local phase emits, instead of input rows.
pub(super) fn holds_partial_aggregates(batch: &RecordBatch) -> bool {
    batch.schema_ref().fields().first().is_some_and(|field| field.name() == KIND_COLUMN)
}
