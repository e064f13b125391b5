//! Derives the changes that InnoDB makes through cascading foreign keys, and omits from the binlog.
//!
//! Once a parent's change is read, the server no longer has the children's old rows. Each output therefore stores
//! the rows that a cascade can reach, and repeats the cascade on them.
//!
//! Invariant: all cascades of a change are emitted before the next change, are part of a
//! [resync](super::cascade_resync), or are reported as a divergence.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fmt::Display;
use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::zone::Zone;

use super::cascade_events::EventQueue;
use super::cascade_graph::{Action, CascadeGraph, NodeId, ScanProgress};
use super::cascade_index::{RowFormat, RowIndex};
use super::cascade_scan::ScanWindow;
use super::emitter::BinlogCaptureSpec;
use super::foreign_keys::Rule;
use super::progress::{SnapshotProgress, Table, Tables};
use super::projection::TableProjection;
use super::server::Server;
use crate::db::cdc::{ChangeBatchBuilder, StoreWriter, TableStore};
use crate::db::values::{Row, TextRows};

/// The parts of an output that its cascades use.
pub(super) struct CascadeOutput<'a> {
    pub(super) spec: &'a BinlogCaptureSpec,
    pub(super) tables: &'a Tables,
    pub(super) zone: Zone,
    pub(super) rows: &'a mut ChangeBatchBuilder,
    pub(super) scratch: &'a mut Vec<u8>,
    pub(super) server: &'a mut Server,
}

/// A change of one row, in the columns of its node.
#[derive(Clone, Copy)]
pub(super) struct RowChange<'a> {
    pub(super) node: NodeId,
    pub(super) old: Option<Row<'a>>,
    pub(super) new: Option<Row<'a>>,
    pub(super) time: i64,
}

/// Converts a leaf's rows to those of the output.
struct LeafProjection {
    projection: TableProjection,
    /// The position of each projected column in a stored row.
    positions: Vec<usize>,
    buffer: TextRows,
}

pub(super) struct Cascades {
    pub(super) graph: Arc<CascadeGraph>,
    pub(super) index: RowIndex,
    pub(super) events: EventQueue,
    pub(super) window: Option<ScanWindow>,
    /// Whether the graph may lack nodes.
    pub(super) needs_discovery: bool,
    /// Whether any table may have had an update or delete while definitions were assumed.
    pub(super) has_unchecked_changes: bool,
    /// Whether a missed cascade would fail the job, and the output may skip intermediate changes instead.
    pub(super) prefers_resyncs: bool,
    formats: HashMap<NodeId, Arc<RowFormat>>,
    projections: HashMap<NodeId, LeafProjection>,
    reported_nodes: HashSet<NodeId>,
}

impl Cascades {
    pub(super) fn new(graph: Arc<CascadeGraph>, store: TableStore, prefers_resyncs: bool) -> Self {
        Self {
            graph,
            index: RowIndex::new(StoreWriter::new(store)),
            events: EventQueue::default(),
            window: None,
            needs_discovery: true,
            has_unchecked_changes: true,
            prefers_resyncs,
            formats: HashMap::new(),
            projections: HashMap::new(),
            reported_nodes: HashSet::new(),
        }
    }

    /// Returns the graph for a change of its definitions, and drops everything that was derived from them.
    pub(super) fn redefine(&mut self) -> &mut CascadeGraph {
        self.events = EventQueue::default();
        self.window = None;
        self.formats.clear();
        self.projections.clear();
        Arc::make_mut(&mut self.graph)
    }

    pub(super) fn format(&mut self, node: NodeId, server: &mut Server) -> OperatorResult<Arc<RowFormat>> {
        if let Some(format) = self.formats.get(&node) {
            return Ok(Arc::clone(format));
        }
        let format = Arc::new(RowFormat::new(self.graph.node(node), server)?);
        self.formats.insert(node, Arc::clone(&format));
        Ok(format)
    }

    pub(super) fn report_missed(
        &mut self,
        node: NodeId,
        reason: impl Display,
        output: &CascadeOutput<'_>,
    ) -> OperatorResult<()> {
        if !self.reported_nodes.insert(node) {
            return Ok(());
        }
        output.spec.divergence.report(format_args!(
            "a cascade through table {} is not in the binlog, and cannot be derived, because {reason}",
            self.graph.node(node).table
        ))
    }

    /// Applies a change to the index, if the node has one yet.
    pub(super) fn store(&mut self, change: RowChange<'_>, server: &mut Server) -> OperatorResult<()> {
        let node = self.graph.node(change.node);
        if !node.is_indexed() {
            return Ok(());
        }
        if node.scan == ScanProgress::Waiting {
            self.window.take_if(|window| window.node == change.node);
            return Ok(());
        }

        let has_all_rows = node.scan == ScanProgress::Complete;
        let format = self.format(change.node, server)?;
        if let Some(old) = change.old {
            self.note_removal(&format, old);
        }
        self.index.replace(&format, change.old, change.new, has_all_rows, server)
    }

    /// Starts the cascades of a link's change.
    pub(super) fn propagate(
        &mut self,
        change: RowChange<'_>,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<()> {
        let link = self.graph.node(change.node);
        let Some(old) = change.old else { return Ok(()) };
        let is_unchanged =
            |new: Row<'_>| (0..link.referenced.len()).all(|column| old.value(column) == new.value(column));
        if link.is_leaf() || change.new.is_some_and(is_unchanged) {
            return Ok(());
        }

        let is_uncertain = link.is_late && self.graph.assumed.contains(&link.table);
        for (node, foreign_key, rule) in self.rules(change.node, change.new.is_some()) {
            let child = self.graph.node(node);
            let is_waiting = child.scan == ScanProgress::Waiting;
            let is_unindexed = child.is_late && child.scan != ScanProgress::Complete;
            if (is_uncertain || is_unindexed) && !self.graph.is_resynced(node) {
                self.report_missed(
                    node,
                    "it happened before the job had indexed the table's new definition",
                    output,
                )?;
            }
            if is_waiting {
                self.window.take_if(|window| window.node == node);
                continue;
            }

            let format = self.format(node, output.server)?;
            let Some(reference) = self.index.reference(&format, foreign_key, old.values(0), output.server)?
            else {
                continue;
            };
            let assignments = assignments(rule, &format.foreign_keys[foreign_key].1, old, change.new);
            let action =
                Action { node, foreign_key, reference, assignments, cursor: Vec::new(), time: change.time };
            self.note_action(&format, &action);
            Arc::make_mut(&mut self.graph).actions.push(action);
        }
        Ok(())
    }

    /// The node, foreign key and rule of each cascade that a link's update or delete can start.
    pub(super) fn rules(&self, link: NodeId, is_update: bool) -> Vec<(NodeId, usize, Rule)> {
        let link = self.graph.node(link);
        let mut rules = Vec::new();
        for child in &self.graph.nodes {
            for (index, key) in
                child.foreign_keys.iter().enumerate().filter(|(_, key)| link.is_parent_of(key))
            {
                let rule = if is_update { key.on_update } else { key.on_delete };
                rules.extend(rule.map(|rule| (child.id, index, rule)));
            }
        }
        rules
    }

    /// Applies the latest action to one page of rows.
    pub(super) fn continue_action(&mut self, output: &mut CascadeOutput<'_>) -> OperatorResult<()> {
        let Some(mut action) = Arc::make_mut(&mut self.graph).actions.pop() else { return Ok(()) };
        let format = self.format(action.node, output.server)?;
        let children = self.index.next_children(&format, &mut action, output.server)?;
        if !action.cursor.is_empty() {
            Arc::make_mut(&mut self.graph).actions.push(action.clone());
        }

        let is_update = !action.assignments.is_empty();
        let mut dependents = format.foreign_keys[action.foreign_key].0.dependents.iter();
        if is_update
            && !children.is_empty()
            && let Some(column) = dependents.find(|name| self.graph.node(action.node).columns.contains(name))
        {
            self.report_missed(
                action.node,
                format_args!("it changes the generated column `{column}`"),
                output,
            )?;
        }

        let mut updated = TextRows::default();
        for child in &children {
            let old = child.values.row();
            updated.clear();
            for (column, value) in old.values(0).enumerate() {
                let assigned = action.assignments.iter().find(|(assigned, _)| *assigned == column);
                updated.push(assigned.map_or(value, |(_, value)| value.as_deref()));
            }

            let new = is_update.then(|| updated.row());
            let change = RowChange { node: action.node, old: Some(old), new, time: action.time };
            for _ in 0..child.count {
                self.store(change, output.server)?;
                self.emit(change, output)?;
            }
            self.propagate(change, output)?;
        }
        Ok(())
    }

    /// Emits the change of a leaf. Ignores that of a link.
    pub(super) fn emit(
        &mut self,
        change: RowChange<'_>,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<()> {
        let node = self.graph.node(change.node);
        if !node.is_leaf() || self.graph.withholds(&node.table) {
            return Ok(());
        }

        let leaf = self.leaf_projection(change.node, output)?;
        let key = &leaf.positions[leaf.projection.key_start..];
        let kinds = match change.old.zip(change.new) {
            Some((old, new)) if key.iter().all(|column| old.value(*column) == new.value(*column)) => {
                [UPDATE_BEFORE, UPDATE_AFTER]
            }
            _ => [DELETE, INSERT],
        };
        for (row, kind) in [change.old, change.new].into_iter().zip(kinds) {
            let Some(row) = row else { continue };
            leaf.emit(row, kind, change.time, output)?;
        }
        Ok(())
    }

    /// Emits a row of a leaf, even if its table's changes are withheld.
    pub(super) fn emit_row(
        &mut self,
        leaf: NodeId,
        row: Row<'_>,
        kind: i8,
        time: i64,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<()> {
        self.leaf_projection(leaf, output)?.emit(row, kind, time, output)
    }

    fn leaf_projection(
        &mut self,
        leaf: NodeId,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<&mut LeafProjection> {
        Ok(match self.projections.entry(leaf) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(LeafProjection::new(&self.graph, leaf, output)?),
        })
    }
}

impl LeafProjection {
    fn new(graph: &CascadeGraph, leaf: NodeId, output: &mut CascadeOutput<'_>) -> OperatorResult<Self> {
        let CascadeOutput { spec, tables, zone, .. } = *output;
        let node = graph.node(leaf);
        let mut optional_columns = tables.awaited_columns.clone();
        // An old leaf lacks the columns that were added after it was replaced.
        if graph.resyncs.iter().any(|resync| resync.old.id == leaf) {
            optional_columns.extend(node.columns.iter().map(|name| (node.table.clone(), name.clone())));
        }

        let table = Table {
            name: node.table.clone(),
            layout: Arc::clone(&node.layout),
            assumed: None,
            read: SnapshotProgress::All,
        };
        let columns = &spec.projection.columns;
        Ok(Self {
            projection: TableProjection::new(
                &table,
                columns,
                &spec.key,
                &optional_columns,
                zone,
                output.server,
            )?,
            positions: spec.column_names().iter().map(|name| node.column_position(name)).collect(),
            buffer: TextRows::default(),
        })
    }

    fn emit(
        &mut self,
        row: Row<'_>,
        kind: i8,
        time: i64,
        output: &mut CascadeOutput<'_>,
    ) -> OperatorResult<()> {
        self.buffer.clear();
        self.positions.iter().for_each(|column| self.buffer.push(row.value(*column)));
        self.projection.emit(self.buffer.row(), kind, time, output.rows, output.scratch)
    }
}

/// The new values of a child's `columns` after its parent has changed from `old` to `new`.
fn assignments(
    rule: Rule,
    columns: &[usize],
    old: Row<'_>,
    new: Option<Row<'_>>,
) -> Vec<(usize, Option<Vec<u8>>)> {
    match (rule, new) {
        (Rule::SetNull, _) => columns.iter().map(|column| (*column, None)).collect(),
        (Rule::Cascade, None) => Vec::new(),
        (Rule::Cascade, Some(new)) => {
            let changed = (0..columns.len()).filter(|index| old.value(*index) != new.value(*index));
            changed.map(|index| (columns[index], new.value(index).map(<[u8]>::to_vec))).collect()
        }
    }
}
