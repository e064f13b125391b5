//! Inspects a sink's table or view at startup, and finds its related tables.

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::TypeKind;

use super::super::dialect::Session;
use super::super::stored::{StoredColumn, StoredTable};
use super::super::target::{CheckedTarget, ForeignKey, TargetTable, is_true, query_rows};
use super::connection::SinkConnection;
use super::registry::Registry;
use super::relations::{CASCADE, Cascade, Relations, TableGraph, TableList};
use super::{DELIVERY_GUARANTEE, JdbcSink};
use crate::db::DatabaseError;

enum TargetKind {
    Table(TargetTable),
    View { name: String, has_visible_definition: bool },
    Unknown,
}

pub(super) struct Inspection {
    /// The name of the table or view, as foreign keys spell it.
    pub(super) name: String,
    /// `None` if the table's constraints are unknown.
    pub(super) checked: Option<CheckedTarget>,
    /// The columns of a keyed view.
    pub(super) view: Option<CheckedTarget>,
    pub(super) relations: Relations,
    /// Whether it is a table with transactions, or a view.
    pub(super) is_transactional: bool,
    /// The declared key columns in which different strings can be equal.
    pub(super) collated_keys: Vec<String>,
}

impl JdbcSink {
    /// Compares the table on the server with the declared one. `is_staged` is set if its rows will be
    /// replaced.
    pub(super) fn inspect(
        &self,
        connection: &SinkConnection,
        stored: &StoredTable,
        registry: &Registry,
        is_staged: bool,
    ) -> OperatorResult<Inspection> {
        let kind = match connection.run(|session| self.query_kind(session)) {
            // Other databases speak the same protocols, but have other catalogs. Only upserts depend on the keys.
            Err(failure)
                if self.keys.is_empty()
                    && failure.code.is_some()
                    && !(failure.is_transient && failure.is_certain) =>
            {
                tracing::info!("cannot inspect table {}: {}", self.target.name, failure.message);
                TargetKind::Unknown
            }
            kind => kind.map_err(|failure| self.database.operation_error("cannot read its keys", failure))?,
        };

        let mut target = Inspection {
            name: self.target.name.clone(),
            checked: None,
            view: None,
            relations: Relations::default(),
            is_transactional: false,
            collated_keys: Vec::new(),
        };
        let mut is_hidden = false;
        match kind {
            TargetKind::Table(table) => {
                target.name.clone_from(&table.name);
                target.is_transactional = table.is_transactional;
                let checked = self.check(table)?;
                target.collated_keys = self.collated_keys(&checked, stored);
                target.checked = Some(checked);
            }
            TargetKind::View { name, has_visible_definition } => {
                if !self.keys.is_empty() {
                    let view = self.describe_view(connection, &name)?;
                    target.collated_keys = self.collated_keys(&view, stored);
                    target.view = Some(view);
                }
                target.name = name;
                target.is_transactional = true;
                is_hidden = !has_visible_definition;
            }
            TargetKind::Unknown => return Ok(target),
        }

        let Some(list) = self.related_tables.as_ref().filter(|list| list.names().next().is_some()) else {
            return Ok(target);
        };
        if is_hidden && self.cascade != Cascade::All && list.names().any(|name| name != self.declared_name) {
            return Err(self.write_error(format!(
                "the base tables of this view are hidden, so a foreign key could cascade between it and the job's other \
                 tables. Grant SHOW VIEW, and SELECT on the base tables, or permit that with '{CASCADE}' = 'ALL'"
            )));
        }
        target.relations = self.find_relations(connection, registry, list, &target)?;

        // Without a key, a replacement deletes even the rows that remain. That must not cascade to any table.
        if is_staged && self.keys.is_empty() {
            let dialect = self.database.dialect.target_dialect();
            let graph = connection.write(|session| TableGraph::query_all(session, dialect))?;
            target.relations.referrers = graph.relations_of(&target.name, &[], self.cascade).referrers;
            target.relations.referrers.retain(|key| key.child != key.parent);
        }
        Ok(target)
    }

    fn collated_keys(&self, checked: &CheckedTarget, stored: &StoredTable) -> Vec<String> {
        let mut collated = Vec::new();
        for (index, field) in self.fields(&self.keys).iter().enumerate() {
            let is_string = matches!(field.data_type.kind, TypeKind::Char(_) | TypeKind::Varchar(_));
            let equates_spellings = stored.column(&field.name).is_some_and(StoredColumn::equates_spellings);
            if is_string && (checked.key[index].is_collated || equates_spellings) {
                collated.push(self.target.keys[index].clone());
            }
        }
        collated
    }

    /// Checks that the rows of a checkpoint can be appended when it is complete.
    pub(super) fn check_exactly_once(&self, target: &Inspection) -> OperatorResult<()> {
        let (obstacle, remedy) = if !target.is_transactional {
            (
                "the table is not known to support transactions".to_owned(),
                "Use a local table with them, such as InnoDB's",
            )
        } else if let Some(key) =
            target.relations.referrers.iter().find(|key| target.relations.neighbors.contains_key(&key.child))
        {
            (
                format!("rows of table {} refer to this table, and cannot wait for its commits", key.child),
                "Declare its PRIMARY KEY",
            )
        } else {
            return Ok(());
        };
        Err(self.write_error(format!(
            "exactly-once delivery is impossible, because {obstacle}. {remedy}, or set '{DELIVERY_GUARANTEE}' = \
             'at-least-once'"
        )))
    }

    fn query_kind(&self, session: &mut dyn Session) -> Result<TargetKind, DatabaseError> {
        let dialect = self.database.dialect.target_dialect();
        if let Some(table) = dialect.inspect(session, &self.target.name)? {
            return Ok(TargetKind::Table(table));
        }

        Ok(match query_rows(session, &dialect.view_query(&self.target.name))?.pop() {
            Some([name, is_visible]) => {
                TargetKind::View { name, has_visible_definition: is_true(&is_visible) }
            }
            None => TargetKind::Unknown,
        })
    }

    fn describe_view(&self, connection: &SinkConnection, name: &str) -> OperatorResult<CheckedTarget> {
        let dialect = self.database.dialect.target_dialect();
        let columns = connection.write(|session| dialect.view_columns(session, &self.target.name))?;
        CheckedTarget::of_view(dialect, name.to_owned(), columns, &self.target)
            .map_err(|message| self.write_error(message))
    }

    fn check(&self, table: TargetTable) -> OperatorResult<CheckedTarget> {
        let dialect = self.database.dialect.target_dialect();
        CheckedTarget::new(dialect, table, &self.target).map_err(|message| self.write_error(message))
    }

    fn find_relations(
        &self,
        connection: &SinkConnection,
        registry: &Registry,
        list: &TableList,
        Inspection { name, checked, .. }: &Inspection,
    ) -> OperatorResult<Relations> {
        let foreign_keys = checked.as_ref().map(|checked| checked.table.foreign_keys.as_slice());
        if matches!(foreign_keys, Some([])) && list.names().all(|name| name == self.declared_name) {
            return Ok(Relations::default());
        }

        let dialect = self.database.dialect.target_dialect();
        let graph_of = |list: &TableList| {
            let query = || connection.write(|session| TableGraph::query(session, dialect, list));
            registry.table_graph(list, query)
        };
        let graph = graph_of(list)?;
        let mut relations = graph.relations_of(name, foreign_keys.unwrap_or_default(), self.cascade);

        // If such a view counted as its own child, any cascading key on the server would fail its job.
        if graph.has_unknown_base(name) {
            let others = list.without(&self.declared_name);
            if others.names().next().is_none() {
                return Ok(Relations::default());
            }
            let to_others = graph_of(&others)?.relations_of(name, &[], self.cascade);
            relations = Relations { neighbors: relations.neighbors, ..to_others };
        }

        // A view can rename any column of its base table.
        let keys = &self.target.keys;
        let may_be_updated = |column: &String| match checked {
            Some(checked) => checked.is_updated_column(column),
            None => !keys.is_empty() && !keys.iter().any(|key| dialect.is_same_column(key, column)),
        };
        relations.update_referrers.retain(|key| key.parent_columns.iter().any(may_be_updated));
        match relations.update_referrers.first() {
            Some(key) if checked.is_none() => Err(self.view_cascade_error("an update", key, "UPDATES")),
            _ => Ok(relations),
        }
    }

    /// The error for a change of a view, whose child rows no query can find. `mode` permits the change.
    pub(super) fn view_cascade_error(&self, change: &str, key: &ForeignKey, mode: &str) -> OperatorError {
        let ForeignKey { name, parent, child, .. } = key;
        self.write_error(format!(
            "{change} through this view could cascade through foreign key constraint {name} to newer rows of table \
             {child}. Write to table {parent} instead, or permit it with '{CASCADE}' = '{mode}'"
        ))
    }

    /// A permanent error that is no bad row.
    pub(super) fn write_error(&self, message: String) -> OperatorError {
        self.database.operation_error("cannot write", DatabaseError::settings(message))
    }
}
