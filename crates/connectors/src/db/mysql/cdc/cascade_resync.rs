//! Brings an output up to date after a table was indexed again, whatever cascades it has missed meanwhile.
//!
//! When DDL replaces a complete leaf, its rows are retained, and the table's changes are withheld. Once the
//! new leaf is complete, the old rows are replaced by the new ones. Unchanged rows are emitted too, because a
//! failed attempt may have overwritten them in a sink that cannot roll back.
//!
//! Invariants: the old leaf has exactly the emitted rows. No event is read during a replacement.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};

use super::cascade_graph::{NodeId, ResyncStep, RowCursor, ScanProgress};
use super::cascade_index::StoredRow;
use super::cascades::{CascadeOutput, Cascades};

impl Cascades {
    /// Starts to replace the rows of the tables that are indexed again. Returns whether there are any.
    pub(super) fn start_replacements(&mut self) -> bool {
        for index in 0..self.graph.resyncs.len() {
            let resync = &self.graph.resyncs[index];
            let leaf = self.graph.leaf_of(&resync.table);
            if leaf.is_some_and(|leaf| leaf.scan == ScanProgress::Complete) {
                debug_assert_eq!(resync.step, ResyncStep::Indexing);
                Arc::make_mut(&mut self.graph).resyncs[index].step = ResyncStep::Deleting;
            }
        }
        self.graph.running_replacement().is_some()
    }

    /// Replaces one page of rows of the resync with this index.
    pub(super) fn continue_replacement(
        &mut self,
        index: usize,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<()> {
        let resync = &self.graph.resyncs[index];
        let old = resync.old.id;
        let new = self.graph.leaf_of(&resync.table).expect("no DDL is read during a replacement").id;
        let time = resync.time;
        let is_deleting = resync.step == ResyncStep::Deleting;
        let cursor = resync.cursor.clone();

        let (scanned, other) = if is_deleting { (old, new) } else { (new, old) };
        let format = self.format(scanned, output.server)?;
        let (rows, next_cursor) = self.index.next_rows(&format, cursor)?;
        let counterparts = self.counterparts(&rows, scanned, other, output)?;

        let unpaired_kind = if is_deleting { DELETE } else { INSERT };
        for (row, counterpart) in rows.iter().zip(&counterparts) {
            let paired_count = counterpart.as_ref().map_or(0, |other| other.count.min(row.count));
            for _ in paired_count..row.count {
                self.emit_row(scanned, row.values.row(), unpaired_kind, time, output)?;
            }
            if !is_deleting && let Some(old_row) = counterpart {
                for _ in 0..paired_count {
                    self.emit_row(old, old_row.values.row(), UPDATE_BEFORE, time, output)?;
                    self.emit_row(new, row.values.row(), UPDATE_AFTER, time, output)?;
                }
            }
        }

        self.advance_replacement(index, next_cursor);
        Ok(())
    }

    /// For each row of `node`, the row of `other` with the same identity and the same declared key.
    fn counterparts(
        &mut self,
        rows: &[StoredRow],
        node: NodeId,
        other: NodeId,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<Vec<Option<StoredRow>>> {
        let format = self.format(node, output.server)?;
        let other_format = self.format(other, output.server)?;
        let node = self.graph.node(node);
        let other = self.graph.node(other);
        if !node.has_identities_of(other) {
            return Ok(rows.iter().map(|_| None).collect());
        }

        let mut counterparts = self.index.rows_with_identities(rows, &format, &other_format)?;
        for name in &output.spec.key {
            let column = node.column_position(name);
            let other_column = other.column_position(name);
            for (row, counterpart) in rows.iter().zip(&mut counterparts) {
                let value = row.values.row().value(column);
                counterpart.take_if(|found| found.values.row().value(other_column) != value);
            }
        }
        Ok(counterparts)
    }

    fn advance_replacement(&mut self, index: usize, next_cursor: Option<RowCursor>) {
        let resync = &mut Arc::make_mut(&mut self.graph).resyncs[index];
        if let Some(cursor) = next_cursor {
            resync.cursor = cursor;
        } else if resync.step == ResyncStep::Deleting {
            resync.step = ResyncStep::Upserting;
            resync.cursor = RowCursor::default();
        } else {
            let finished = self.redefine().resyncs.remove(index);
            self.index.drop_node(finished.old.id);
        }
    }
}
