//! Recognizes the renamed tables of a SQL job, so that the planner can derive their uids from their first names.
//!
//! An upgrade or a restore adds all tables of the previous version to the [`PlanRecord`]. The planner leaves only
//! the renamed ones there, so the record of a job without a rename has no such decision.
//!
//! Invariants: no two tables of a job have the same state name. Planning again with the resulting record gives the
//! same state names.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::plan::PlanRecord;

const DECISION_KEY: &str = "tables";

/// The tables that a job reads or writes, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TableNames(BTreeMap<String, NamedTable>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NamedTable {
    /// Identifies everything about the table but its name.
    definition: String,
    /// The table's state name, if it differs from its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    former_name: Option<String>,
}

impl TableNames {
    /// Removes the tables from a record, where the optimizer would take them for a decision of its own.
    pub fn take_from(record: &mut PlanRecord) -> Self {
        record
            .decisions
            .remove(DECISION_KEY)
            .and_then(|text| serde_json::from_str(&text).ok())
            .unwrap_or_default()
    }

    /// Adds the tables to the record from which a job is planned.
    pub fn store(&self, record: &mut PlanRecord) {
        if !self.is_empty() {
            record.decisions.insert(DECISION_KEY.to_owned(), serde_json::json!(self).to_string());
        }
    }

    /// Whether there are no tables.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The tables whose state name is not their name.
    #[must_use]
    pub fn renamed(&self) -> Self {
        let renamed = self.0.iter().filter(|(_, table)| table.former_name.is_some());
        Self(renamed.map(|(name, table)| (name.clone(), table.clone())).collect())
    }

    /// The state name of a table, if it is not `name`.
    pub fn former_name(&self, name: &str) -> Option<&String> {
        self.0.get(name)?.former_name.as_ref()
    }

    fn state_name<'a>(&'a self, name: &'a String) -> &'a String {
        self.former_name(name).unwrap_or(name)
    }

    /// Names the tables of the next version, given the definition of each.
    #[must_use]
    pub fn next_version(&self, definitions: &BTreeMap<String, String>) -> Self {
        let predecessors = self.predecessors(definitions);
        let former_names = BTreeSet::from_iter(self.0.keys().map(|name| self.state_name(name)));

        let mut tables = BTreeMap::new();
        for (name, definition) in definitions {
            let mut state_name = name.clone();
            match predecessors.get(name) {
                Some(predecessor) => state_name.clone_from(self.state_name(predecessor)),
                // A new table may reuse the first name of a renamed one, but not its state.
                None => {
                    while former_names.contains(&state_name) {
                        state_name.push('\'');
                    }
                }
            }
            let former_name = (state_name != *name).then_some(state_name);
            tables.insert(name.clone(), NamedTable { definition: definition.clone(), former_name });
        }
        Self(tables)
    }

    /// Maps the names of the next version to those of this one. An unambiguous definition takes precedence over the
    /// name, which may have passed to another table.
    fn predecessors<'a>(
        &'a self,
        definitions: &'a BTreeMap<String, String>,
    ) -> BTreeMap<&'a String, &'a String> {
        let mut gone: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
        for (name, table) in &self.0 {
            if definitions.get(name) != Some(&table.definition) {
                gone.entry(&table.definition).or_default().push(name);
            }
        }
        let mut added: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
        for (name, definition) in definitions {
            if self.0.get(name).is_none_or(|table| table.definition != *definition) {
                added.entry(definition).or_default().push(name);
            }
        }

        let mut predecessors = BTreeMap::new();
        for (definition, new_names) in &added {
            if let ([new], Some([old])) = (new_names.as_slice(), gone.get(definition).map(Vec::as_slice)) {
                predecessors.insert(*new, *old);
            }
        }

        let renamed = BTreeSet::from_iter(predecessors.values().copied());
        for name in definitions.keys().filter(|name| self.0.contains_key(*name) && !renamed.contains(name)) {
            predecessors.entry(name).or_insert(name);
        }
        predecessors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans each version after the previous one. A version is written as `name=definition …`.
    fn state_names(versions: &[&str]) -> Vec<String> {
        let mut tables = TableNames::default();
        for version in versions {
            let pairs = version.split(' ').filter_map(|pair| pair.split_once('='));
            let definitions =
                pairs.map(|(name, definition)| (name.to_owned(), definition.to_owned())).collect();
            tables = tables.next_version(&definitions);
            assert_eq!(tables.renamed().next_version(&definitions), tables, "{versions:?}");
        }
        tables.0.keys().map(|name| tables.state_name(name).clone()).collect()
    }

    #[test]
    fn state_name_follows_the_definition_if_that_is_unambiguous() {
        for (versions, expected) in [
            (&["a=1", "b=1", "c=1"][..], &["a"][..]),
            (&["a=1", "b=1", "b=2"], &["a"]),
            (&["a=1", "b=1", "a=1"], &["a"]),
            (&["a=1", "b=2"], &["b"]),
            (&["a=1", "a=1 b=1"], &["a", "b"]),
            (&["a=1 b=2", "a=2 b=1"], &["b", "a"]),
            (&["a=1 b=1", "a=1 c=1"], &["a", "b"]),
            (&["a=1 b=1", "c=1 d=1"], &["c", "d"]),
            (&["a=1", "a=2 b=1"], &["a'", "a"]),
            (&["a=1", "b=1", "a=2"], &["a'"]),
        ] {
            assert_eq!(state_names(versions), expected, "{versions:?}");
        }
    }
}
