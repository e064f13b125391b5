//! Determines from the catalog alone which materialized tables are stale. Performs no I/O.
//!
//! A table is stale if its own job or refresh has failed, or if an input is dropped or no longer updated.
//! Staleness caused by an input is derived, not stored, so it ends once the input is repaired.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_coordination::catalog::{Catalog, CatalogObject};
use streamkeeper_dataflow::queryable::TableName;

use super::{TableDetails, plain};

/// Returns the stale tables among a catalog's objects, each with the reason. Each item of `objects` is a
/// database name, an object name and the object.
pub(crate) fn stale_tables<'a>(
    objects: impl Iterator<Item = (&'a str, &'a str, &'a CatalogObject)>,
) -> BTreeMap<TableName, String> {
    let table_entry = |(database, name, object): (&str, &str, &CatalogObject)| {
        let details = TableDetails::from_object(object)
            .or_else(|| plain::is_plain(object).then(TableDetails::default))?;
        Some((TableName { database: database.to_owned(), name: name.to_owned() }, details))
    };
    let tables: BTreeMap<TableName, TableDetails> = objects.filter_map(table_entry).collect();
    let mut stale = BTreeMap::new();
    let mut frozen = BTreeSet::new();
    for (name, staleness) in tables.iter().filter_map(|(name, details)| Some((name, details.staleness()?))) {
        stale.insert(name.clone(), staleness.reason.clone());
        frozen.extend(staleness.frozen_ms.map(|_| name));
    }

    loop {
        let frozen_before = frozen.len();
        for (name, details) in &tables {
            let mut inputs = details.inputs.iter().flatten();
            let broken_input = inputs.find(|input| frozen.contains(input) || !tables.contains_key(input));
            if let Some(input) = broken_input
                && frozen.insert(name)
            {
                let state = if tables.contains_key(input) { "is stale" } else { "has been dropped" };
                stale.insert(name.clone(), format!("its input `{input}` {state}"));
            }
        }
        if frozen.len() == frozen_before {
            return stale;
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
    stale_tables(objects.iter().map(|(name, object)| (&*name.database, &*name.name, *object))).remove(table)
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
        let stale = stale_tables(objects.iter().map(|(name, object)| ("d", *name, object)));
        let stale: Vec<String> = stale.iter().map(|(table, why)| format!("{}: {why}", table.name)).collect();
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
