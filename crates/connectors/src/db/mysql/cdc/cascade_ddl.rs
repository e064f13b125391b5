//! Keeps a [graph](super::cascade_graph) in line with DDL and with the job's options.
//!
//! Most DDL only changes a node's layout. If its stored rows become unusable, or it gets a new foreign key, the node
//! is dropped. It is then discovered and indexed again, if possible in a [resync](super::cascade_resync).

use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::{DataType, Field};

use super::cascade_graph::{CascadeGraph, Node, NodeId, ScanProgress};
use super::cascades::Cascades;
use super::emitter::BinlogCaptureSpec;
use super::labels::with_verified_labels;
use super::layout::{Kind, TableLayout, redefines_rows};
use super::options::CASCADES;
use super::progress::{Name, Tables};
use super::server::{Server, TableDefinition};
use super::statements::{Catalog, TableChange};
use super::tokenizer::TokenCursor;
use crate::db::cdc::{DivergenceMode, RESNAPSHOT};

impl Cascades {
    /// Checks the restored graph, and adapts it to the output's columns.
    pub(super) fn resume(&mut self, spec: &BinlogCaptureSpec, tables: &Tables) -> OperatorResult<()> {
        for node in self.graph.stored_nodes().filter(|node| node.scan != ScanProgress::Waiting) {
            if !self.index.has_node(node.id)? {
                return Err(OperatorError::fatal(format!(
                    "the checkpoint lacks the rows of table {} from which cascades are derived. {RESNAPSHOT}",
                    node.table
                )));
            }
        }

        // The single query of a table without a key cannot be resumed.
        self.drop_nodes(tables, |node| node.key.is_empty() && matches!(node.scan, ScanProgress::Reading(_)))?;
        self.select_columns(spec);
        Ok(())
    }

    fn select_columns(&mut self, spec: &BinlogCaptureSpec) {
        let columns = spec.column_names();
        let graph = self.redefine();
        let old_leaves = graph.resyncs.iter_mut().map(|resync| &mut resync.old);
        graph.nodes.iter_mut().chain(old_leaves).for_each(|node| node.select_columns(&columns));
    }

    /// A resync must finish even if the job's options have changed.
    fn can_resync(&self) -> bool {
        self.prefers_resyncs || !self.graph.resyncs.is_empty()
    }

    /// Ends the resyncs of the tables that are no longer captured.
    fn abandon_resyncs(&mut self, tables: &Tables, divergence: DivergenceMode) -> OperatorResult<()> {
        while let Some(index) =
            self.graph.resyncs.iter().position(|resync| tables.position(&resync.table).is_none())
        {
            let resync = self.redefine().resyncs.remove(index);
            self.index.drop_node(resync.old.id);
            divergence.report(format_args!(
                "table {} is no longer captured, and its last changes were withheld while it was indexed",
                resync.table
            ))?;
        }
        Ok(())
    }

    /// Completes the graph, or empties it if the output derives no cascades. Must be called between transactions,
    /// because the graph determines which changes are counted.
    pub(super) fn discover(
        &mut self,
        spec: &BinlogCaptureSpec,
        tables: &Tables,
        is_enabled: bool,
        server: &mut Server,
    ) -> OperatorResult<()> {
        self.needs_discovery = false;
        self.abandon_resyncs(tables, spec.divergence)?;
        if !is_enabled && self.graph.resyncs.is_empty() {
            self.drop_nodes(tables, |_| true)?;
            *self.redefine() = CascadeGraph::default();
            return Ok(());
        }

        self.has_unchecked_changes &= !self.graph.assumed.is_empty();
        let mut graph = CascadeGraph::clone(&self.graph);
        graph.discover(tables, spec.divergence, server)?;
        graph
            .sort_and_prune(tables, self.prefers_resyncs)
            .into_iter()
            .for_each(|node| self.index.drop_node(node));
        if graph != *self.graph {
            *self.redefine() = graph;
            self.select_columns(spec);
        }
        Ok(())
    }

    fn drop_nodes(&mut self, tables: &Tables, is_dropped: impl Fn(&Node) -> bool) -> OperatorResult<()> {
        let mut dropped = Vec::new();
        for node in self.graph.nodes.iter().filter(|node| is_dropped(node)) {
            dropped.push(node.id);
            dropped.extend(self.resynced_descendants(node.id));
        }

        while let Some(position) = self.graph.nodes.iter().position(|node| dropped.contains(&node.id)) {
            let node = self.redefine().nodes.remove(position);
            if node.is_taking_snapshot() && tables.has_partial_snapshot() {
                return Err(OperatorError::fatal(format!(
                    "the definition of table {}, or '{CASCADES}', changed during its snapshot. {RESNAPSHOT}",
                    node.table
                )));
            }
            if node.is_leaf() {
                self.redefine().inspected.remove(&node.table);
            }

            let has_emitted_rows =
                node.is_leaf() && node.scan == ScanProgress::Complete && !self.graph.withholds(&node.table);
            if has_emitted_rows && self.can_resync() {
                self.redefine().begin_resync(node);
            } else {
                self.index.drop_node(node.id);
            }
        }
        Ok(())
    }

    /// The nodes that are indexed again together with a node, because they would miss its cascades.
    fn resynced_descendants(&self, id: NodeId) -> Vec<NodeId> {
        if !self.can_resync() {
            return Vec::new();
        }
        let descendants = self.graph.reachable_from(id).into_iter();
        descendants.filter(|node| !node.is_taking_snapshot()).map(|node| node.id).collect()
    }

    /// A new table has emitted no rows, so its resync starts from an empty leaf.
    fn create_table(&mut self, name: &Name, words: TokenCursor<'_>, tables: &Tables) -> OperatorResult<()> {
        self.drop_table(name, tables)?;
        let is_captured = tables.position(name).is_some();
        if self.prefers_resyncs && is_captured && adds_cascade(words) && !self.graph.withholds(name) {
            let graph = self.redefine();
            let empty = graph.new_node(name.clone(), Vec::new(), TableDefinition::default(), true);
            graph.begin_resync(empty);
        }
        Ok(())
    }

    /// Without a captured new name, a resync stays with the old name, which a copy of the table may take.
    fn rename_table(&mut self, from: &Name, to: Option<&Name>, tables: &Tables) -> OperatorResult<()> {
        self.drop_with_children(from, tables)?;
        if let Some(to) = to
            && !self.graph.withholds(to)
            && let Some(index) = self.graph.resyncs.iter().position(|resync| resync.table == *from)
        {
            self.redefine().resyncs[index].table.clone_from(to);
        }
        Ok(())
    }

    /// Whether resyncs replace all emitted rows that a cascade into this table can change.
    fn is_table_resynced(&self, name: &Name, tables: &Tables) -> bool {
        let mut nodes = self.graph.nodes.iter().filter(|node| node.table == *name);
        !self.graph.resyncs.is_empty()
            && (tables.position(name).is_none() || self.graph.withholds(name))
            && nodes.all(|node| self.graph.is_resynced(node.id))
    }

    fn drop_table(&mut self, name: &Name, tables: &Tables) -> OperatorResult<()> {
        Arc::make_mut(&mut self.graph).inspected.remove(name);
        self.drop_nodes(tables, |node| node.table == *name)
    }

    /// Also drops the table's children, whose keys follow a rename.
    fn drop_with_children(&mut self, name: &Name, tables: &Tables) -> OperatorResult<()> {
        self.drop_table(name, tables)?;
        self.drop_nodes(tables, |node| node.foreign_keys.iter().any(|key| key.parent == *name))
    }

    /// Applies a statement that `tables` already reflect.
    pub(super) fn apply_ddl(
        &mut self,
        change: &TableChange,
        tables: &Tables,
        divergence: DivergenceMode,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<()> {
        self.needs_discovery = true;
        match change {
            TableChange::Replaced(name) => self.drop_table(name, tables),
            TableChange::CreatedIfAbsent(name) => {
                self.drop_nodes(tables, |node| node.table == *name && node.layout.columns.is_empty())
            }
            TableChange::Created(name, tokens) => self.create_table(name, TokenCursor(tokens), tables),
            TableChange::Renamed(from, to) => self.rename_table(from, to.as_ref(), tables),
            TableChange::DatabaseDropped(name) => {
                self.drop_nodes(tables, |node| node.table.database == *name)
            }
            TableChange::Altered(name, tokens) if self.graph.assumed.contains(name) => {
                let drops_key = TokenCursor(tokens)
                    .split_at_commas()
                    .into_iter()
                    .any(|clause| dropped_constraint(clause).is_some());
                if drops_key
                    && self.has_unchecked_changes
                    && tables.has_emitted()
                    && !self.is_table_resynced(name, tables)
                {
                    divergence.report(format_args!(
                        "a constraint of table {name} was dropped before the job could read it, and may have cascaded"
                    ))?;
                }
                if tables.has_emitted() {
                    self.drop_table(name, tables)
                } else {
                    self.drop_with_children(name, tables)
                }
            }
            TableChange::Altered(name, tokens) => {
                self.alter_table(name, TokenCursor(tokens), tables, catalog)
            }
        }
    }

    fn alter_table(
        &mut self,
        name: &Name,
        words: TokenCursor<'_>,
        tables: &Tables,
        catalog: &mut dyn Catalog,
    ) -> OperatorResult<()> {
        let clauses = words.split_at_commas();
        let mut unusable = Vec::new();
        let ids =
            Vec::from_iter(self.graph.nodes.iter().filter(|node| node.table == *name).map(|node| node.id));
        for id in ids {
            let node = self.redefine().node_mut(id);
            let layout = node.layout.altered(&clauses, catalog.is_mariadb()).unwrap_or_default();
            let layout = layout.with_resolved_charsets(|| catalog.charset_of_database(&name.database))?;
            let layout = with_verified_labels(layout, catalog)?.unwrap_or_default();
            if node.referenced.iter().any(|column| layout.find(column).is_none()) {
                return self.drop_with_children(name, tables);
            }

            for dropped in clauses.iter().copied().filter_map(dropped_constraint) {
                node.foreign_keys.retain(|key| key.name.to_lowercase() != dropped.to_lowercase());
            }
            if !keeps_values(node, &layout) || (node.is_indexed() && changes_keys(node, &clauses)) {
                unusable.push(id);
            } else {
                node.layout = Arc::new(layout);
            }
        }

        if adds_cascade(words) {
            return self.drop_table(name, tables);
        }
        self.drop_nodes(tables, |node| unusable.contains(&node.id))
    }
}

fn adds_cascade(words: TokenCursor<'_>) -> bool {
    words.after("REFERENCES").is_some_and(|rest| rest.after("CASCADE").or(rest.after("SET NULL")).is_some())
}

fn dropped_constraint(mut clause: TokenCursor<'_>) -> Option<&str> {
    if !clause.take_any(&["DROP FOREIGN KEY", "DROP CONSTRAINT"]) {
        return None;
    }
    clause.take("IF EXISTS");
    clause.name()
}

/// Whether the stored text of each column means the same in the new layout.
fn keeps_values(node: &Node, layout: &TableLayout) -> bool {
    node.columns.iter().all(|name| {
        let [old, new] = [&*node.layout, layout].map(|layout| Some(&layout.columns[layout.find(name)?].kind));
        match (old, new) {
            (None, _) | (Some(Kind::Signed | Kind::Unsigned), Some(Kind::Signed | Kind::Unsigned)) => true,
            (Some(Kind::Enum(old)), Some(Kind::Enum(new))) | (Some(Kind::Set(old)), Some(Kind::Set(new))) => {
                new.starts_with(old)
            }
            _ => old == new,
        }
    })
}

/// Whether a key may no longer be unique, or may have another text or collation.
fn changes_keys(node: &Node, clauses: &[TokenCursor<'_>]) -> bool {
    let is_integer = |name: &String| {
        node.layout
            .find(name)
            .is_some_and(|column| matches!(node.layout.columns[column].kind, Kind::Signed | Kind::Unsigned))
    };
    let names = if node.key.is_empty() { node.columns.clone() } else { node.key_columns() };
    let fields = Vec::from_iter(
        names.iter().filter(|name| !is_integer(name)).map(|name| Field::new(name, DataType::string())),
    );

    let drops_unique_key = |mut clause: TokenCursor<'_>| {
        if node.key.is_empty() || !clause.take_any(&["DROP INDEX", "DROP KEY", "DROP CONSTRAINT"]) {
            return false;
        }
        !node.has_primary_key || clause.name().is_some_and(|name| name.eq_ignore_ascii_case("PRIMARY"))
    };
    clauses.iter().any(|clause| redefines_rows(*clause, &fields) || drops_unique_key(*clause))
}
