//! Matches table names against the options of the SQL tables.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use regex::{Regex, RegexBuilder};

use super::progress::Name;

/// Maximum number of table names whose outputs are cached.
const MAX_CACHED_NAMES: usize = 1 << 16;

/// A regular expression for whole names, which ignores case unless it starts with `(?-i)`. A plain name is not
/// compiled, because a job may have thousands.
#[derive(Debug, Clone)]
pub(super) enum NamePattern {
    Exact(String),
    IgnoringCase(String),
    Regex(Arc<Regex>),
}

impl NamePattern {
    pub(super) fn parse(text: &str) -> Result<Self, regex::Error> {
        let is_plain = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        Ok(match text.strip_prefix("(?-i)") {
            Some(name) if is_plain(name) => Self::Exact(name.to_owned()),
            None if is_plain(text) => Self::IgnoringCase(text.to_owned()),
            _ => Self::Regex(
                RegexBuilder::new(&format!("^(?:{text})$")).case_insensitive(true).build()?.into(),
            ),
        })
    }

    pub(super) fn is_match(&self, name: &str) -> bool {
        match self {
            Self::Exact(expected) => expected == name,
            Self::IgnoringCase(expected) => expected.eq_ignore_ascii_case(name),
            Self::Regex(regex) => regex.is_match(name),
        }
    }
}

/// Selects the tables that one output captures.
#[derive(Debug, Clone)]
pub(super) struct Pattern {
    pub(super) database: NamePattern,
    pub(super) table: NamePattern,
    /// Matches the names of tables that may replace a captured table. The user declares that they have the
    /// same rows as the captured table.
    pub(super) identical_copies: NamePattern,
}

impl Pattern {
    pub(super) fn matches_table(&self, database: &str, table: &str) -> bool {
        self.table.is_match(table)
            && self.database.is_match(database)
            && !["mysql", "sys", "information_schema", "performance_schema"].contains(&database)
    }
}

/// Finds the outputs that capture a table, in a time that does not depend on the number of outputs.
#[derive(Clone)]
pub(super) struct TableRouter {
    patterns: Arc<[Pattern]>,
    /// The outputs that need a table's changes because they cascade.
    ancestors: BTreeMap<Name, BTreeSet<usize>>,
    /// The outputs by database and table name, which a zero byte separates.
    cache: HashMap<Vec<u8>, Arc<[usize]>>,
    key: Vec<u8>,
}

impl TableRouter {
    pub(super) fn new(patterns: impl IntoIterator<Item = Pattern>) -> Self {
        Self {
            patterns: patterns.into_iter().collect(),
            ancestors: BTreeMap::new(),
            cache: HashMap::new(),
            key: Vec::new(),
        }
    }

    /// Returns whether the ancestors have changed.
    pub(super) fn set_ancestors(&mut self, ancestors: BTreeMap<Name, BTreeSet<usize>>) -> bool {
        if self.ancestors == ancestors {
            return false;
        }
        self.ancestors = ancestors;
        self.cache.clear();
        true
    }

    pub(super) fn outputs(&mut self, database: &[u8], table: &[u8]) -> Arc<[usize]> {
        self.key.clear();
        self.key.extend_from_slice(database);
        self.key.push(0);
        self.key.extend_from_slice(table);
        if let Some(outputs) = self.cache.get(&self.key) {
            return Arc::clone(outputs);
        }

        let [database, table] = [database, table].map(String::from_utf8_lossy);
        let descendants =
            self.ancestors.get(&Name { database: database.to_string(), table: table.to_string() });
        let is_match = |output: &usize| {
            self.patterns[*output].matches_table(&database, &table)
                || descendants.is_some_and(|all| all.contains(output))
        };
        let outputs: Arc<[usize]> = (0..self.patterns.len()).filter(is_match).collect();
        if self.cache.len() >= MAX_CACHED_NAMES {
            self.cache.clear();
        }
        self.cache.insert(self.key.clone(), Arc::clone(&outputs));
        outputs
    }
}
