//! Buffers the changelog of a Top-N as references to stored rows, and emits it in batches.
//!
//! Invariant: a row is freed only after the changes that refer to it were emitted.

use std::sync::Arc;

use arrow::array::{Int8Array, Int64Array, RecordBatch};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::gather::take_rows;
use streamkeeper_types::row_kind::{INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::RankSpec;
use crate::packed_rows::PackedRows;

pub(super) const OUTPUT_ROWS: usize = 8192;

/// Buffered output changes, which refer to rows by slot.
pub(super) struct RankOutput<'a> {
    spec: &'a RankSpec,
    schema: &'a SchemaRef,
    out: &'a mut dyn Output<RecordBatch>,
    kinds: Vec<i8>,
    slots: Vec<u32>,
    ranks: Vec<i64>,
    /// The slots to free once these changes are emitted.
    pub(super) slots_to_free: Vec<u32>,
    /// Whether changes are discarded.
    pub(super) is_muted: bool,
}

impl<'a> RankOutput<'a> {
    pub(super) fn new(
        spec: &'a RankSpec,
        schema: &'a SchemaRef,
        out: &'a mut dyn Output<RecordBatch>,
    ) -> Self {
        Self {
            spec,
            schema,
            out,
            kinds: Vec::new(),
            slots: Vec::new(),
            ranks: Vec::new(),
            slots_to_free: Vec::new(),
            is_muted: false,
        }
    }

    /// Adds a change, unless the consumer does not need its rank or its kind.
    #[inline]
    pub(super) fn push(&mut self, kind: i8, slot: u32, rank: usize) {
        if self.is_muted
            || (rank as u64) < self.spec.rank_start
            || (kind == UPDATE_BEFORE && !self.spec.emit_update_before)
        {
            return;
        }
        self.kinds.push(kind);
        self.slots.push(slot);
        if self.spec.output_rank {
            self.ranks.push(rank as i64);
        }
    }

    #[inline]
    pub(super) fn update(&mut self, before: u32, after: u32, rank: usize) {
        self.push(UPDATE_BEFORE, before, rank);
        self.push(UPDATE_AFTER, after, rank);
    }

    #[inline]
    pub(super) fn flush_if_full(&mut self, rows: &mut PackedRows) -> OperatorResult<()> {
        if self.slots.len() < OUTPUT_ROWS {
            return Ok(());
        }
        self.flush(rows)
    }

    fn check_kinds(&self, kinds: &[i8]) -> OperatorResult<()> {
        if !self.spec.output_changelog && kinds.iter().any(|kind| *kind != INSERT) {
            return Err(OperatorError::fatal(
                "a Top-N planned as insert-only has to retract a row; this is a planner bug",
            ));
        }
        Ok(())
    }

    /// Emits the given `rows` of `input` with these row kinds. The output must have no rank column.
    pub(super) fn emit_input_rows(
        &mut self,
        input: &RecordBatch,
        rows: &[u32],
        kinds: Vec<i8>,
    ) -> OperatorResult<()> {
        if self.is_muted || rows.is_empty() {
            return Ok(());
        }
        self.check_kinds(&kinds)?;

        let mut columns = take_rows(input.columns(), rows)?;
        if self.spec.output_changelog {
            columns.push(Arc::new(Int8Array::from(kinds)));
        }
        self.out.emit(RecordBatch::try_new(Arc::clone(self.schema), columns)?)
    }

    /// Emits the buffered changes, and frees the rows in `slots_to_free`.
    pub(super) fn flush(&mut self, rows: &mut PackedRows) -> OperatorResult<()> {
        self.check_kinds(&self.kinds)?;

        for start in (0..self.slots.len()).step_by(OUTPUT_ROWS) {
            let changes = start..self.slots.len().min(start + OUTPUT_ROWS);
            let mut columns = rows.gather_with_staged(&self.slots[changes.clone()])?;
            if self.spec.output_rank {
                columns.push(Arc::new(Int64Array::from(self.ranks[changes.clone()].to_vec())));
            }
            if self.spec.output_changelog {
                columns.push(Arc::new(Int8Array::from(self.kinds[changes].to_vec())));
            }
            self.out.emit(RecordBatch::try_new(Arc::clone(self.schema), columns)?)?;
        }

        rows.remove_all(&self.slots_to_free);
        self.slots_to_free.clear();
        self.kinds.clear();
        self.slots.clear();
        self.ranks.clear();
        Ok(())
    }
}
