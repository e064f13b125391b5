//! Finds the foreign keys between the tables of `sink.related-tables`.
//!
//! They come from the plan and the server's catalog, so they do not depend on which subtasks run in this process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::super::dialect::Session;
use super::super::target::{ForeignKey, LinkedTable, TargetDialect, query_rows};
use crate::db::DatabaseError;
use crate::db::references::References;

pub(crate) const RELATED_TABLES: &str = "sink.related-tables";
pub(crate) const LAG_TIMEOUT: &str = "sink.related-tables.timeout";
pub(crate) const ON_TIMEOUT: &str = "sink.related-tables.on-timeout";
pub(crate) const CASCADE: &str = "sink.related-tables.cascade";

/// The changes of a table that may trigger the actions of related tables' foreign keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cascade {
    None,
    Updates,
    All,
}

/// The `;`-separated names of tables, one for each sink.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TableList(Arc<String>);

impl TableList {
    /// Consecutive equal lists share their text, because each of a job's sinks lists all of them.
    pub(super) fn new(text: &str) -> Self {
        static LATEST: Mutex<Weak<String>> = Mutex::new(Weak::new());

        let mut latest = LATEST.lock();
        let shared = match latest.upgrade() {
            Some(shared) if *shared == text => shared,
            _ => Arc::new(text.to_owned()),
        };
        *latest = Arc::downgrade(&shared);
        Self(shared)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.split(';').map(str::trim).filter(|name| !name.is_empty())
    }

    pub(super) fn without(&self, name: &str) -> Self {
        Self::new(&Vec::from_iter(self.names().filter(|other| *other != name)).join(";"))
    }

    /// How often each name occurs, in lowercase and without a qualifier before its schema.
    fn counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for name in self.names() {
            let start = name.rmatch_indices('.').nth(1).map_or(0, |(dot, _)| dot + 1);
            *counts.entry(name[start..].to_lowercase()).or_default() += 1;
        }
        counts
    }
}

/// The foreign keys around the listed tables. All names are spelled as in [`ForeignKey`].
#[derive(Default)]
pub(super) struct TableGraph {
    tables: Vec<LinkedTable>,
    /// For each base table, the listed tables that write its rows, with their numbers of sinks.
    writers: BTreeMap<String, BTreeMap<String, usize>>,
    /// The foreign keys of these base tables, and those whose actions can reach them through other tables.
    foreign_keys: Vec<ForeignKey>,
}

fn query_foreign_keys(
    session: &mut dyn Session,
    dialect: &dyn TargetDialect,
    table: &str,
) -> Result<Vec<ForeignKey>, DatabaseError> {
    Ok(ForeignKey::from_rows(table, &query_rows(session, &dialect.foreign_keys_query(table))?))
}

/// A view with a hidden definition may write any table.
fn possible_bases<'a>(table: &'a LinkedTable, all: &'a [LinkedTable]) -> Vec<&'a String> {
    match &table.base {
        Some(base) => vec![base],
        None => all.iter().filter_map(|other| other.base.as_ref()).collect(),
    }
}

impl TableGraph {
    /// A name matches in any case, and in any schema unless it has one, because each sink can resolve names
    /// differently. A surplus match only delays a delete, whereas a missed one would lose rows.
    pub(super) fn query(
        session: &mut dyn Session,
        dialect: &dyn TargetDialect,
        list: &TableList,
    ) -> Result<Self, DatabaseError> {
        let counts = list.counts();
        let count_of = |name: &str| counts.get(&name.to_lowercase()).copied().unwrap_or(0);
        Self::query_with(session, dialect, |LinkedTable { unquoted_schema, unquoted_name, .. }| {
            count_of(unquoted_name) + count_of(&format!("{unquoted_schema}.{unquoted_name}"))
        })
    }

    /// Queries the graph as if all tables were listed.
    pub(super) fn query_all(
        session: &mut dyn Session,
        dialect: &dyn TargetDialect,
    ) -> Result<Self, DatabaseError> {
        Self::query_with(session, dialect, |_| 1)
    }

    fn query_with(
        session: &mut dyn Session,
        dialect: &dyn TargetDialect,
        count_sinks: impl Fn(&LinkedTable) -> usize,
    ) -> Result<Self, DatabaseError> {
        let mut graph = Self { tables: dialect.linked_tables(session)?, ..Self::default() };
        for table in &graph.tables {
            let sink_count = count_sinks(table);
            if sink_count == 0 {
                continue;
            }
            for base in possible_bases(table, &graph.tables) {
                graph.writers.entry(base.clone()).or_default().insert(table.name.clone(), sink_count);
            }
        }

        let mut unvisited = Vec::new();
        for table in graph.writers.keys() {
            unvisited.extend(query_foreign_keys(session, dialect, table)?);
        }

        let mut indirect_keys = BTreeSet::new();
        while let Some(key) = unvisited.pop() {
            if (key.cascades() || key.has_update_action) && !graph.writers.contains_key(&key.parent) {
                for earlier in query_foreign_keys(session, dialect, &key.parent)? {
                    if earlier.can_trigger(&key)
                        && indirect_keys.insert([earlier.child.clone(), earlier.name.clone()])
                    {
                        unvisited.push(earlier);
                    }
                }
            }
            graph.foreign_keys.push(key);
        }
        Ok(graph)
    }

    pub(super) fn has_unknown_base(&self, view: &str) -> bool {
        self.tables.iter().any(|linked| linked.name == view && linked.base.is_none())
    }

    /// Finds the links of a table or view. `foreign_keys` are its own, because it may not be listed.
    pub(super) fn relations_of(
        &self,
        table: &str,
        foreign_keys: &[ForeignKey],
        cascade: Cascade,
    ) -> Relations {
        let linked = self.tables.iter().filter(|linked| linked.name == table);
        let bases = BTreeSet::from_iter(linked.flat_map(|linked| possible_bases(linked, &self.tables)));

        let mut relations = Relations::default();
        for key in self.foreign_keys.iter().filter(|key| bases.contains(&key.parent)) {
            if cascade == Cascade::All && key.cascades() {
                continue;
            }
            relations.referrers.push(key.clone());
            if cascade == Cascade::None && key.has_update_action {
                relations.update_referrers.push(key.clone());
            }

            match self.writers.get(&key.child) {
                Some(writers) => relations.neighbors.extend(writers.clone()),
                // A table between two listed ones has a writer outside the job.
                None => _ = relations.neighbors.insert(key.child.clone(), 1),
            }
        }

        for key in self.foreign_keys.iter().filter(|key| bases.contains(&key.child)).chain(foreign_keys) {
            relations.neighbors.extend(self.writers.get(&key.parent).cloned().unwrap_or_default());
        }

        let links = self.foreign_keys.iter().map(|key| (key.child.as_str(), key.parent.as_str()));
        relations.is_cyclic = !relations.referrers.is_empty()
            && References::from_iter(links).ancestors(&table).contains(&table);
        relations
    }
}

/// The links of one table to the listed tables.
#[derive(Default)]
pub(super) struct Relations {
    /// The foreign keys that refer to the table, except those through which deletes may cascade.
    pub(super) referrers: Vec<ForeignKey>,
    /// The foreign keys whose `ON UPDATE` action an upsert could trigger, but must not.
    pub(super) update_referrers: Vec<ForeignKey>,
    /// The parent and child tables, each with the number of its sinks.
    pub(super) neighbors: BTreeMap<String, usize>,
    /// Whether the table's foreign keys lead back to it.
    pub(super) is_cyclic: bool,
}
