//! Which materialized tables are rebuilt together, and in which order. Performs no I/O.
//!
//! A [`Replacement`] reads the replacements of its inputs. Those that are connected in this way form a *group*.
//!
//! Invariants: a group takes over in one catalog write, or not at all. Its replacements never wait for each other
//! in a cycle, because each reads only jobs that were decided before it.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_coordination::catalog::Catalog;
use streamkeeper_queryable::TableName;

use super::{Replacement, TableDetails};

/// The tables of a catalog that have a job.
pub(crate) struct TableGraph(BTreeMap<TableName, TableDetails>);

/// The replacements that take over together, by table.
pub(crate) struct Group<'a> {
    graph: &'a TableGraph,
    pub(crate) members: BTreeMap<&'a TableName, &'a Replacement>,
}

impl TableGraph {
    pub(crate) fn of(catalog: &Catalog) -> Self {
        let tables = catalog.objects().filter_map(|(database, name, object)| {
            let name = TableName { database: database.to_owned(), name: name.to_owned() };
            Some((name, TableDetails::from_object(&object.value)?))
        });
        Self(tables.collect())
    }

    /// The `requested` tables, given with their new inputs, and all their dependents. A table comes after its
    /// inputs. A cycle starts at a requested table.
    pub(crate) fn rebuild_order(&self, requested: &BTreeMap<TableName, Vec<TableName>>) -> Vec<TableName> {
        let mut remaining: BTreeMap<&TableName, &[TableName]> =
            requested.iter().map(|(name, inputs)| (name, &inputs[..])).collect();
        loop {
            let is_new_dependent = |(name, details): &(&TableName, &TableDetails)| {
                !remaining.contains_key(name)
                    && details.latest_inputs().iter().any(|input| remaining.contains_key(input))
            };
            let dependents = Vec::from_iter(self.0.iter().filter(is_new_dependent));
            if dependents.is_empty() {
                break;
            }
            remaining.extend(dependents.into_iter().map(|(name, details)| (name, details.latest_inputs())));
        }

        let mut order = Vec::new();
        loop {
            let names = || remaining.keys().copied();
            let is_ready =
                |name: &&TableName| remaining[name].iter().all(|input| !remaining.contains_key(input));
            let next = names()
                .find(is_ready)
                .or_else(|| names().find(|name| requested.contains_key(name)))
                .or_else(|| names().next());
            let Some(next) = next else { return order };
            remaining.remove(next);
            order.push(next.clone());
        }
    }

    /// The group of the replacement `job`. `None` if that job is no table's replacement.
    pub(crate) fn group_of(&self, job: &str) -> Option<Group<'_>> {
        let replacements =
            Vec::from_iter(self.0.iter().filter_map(|(name, details)| Some((name, details.next.as_ref()?))));
        let mut unvisited = vec![*replacements.iter().find(|(_, next)| next.job == job)?];
        let mut members = BTreeMap::new();
        while let Some((name, member)) = unvisited.pop() {
            if members.insert(name, member).is_none() {
                unvisited.extend(replacements.iter().filter(|(_, other)| {
                    member.input_jobs.contains(&other.job) || other.input_jobs.contains(&member.job)
                }));
            }
        }
        Some(Group { graph: self, members })
    }
}

impl<'a> Group<'a> {
    /// Whether all replacements may take over.
    pub(crate) fn is_filled(&self) -> bool {
        self.members.values().all(|member| member.filled_ms.is_some())
    }

    /// The members' tables, each after its inputs.
    pub(crate) fn tables_in_order(&self) -> Vec<TableName> {
        let members = self.members.iter().map(|(name, member)| ((*name).clone(), member.inputs.clone()));
        let mut tables = self.graph.rebuild_order(&members.collect());
        tables.retain(|table| self.members.contains_key(table));
        tables
    }

    /// Since when `member` can read its inputs. `None` while one of them is being filled.
    pub(crate) fn inputs_filled_ms(&self, member: &Replacement) -> Option<i64> {
        let mut inputs = self.members.values().filter(|input| member.input_jobs.contains(&input.job));
        inputs.try_fold(0, |latest, input| Some(latest.max(input.filled_ms?)))
    }

    /// A member that was planned for a replacement which has neither taken over, nor still can.
    pub(crate) fn orphan(&self) -> Option<&'a TableName> {
        let referenced = BTreeSet::from_iter(self.graph.0.values().flat_map(TableDetails::jobs));
        let is_referenced = |job: &String| job.parse().is_ok_and(|job| referenced.contains(&job));
        let mut members = self.members.iter();
        members.find(|(_, member)| !member.input_jobs.iter().all(is_referenced)).map(|(name, _)| *name)
    }

    /// The details of a member's table.
    pub(crate) fn details(&self, table: &TableName) -> &'a TableDetails {
        &self.graph.0[table]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use streamkeeper_coordination::catalog::{CatalogObject, ObjectKind};

    use super::*;

    fn name(table: char) -> TableName {
        TableName { database: "d".to_owned(), name: table.to_string() }
    }

    fn replacement_job(table: char) -> String {
        table.to_string().repeat(32)
    }

    /// Each entry is a table's letter, followed by those of its inputs. The `rebuilt` tables read each other.
    fn graph(tables: &[&str], rebuilt: &str) -> TableGraph {
        let entry = |text: &&str| {
            let table = text.chars().next().unwrap();
            let inputs = Vec::from_iter(text.chars().skip(1).map(name));
            let rebuilt_inputs = text.chars().skip(1).filter(|input| rebuilt.contains(*input));
            let next = rebuilt.contains(table).then(|| Replacement {
                job: replacement_job(table),
                inputs: inputs.clone(),
                definition: CatalogObject {
                    kind: ObjectKind::Table,
                    statement: String::new(),
                    details: Value::Null,
                },
                input_jobs: rebuilt_inputs.map(replacement_job).collect(),
                filled_ms: None,
            });
            (
                name(table),
                TableDetails { job: "1".repeat(32), inputs: Some(inputs), next, ..TableDetails::default() },
            )
        };
        TableGraph(tables.iter().map(entry).collect())
    }

    fn order(graph: &TableGraph, requested: &str) -> String {
        let inputs = requested.chars().skip(1).map(name).collect();
        let requested = BTreeMap::from([(name(requested.chars().next().unwrap()), inputs)]);
        graph.rebuild_order(&requested).into_iter().map(|table| table.name).collect()
    }

    #[test]
    fn dependents_are_rebuilt_after_their_inputs() {
        let diamond = graph(&["abc", "bd", "cdf", "de", "e", "f"], "");
        assert_eq!(order(&diamond, "de"), "dbca");
        assert_eq!(order(&diamond, "f"), "fca");
        assert_eq!(order(&diamond, "da"), "dbca", "a cycle");
    }

    #[test]
    fn group_is_filled_from_its_inputs_and_notices_a_lost_one() {
        let mut graph = graph(&["a", "ba", "cb", "db", "ed", "f"], "abcef");
        let group = graph.group_of(&replacement_job('c')).unwrap();
        assert_eq!(String::from_iter(group.members.keys().map(|table| &*table.name)), "abc");
        assert_eq!(group.inputs_filled_ms(group.members[&name('a')]), Some(0));
        assert_eq!(group.inputs_filled_ms(group.members[&name('b')]), None);

        graph.0.get_mut(&name('a')).unwrap().next.as_mut().unwrap().filled_ms = Some(7);
        let group = graph.group_of(&replacement_job('a')).unwrap();
        assert_eq!(group.inputs_filled_ms(group.members[&name('b')]), Some(7));
        assert_eq!((group.is_filled(), group.orphan()), (false, None));

        graph.0.get_mut(&name('a')).unwrap().next = None;
        assert_eq!(graph.group_of(&replacement_job('c')).unwrap().orphan(), Some(&name('b')));
    }
}
