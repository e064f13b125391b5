//! Fills a node's index from [chunks](super::chunks) of its table. For a leaf, that is normally its snapshot.
//!
//! Every change from the binlog enters the index at once, so a chunk only adds the rows that the index lacks, and
//! can be read repeatedly. It is read again if a cascade during its query may have changed one of those rows.
//!
//! Invariant: the index has a subset of the table's rows at the binlog position. Only a link in a cycle can retain
//! a deleted row, to which no row refers.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;

use super::cascade_graph::{Action, Node, NodeId, ScanPass, ScanProgress};
use super::cascade_index::RowFormat;
use super::cascades::{CascadeOutput, Cascades, RowChange};
use super::chunk_reader::{Chunk, Key, TableScan};
use super::emitter::ChangeEmitter;
use super::progress::SnapshotProgress;
use super::server::Server;
use crate::db::values::Row;

/// A chunk is read again if its window has more changes.
const MAX_WINDOW_CHANGES: usize = 1 << 19;
/// With more conditions, a pass reads the whole table.
const MAX_CONDITIONS: usize = 1024;

/// What an output reads next.
#[derive(Clone, Copy)]
pub(super) enum ScanTarget {
    /// A table, by its index among the captured ones.
    Table(usize),
    Node(NodeId),
}

/// The changes of a node while a chunk is queried. It is dropped if the result must be discarded.
pub(super) struct ScanWindow {
    pub(super) node: NodeId,
    /// The identities of the updated and deleted rows.
    removed_rows: HashSet<Vec<u8>>,
    /// The parents whose changes have cascaded.
    references: HashSet<Vec<u8>>,
}

impl Cascades {
    fn window_of(&mut self, node: NodeId) -> Option<&mut ScanWindow> {
        self.window
            .take_if(|window| window.removed_rows.len() + window.references.len() > MAX_WINDOW_CHANGES);
        self.window.as_mut().filter(|window| window.node == node)
    }

    pub(super) fn note_removal(&mut self, format: &RowFormat, row: Row<'_>) {
        if let Some(window) = self.window_of(format.node) {
            window.removed_rows.insert(format.row_key(row).suffix);
        }
    }

    pub(super) fn note_action(&mut self, format: &RowFormat, action: &Action) {
        if let Some(window) = self.window_of(format.node) {
            window.references.insert(action.reference.clone());
        }
        let ScanProgress::Reading(pass) = &mut Arc::make_mut(&mut self.graph).node_mut(format.node).scan
        else {
            return;
        };

        let mut comparisons = Vec::new();
        for (column, value) in &action.assignments {
            if let Some(part) = format.key.iter().position(|key| key == column) {
                comparisons.push(format.projection.key_equals(part, value.as_deref().unwrap_or_default()));
            }
        }
        if !comparisons.is_empty() {
            pass.next_conditions.insert(comparisons.join(" AND "));
        }
        if pass.next_conditions.len() > MAX_CONDITIONS {
            pass.next_conditions = BTreeSet::from(["TRUE".to_owned()]);
        }
    }

    /// Emits a change from the binlog, whose old row the snapshot may not have reached.
    pub(super) fn emit_during_snapshot(
        &mut self,
        change: RowChange<'_>,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<()> {
        let format = self.format(change.node, output.server)?;
        if let Some(old) = change.old
            && self.index.count(&format, old)? == 0
        {
            self.emit(RowChange { old: None, new: Some(old), ..change }, output)?;
        }
        self.emit(change, output)
    }

    /// Adds a row from a query.
    pub(super) fn add_scanned_row(
        &mut self,
        node: NodeId,
        row: Row<'_>,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<()> {
        let change = RowChange { node, old: None, new: Some(row), time: 0 };
        if self.graph.node(node).is_taking_snapshot() {
            self.emit(change, output)?;
        }
        self.store(change, output.server)
    }

    /// Adds a chunk's missing rows. Returns false if it must be read again.
    pub(super) fn add_chunk(
        &mut self,
        window: &ScanWindow,
        chunk: &Chunk,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<bool> {
        let format = self.format(window.node, output.server)?;
        let rows = || chunk.text.rows(format.projection.source_columns.len());
        let keys = Vec::from_iter(rows().map(|row| format.row_key(row)));
        let stored = self.index.store.get(&keys)?;

        let mut is_complete = true;
        for ((row, key), stored) in rows().zip(keys).zip(stored) {
            if stored.is_some() || window.removed_rows.contains(&key.suffix) {
                continue;
            }
            if self.may_be_outdated(window, &format, row, output.server)? {
                is_complete = false;
            } else {
                self.add_scanned_row(window.node, row, output)?;
            }
        }
        Ok(is_complete)
    }

    fn may_be_outdated(
        &mut self,
        window: &ScanWindow,
        format: &RowFormat,
        row: Row<'_>,
        server: &mut Server,
    ) -> OperatorResult<bool> {
        if window.references.is_empty() {
            return Ok(false);
        }
        for foreign_key in 0..format.foreign_keys.len() {
            let reference = self.index.reference_of(format, foreign_key, row, server)?;
            if reference.is_some_and(|reference| window.references.contains(&reference)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl ChangeEmitter {
    /// Links come first, so that each emitted row gets its cascades. Nothing is read while definitions are assumed.
    pub(super) fn next_scan(&self) -> Option<ScanTarget> {
        let table = self.tables.next_unread();
        let Some(Cascades { graph, .. }) = &self.cascades else { return table.map(ScanTarget::Table) };
        if !graph.assumed.is_empty() {
            return None;
        }

        let unread =
            || graph.nodes.iter().filter(|node| node.is_indexed() && node.scan != ScanProgress::Complete);
        let is_next_leaf = |node: &&Node| {
            table.is_none_or(|table| !node.is_late && node.table == self.tables.read[table].name)
        };
        match unread().find(|node| !node.is_leaf()).or_else(|| unread().find(is_next_leaf)) {
            Some(node) => Some(ScanTarget::Node(node.id)),
            None => table.map(ScanTarget::Table),
        }
    }

    fn active_cascades(&mut self) -> &mut Cascades {
        self.cascades.as_mut().expect("only an output with cascades has nodes")
    }

    /// Opens a window, and prepares the query of a node's next rows.
    pub(super) fn plan_node_scan(
        &mut self,
        id: NodeId,
        chunk_rows: usize,
        server: &mut Server,
    ) -> OperatorResult<TableScan> {
        let output = Arc::new(self.spec.projection.without_columns());
        let cascades = self.active_cascades();
        cascades.window =
            Some(ScanWindow { node: id, removed_rows: HashSet::new(), references: HashSet::new() });

        let node = cascades.graph.node(id);
        let projection = node.projection(Arc::clone(&node.layout), server)?;
        let mut scan = TableScan {
            projection,
            output,
            after: Vec::new(),
            chunk_rows,
            is_single_query: node.key.is_empty(),
        };
        if let ScanProgress::Reading(pass) = &node.scan {
            scan.after.clone_from(&pass.last_key);
            scan.projection.conditions = pass.conditions.iter().cloned().collect();
        } else if !node.key.is_empty() {
            self.set_node_progress(id, ScanProgress::Reading(ScanPass::default()));
        }
        Ok(scan)
    }

    /// Records that a pass has read all rows up to `end`, or up to the end of the table.
    pub(super) fn advance_node_scan(&mut self, id: NodeId, end: Option<Key>) {
        let ScanProgress::Reading(pass) = self.active_cascades().graph.node(id).scan.clone() else { return };
        // A single query of the whole table sees each row, wherever it has moved.
        let is_single_query = pass.last_key.is_empty() && pass.conditions.is_empty();
        let progress = match end {
            Some(last_key) => ScanProgress::Reading(ScanPass { last_key, ..pass }),
            None if is_single_query || pass.next_conditions.is_empty() => ScanProgress::Complete,
            None => {
                ScanProgress::Reading(ScanPass { conditions: pass.next_conditions, ..ScanPass::default() })
            }
        };
        self.set_node_progress(id, progress);
    }

    pub(super) fn set_node_progress(&mut self, id: NodeId, progress: ScanProgress) {
        let Some(cascades) = &mut self.cascades else { return };
        let node = Arc::make_mut(&mut cascades.graph).node_mut(id);
        if std::mem::replace(&mut node.scan, progress) == ScanProgress::Waiting {
            cascades.index.create_node(id);
        }

        if node.is_leaf()
            && !node.is_late
            && let Some(table) = self.tables.position(&node.table)
        {
            let read = match node.scan {
                ScanProgress::Complete => SnapshotProgress::All,
                _ if node.key.is_empty() => SnapshotProgress::Some,
                _ => SnapshotProgress::UpTo { key: node.key.clone(), last: Vec::new() },
            };
            self.set_snapshot_progress(table, read);
        }
    }
}
