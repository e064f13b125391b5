//! The checkpointed description of the tables through which cascades reach one output.
//!
//! A *leaf* is a captured table with cascading keys. A *link* is a list of referenced columns of any table, captured
//! or not. Nodes with foreign keys have their rows in the [index](super::cascade_index). A table that refers to
//! itself is both: its link is complete before its leaf emits a row, so no cascade passes through an unread row.
//!
//! Invariant: unless a table is assumed, its nodes describe it at the output's binlog position.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::OperatorResult;

use super::foreign_keys::{ForeignKey, Rule};
use super::layout::TableLayout;
use super::progress::{KeyColumn, Name, SnapshotProgress, Tables};
use super::server::{Server, TableDefinition};
use crate::db::cdc::{DivergenceMode, shared};

pub(super) type NodeId = u16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CascadeGraph {
    /// Parents precede their children, except in a cycle.
    pub(super) nodes: Vec<Node>,
    /// The captured tables whose foreign keys are known.
    pub(super) inspected: BTreeSet<Name>,
    /// The tables whose definition was queried at a binlog position that the reader may not have reached.
    pub(super) assumed: BTreeSet<Name>,
    last_id: NodeId,
    /// The stack of the unfinished cascades of the last counted change.
    pub(super) actions: Vec<Action>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) resyncs: Vec<Resync>,
}

/// A captured table whose changes are [withheld](super::cascade_resync) while it is indexed again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Resync {
    /// The table's current name.
    pub(super) table: Name,
    /// The table's former leaf, which no longer changes.
    pub(super) old: Node,
    pub(super) step: ResyncStep,
    pub(super) cursor: RowCursor,
    /// The time of the latest event that may have changed the table.
    pub(super) time: i64,
}

/// Deletes come first, because a new row can have the declared key of an old one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ResyncStep {
    Indexing,
    Deleting,
    Upserting,
}

/// The index key at which a pass over a node's stored rows continues. The default precedes all rows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RowCursor {
    pub(super) position: u64,
    pub(super) suffix: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) table: Name,
    /// Empty if the table does not exist.
    #[serde(with = "shared")]
    pub(super) layout: Arc<TableLayout>,
    /// The referenced columns of a link. Empty for a leaf.
    pub(super) referenced: Vec<String>,
    /// The columns of a stored row, in lower case, starting with `referenced`. Columns are only appended, and one
    /// that is no longer needed has an empty name.
    pub(super) columns: Vec<String>,
    /// The key that identifies a row. Without one, equal rows are counted.
    pub(super) key: Vec<KeyColumn>,
    pub(super) has_primary_key: bool,
    pub(super) foreign_keys: Vec<ForeignKey>,
    pub(super) scan: ScanProgress,
    /// Whether rows that depend on the node were emitted before it existed. They miss cascades until it is complete.
    pub(super) is_late: bool,
}

/// How much of a node's table is in the index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ScanProgress {
    Waiting,
    Reading(ScanPass),
    Complete,
}

/// One pass over a table in key order. A cascade can move an unread row to a key that was already passed, so
/// further passes read the rows with such keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ScanPass {
    pub(super) last_key: Vec<Vec<u8>>,
    /// SQL conditions, of which a row must meet one. Empty in the first pass.
    pub(super) conditions: BTreeSet<String>,
    pub(super) next_conditions: BTreeSet<String>,
}

/// The effect of one parent row's change on the rows that refer to it by one foreign key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Action {
    pub(super) node: NodeId,
    /// The index of the foreign key in the node.
    pub(super) foreign_key: usize,
    /// The parent's old key, [folded](super::cascade_index::RowIndex::reference).
    pub(super) reference: Vec<u8>,
    /// The new values, by index in the node's columns. Empty if the rows are deleted.
    pub(super) assignments: Vec<(usize, Option<Vec<u8>>)>,
    /// Where the search for rows continues.
    pub(super) cursor: Vec<u8>,
    pub(super) time: i64,
}

impl Node {
    pub(super) fn is_leaf(&self) -> bool {
        self.referenced.is_empty()
    }

    pub(super) fn is_indexed(&self) -> bool {
        self.is_leaf() || !self.foreign_keys.is_empty()
    }

    pub(super) fn is_parent_of(&self, key: &ForeignKey) -> bool {
        self.table == key.parent && self.referenced == key.referenced
    }

    /// Whether the node's scan is its table's snapshot. A row has then been emitted exactly if it is in the index.
    pub(super) fn is_taking_snapshot(&self) -> bool {
        self.is_leaf() && !self.is_late && matches!(self.scan, ScanProgress::Reading(_))
    }

    /// Whether a row has the same identity in both nodes.
    pub(super) fn has_identities_of(&self, other: &Self) -> bool {
        let names = |node: &Self| Vec::from_iter(node.key.iter().map(|column| column.name.to_lowercase()));
        self.table == other.table
            && names(self) == names(other)
            && (!self.key.is_empty() || self.columns == other.columns)
    }

    /// The columns by which rows are found.
    pub(super) fn key_columns(&self) -> Vec<String> {
        let keys = self.key.iter().chain(self.foreign_keys.iter().flat_map(|key| &key.columns));
        self.referenced.iter().cloned().chain(keys.map(|column| column.name.to_lowercase())).collect()
    }

    /// Stores the key columns from now on, and in a leaf those that the output reads.
    pub(super) fn select_columns(&mut self, output_columns: &[String]) {
        let mut needed = self.key_columns();
        if self.is_leaf() {
            needed.extend_from_slice(output_columns);
        }

        if !self.key.is_empty() {
            self.columns.iter_mut().filter(|name| !needed.contains(name)).for_each(String::clear);
        }
        for name in needed {
            if !self.columns.contains(&name) {
                self.columns.push(name);
            }
        }
    }
}

impl CascadeGraph {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// The current nodes, and the old leaves of resyncs.
    pub(super) fn stored_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().chain(self.resyncs.iter().map(|resync| &resync.old))
    }

    pub(super) fn node(&self, id: NodeId) -> &Node {
        self.stored_nodes().find(|node| node.id == id).expect("no id outlives its node")
    }

    pub(super) fn node_mut(&mut self, id: NodeId) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.id == id).expect("no id outlives its node")
    }

    pub(super) fn leaf_of(&self, table: &Name) -> Option<&Node> {
        self.nodes.iter().find(|node| node.is_leaf() && node.table == *table)
    }

    /// A node, and all nodes that its cascades can reach.
    pub(super) fn reachable_from(&self, id: NodeId) -> Vec<&Node> {
        let mut reached = vec![self.node(id)];
        let mut next = 0;
        while let Some(&parent) = reached.get(next) {
            for child in &self.nodes {
                let is_child = child.foreign_keys.iter().any(|key| parent.is_parent_of(key));
                if is_child && reached.iter().all(|known| known.id != child.id) {
                    reached.push(child);
                }
            }
            next += 1;
        }
        reached
    }

    /// Whether a resync withholds the table's changes.
    pub(super) fn withholds(&self, table: &Name) -> bool {
        self.resyncs.iter().any(|resync| resync.table == *table)
    }

    /// Whether resyncs replace all emitted rows that a cascade through this node can change.
    pub(super) fn is_resynced(&self, id: NodeId) -> bool {
        !self.resyncs.is_empty()
            && self.reachable_from(id).iter().all(|node| !node.is_leaf() || self.withholds(&node.table))
    }

    /// The index of the resync that emits rows next.
    pub(super) fn running_replacement(&self) -> Option<usize> {
        self.resyncs.iter().position(|resync| resync.step != ResyncStep::Indexing)
    }

    /// Withholds the changes of a table whose emitted rows are those of `old`.
    pub(super) fn begin_resync(&mut self, mut old: Node) {
        debug_assert!(old.is_leaf() && !self.withholds(&old.table));
        old.foreign_keys.clear();
        self.resyncs.push(Resync {
            table: old.table.clone(),
            old,
            step: ResyncStep::Indexing,
            cursor: RowCursor::default(),
            time: 0,
        });
    }

    /// Adds the missing nodes, from the server's current definitions.
    pub(super) fn discover(
        &mut self,
        tables: &Tables,
        divergence: DivergenceMode,
        server: &mut Server,
    ) -> OperatorResult<()> {
        for table in &tables.read {
            if self.inspected.insert(table.name.clone()) {
                self.assumed.insert(table.name.clone());
                let mut definition = server.current_definition(&table.name)?;
                let is_withheld = self.withholds(&table.name);
                if is_withheld && definition.key.is_empty() && !definition.layout.columns.is_empty() {
                    definition.key = server.query_ordered_key(&table.name)?;
                }
                if is_withheld || !definition.foreign_keys.is_empty() {
                    let is_late = table.read != SnapshotProgress::Nothing;
                    let leaf = self.new_node(table.name.clone(), Vec::new(), definition, is_late);
                    self.nodes.push(leaf);
                }
            }
        }

        while let Some(key) = self.key_without_parent().cloned() {
            if let Some(obstacle) = find_obstacle(&key.parent, server)? {
                divergence.report(format_args!(
                    "cascades from table {} by foreign key {} cannot be captured ({obstacle})",
                    key.parent, key.name
                ))?;
                self.nodes
                    .iter_mut()
                    .for_each(|node| node.foreign_keys.retain(|other| other.parent != key.parent));
                continue;
            }

            let mut definition = server.current_definition(&key.parent)?;
            definition.foreign_keys.retain(|inner| {
                inner.on_delete == Some(Rule::Cascade)
                    || inner.columns.iter().any(|column| key.referenced.contains(&column.name))
            });
            self.assumed.insert(key.parent.clone());
            let link = self.new_node(key.parent, key.referenced, definition, tables.has_emitted());
            self.nodes.push(link);
        }
        Ok(())
    }

    fn key_without_parent(&self) -> Option<&ForeignKey> {
        let mut keys = self.nodes.iter().flat_map(|node| &node.foreign_keys);
        keys.find(|key| !self.nodes.iter().any(|node| node.is_parent_of(key)))
    }

    pub(super) fn new_node(
        &mut self,
        table: Name,
        referenced: Vec<String>,
        definition: TableDefinition,
        is_late: bool,
    ) -> Node {
        self.last_id = self.last_id.wrapping_add(1);
        while self.stored_nodes().any(|node| node.id == self.last_id) {
            self.last_id = self.last_id.wrapping_add(1);
        }

        let TableDefinition { layout, key, has_primary_key, foreign_keys } = definition;
        Node {
            id: self.last_id,
            table,
            layout: Arc::new(layout),
            referenced,
            columns: Vec::new(),
            key,
            has_primary_key,
            foreign_keys,
            scan: ScanProgress::Waiting,
            is_late,
        }
    }

    /// Puts parents before their children, and removes the nodes that no captured table needs. Returns their ids.
    ///
    /// With `can_resync`, a complete leaf outlasts its last foreign key, which a migration may add again.
    pub(super) fn sort_and_prune(&mut self, tables: &Tables, can_resync: bool) -> Vec<NodeId> {
        self.inspected.retain(|name| tables.position(name).is_some());
        let is_needed_leaf = |node: &Node| {
            let has_work = !node.foreign_keys.is_empty()
                || node.is_taking_snapshot()
                || (can_resync && node.scan == ScanProgress::Complete)
                || self.resyncs.iter().any(|resync| resync.table == node.table);
            node.is_leaf() && has_work && self.inspected.contains(&node.table)
        };

        let mut unvisited = std::mem::take(&mut self.nodes);
        while let Some(leaf) = unvisited.iter().position(is_needed_leaf) {
            visit(leaf, &mut unvisited, &mut self.nodes);
        }
        unvisited.iter().map(|node| node.id).collect()
    }
}

/// Why the job cannot follow a table's changes, with the remedy.
fn find_obstacle(table: &Name, server: &mut Server) -> OperatorResult<Option<&'static str>> {
    if !server.may_read(table)? {
        return Ok(Some("the user may not read that table: grant SELECT on it"));
    }
    if server.binlog_filter()?.excludes(&table.database) {
        return Ok(Some("the binlog excludes that table: change --binlog-do-db or --binlog-ignore-db"));
    }
    Ok(None)
}

/// Moves a node to `sorted`, after its ancestors.
fn visit(position: usize, unvisited: &mut Vec<Node>, sorted: &mut Vec<Node>) {
    let node = unvisited.remove(position);
    for key in &node.foreign_keys {
        if let Some(parent) = unvisited.iter().position(|other| other.is_parent_of(key)) {
            visit(parent, unvisited, sorted);
        }
    }
    sorted.push(node);
}
