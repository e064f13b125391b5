//! Determines from the catalog alone which materialized tables are stale. Performs no I/O.
//!
//! A table is stale if its own job or refresh has failed, during an outage of its job or source, or if an input is
//! dropped or no longer updated. Staleness caused by an input is derived, not stored, so it ends once the input is
//! repaired.

use std::collections::BTreeMap;

use streamkeeper_coordination::catalog::{Catalog, CatalogObject};
use streamkeeper_queryable::TableName;

use super::{TableDetails, plain};

/// The materialized and plain tables of a catalog. Their details name their inputs.
pub(crate) type TableGraph = BTreeMap<TableName, TableDetails>;

/// Why a table is stale.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct StaleTable {
    pub(crate) reason: String,
    /// The table at which the problem starts: this one, or one of its direct or indirect inputs.
    pub(crate) origin: TableName,
    /// The id of the job that needs attention.
    pub(crate) job: String,
    /// Whether the rows are no longer updated. After a failed ALTER, they still are.
    is_frozen: bool,
}

/// Collects the tables among a catalog's objects. Each item is a database name, an object name and the object.
pub(crate) fn table_graph<'a>(
    objects: impl Iterator<Item = (&'a str, &'a str, &'a CatalogObject)>,
) -> TableGraph {
    let table_entry = |(database, name, object): (&str, &str, &CatalogObject)| {
        let details = TableDetails::from_object(object)
            .or_else(|| plain::is_plain(object).then(TableDetails::default))?;
        Some((TableName { database: database.to_owned(), name: name.to_owned() }, details))
    };
    objects.filter_map(table_entry).collect()
}

/// Why a table is stale regardless of its inputs' state. A reason for which its rows are frozen takes precedence.
fn own_staleness(name: &TableName, details: &TableDetails, tables: &TableGraph) -> Option<StaleTable> {
    let stale = |reason: String, job: &str, is_frozen| StaleTable {
        reason,
        origin: name.clone(),
        job: job.to_owned(),
        is_frozen,
    };
    let stored =
        details.staleness().map(|own| stale(own.reason.clone(), &details.job, own.frozen_ms.is_some()));
    let dropped = details.inputs.iter().flatten().find(|input| !tables.contains_key(input));
    let dropped =
        dropped.map(|input| stale(format!("its input `{input}` has been dropped"), &details.job, true));
    let outage = details.outage.as_ref().map(|outage| stale(outage.reason.clone(), &outage.job, true));
    [stored, dropped, outage].into_iter().flatten().min_by_key(|stale| !stale.is_frozen)
}

/// Returns the stale tables, each with its cause.
pub(crate) fn stale_tables(tables: &TableGraph) -> BTreeMap<TableName, StaleTable> {
    let mut stale: BTreeMap<TableName, StaleTable> = BTreeMap::new();
    for (name, details) in tables {
        stale.extend(own_staleness(name, details, tables).map(|cause| (name.clone(), cause)));
    }

    let mut has_spread = true;
    while std::mem::take(&mut has_spread) {
        for (name, details) in tables {
            let frozen = |table: &TableName| stale.get(table).filter(|cause| cause.is_frozen);
            let frozen_input =
                details.inputs.iter().flatten().find_map(|input| Some((input, frozen(input)?)));
            if let (None, Some((input, cause))) = (frozen(name), frozen_input) {
                let derived = StaleTable { reason: format!("its input `{input}` is stale"), ..cause.clone() };
                stale.insert(name.clone(), derived);
                has_spread = true;
            }
        }
    }
    stale
}

/// Raises each table's age to that of its oldest direct or indirect input.
pub(crate) fn propagate_ages(tables: &TableGraph, ages_ms: &mut BTreeMap<TableName, u64>) {
    let mut has_grown = true;
    while std::mem::take(&mut has_grown) {
        for (name, details) in tables {
            let oldest =
                details.inputs.iter().flatten().filter_map(|input| ages_ms.get(input)).max().copied();
            if let Some((age, oldest)) = ages_ms.get_mut(name).zip(oldest)
                && oldest > *age
            {
                *age = oldest;
                has_grown = true;
            }
        }
    }
}

/// The reason why one table is stale, if it is. Reads only that table, and its direct and indirect inputs.
pub fn stale_reason(catalog: &Catalog, table: &TableName) -> Option<String> {
    let mut objects = BTreeMap::new();
    let mut pending = vec![table.clone()];
    while let Some(name) = pending.pop() {
        if let Some(object) = catalog.get(&name.database, &name.name)
            && objects.insert(name, &object.value).is_none()
        {
            pending.extend(
                TableDetails::from_object(&object.value)
                    .and_then(|details| details.inputs)
                    .unwrap_or_default(),
            );
        }
    }
    let tables = table_graph(objects.iter().map(|(name, object)| (&*name.database, &*name.name, *object)));
    stale_tables(&tables).remove(table).map(|stale| stale.reason)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use streamkeeper_coordination::catalog::ObjectKind;

    use super::*;

    #[test]
    fn staleness_propagates_only_from_frozen_and_dropped_inputs() {
        let table = |input: Option<&str>, stale| {
            let inputs = Vec::from_iter(input.map(|name| json!({ "database": "d", "name": name })));
            let details = json!({ "materialized": { "job": "1", "inputs": inputs, "stale": stale } });
            CatalogObject { kind: ObjectKind::Table, statement: String::new(), details }
        };
        let objects = [
            ("a", table(Some("b"), json!(null))),
            ("b", table(Some("c"), json!(null))),
            ("c", table(None, json!({ "reason": "a bad row", "frozen_ms": 5 }))),
            ("fresh", table(Some("running"), json!(null))),
            ("orphan", table(Some("gone"), json!(null))),
            ("running", table(None, json!({ "reason": "a failed ALTER" }))),
        ];
        let tables = table_graph(objects.iter().map(|(name, object)| ("d", *name, object)));
        let stale = stale_tables(&tables);
        assert!(stale.values().take(3).all(|cause| cause.origin.name == "c"));

        let mut ages = BTreeMap::from_iter(tables.keys().cloned().zip([0, 20, 10, 0, 0, 7]));
        propagate_ages(&tables, &mut ages);
        assert_eq!(Vec::from_iter(ages.into_values()), [20, 20, 10, 7, 0, 7]);

        let stale =
            Vec::from_iter(stale.iter().map(|(table, why)| format!("{}: {}", table.name, why.reason)));
        let expected = [
            "a: its input `d.b` is stale",
            "b: its input `d.c` is stale",
            "c: a bad row",
            "orphan: its input `d.gone` has been dropped",
            "running: a failed ALTER",
        ];
        assert_eq!(stale, expected);
    }
}
