//! Finds the foreign keys between the tables of `sink.related-tables`.
//!
//! They come from the plan and the server's catalog, so they do not depend on which subtasks run in this process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use super::super::dialect::Session;
use super::super::target::{ForeignKey, TargetDialect, query_rows};
use crate::db::DatabaseError;
use crate::db::references::References;

pub(crate) const RELATED_TABLES: &str = "sink.related-tables";
pub(crate) const LAG_TIMEOUT: &str = "sink.related-tables.timeout";

/// Follows the name of a table to which deletes may cascade.
const CASCADE_SUFFIX: &str = " CASCADE";

/// The `;`-separated names of tables, one for each sink.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TableList(Arc<String>);

impl TableList {
    /// Consecutive equal lists share their text, because each of a job's sinks lists all of them.
    pub(super) fn new(text: &str) -> Self {
        static LATEST: Mutex<Weak<String>> = Mutex::new(Weak::new());

        let mut latest = LATEST.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = match latest.upgrade() {
            Some(shared) if *shared == text => shared,
            _ => Arc::new(text.to_owned()),
        };
        *latest = Arc::downgrade(&shared);
        Self(shared)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.entries().map(|entry| entry.trim_end_matches(CASCADE_SUFFIX))
    }

    fn entries(&self) -> impl Iterator<Item = &str> {
        self.0.split(';').map(str::trim).filter(|name| !name.is_empty())
    }

    /// How often each entry occurs, in lowercase and without a qualifier before its schema.
    fn counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for name in self.entries() {
            let start = name.rmatch_indices('.').nth(1).map_or(0, |(dot, _)| dot + 1);
            *counts.entry(name[start..].to_lowercase()).or_default() += 1;
        }
        counts
    }
}

/// The listed tables that have a part in a foreign key. Their names are spelled as in [`ForeignKey`].
#[derive(Default)]
pub(super) struct TableGraph {
    sink_counts: BTreeMap<String, usize>,
    /// The foreign keys of the listed tables.
    foreign_keys: Vec<ForeignKey>,
    /// The tables to which deletes may cascade.
    unprotected: BTreeSet<String>,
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

        let mut graph = Self::default();
        for [name, schema, table] in query_rows(session, &dialect.linked_tables_query())? {
            let count_with = |suffix: &str| {
                count_of(&format!("{table}{suffix}")) + count_of(&format!("{schema}.{table}{suffix}"))
            };
            let protected_count = count_with("");
            let sink_count = protected_count + count_with(CASCADE_SUFFIX);
            if sink_count == 0 {
                continue;
            }

            let rows = query_rows(session, &dialect.foreign_keys_query(&name))?;
            graph.foreign_keys.extend(ForeignKey::from_rows(&name, &rows));
            if protected_count == 0 {
                graph.unprotected.insert(name.clone());
            }
            graph.sink_counts.insert(name, sink_count);
        }
        Ok(graph)
    }

    fn may_cascade(&self, key: &ForeignKey) -> bool {
        key.cascades() && self.unprotected.contains(&key.child)
    }

    pub(super) fn permitted_cascades_from(&self, table: &str) -> impl Iterator<Item = &ForeignKey> {
        self.foreign_keys.iter().filter(move |key| key.parent == table && self.may_cascade(key))
    }

    pub(super) fn relations_of(&self, table: &str, foreign_keys: &[ForeignKey]) -> Relations {
        let referrers = Vec::from_iter(
            self.foreign_keys.iter().filter(|key| key.parent == table && !self.may_cascade(key)).cloned(),
        );

        let children = referrers.iter().map(|key| &key.child);
        let linked = children.chain(foreign_keys.iter().map(|key| &key.parent));
        let neighbors =
            linked.filter_map(|name| Some((name.clone(), *self.sink_counts.get(name)?))).collect();

        let links = self.foreign_keys.iter().map(|key| (key.child.as_str(), key.parent.as_str()));
        let is_cyclic =
            !referrers.is_empty() && References::from_iter(links).ancestors(&table).contains(&table);
        Relations { referrers, neighbors, is_cyclic }
    }
}

/// The links of one table to the listed tables.
#[derive(Default)]
pub(super) struct Relations {
    /// The foreign keys that refer to the table, except those through which deletes may cascade.
    pub(super) referrers: Vec<ForeignKey>,
    /// The parent and child tables, each with the number of its sinks.
    pub(super) neighbors: BTreeMap<String, usize>,
    /// Whether the table's foreign keys lead back to it.
    pub(super) is_cyclic: bool,
}
