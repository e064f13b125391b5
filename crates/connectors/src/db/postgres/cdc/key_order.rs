//! The SQL that sorts and compares a table's keys. Does no I/O.
//!
//! Invariant: only the server compares keys, so the reader depends on no collation, encoding or type.

use super::catalog::TableDefinition;
use super::progress::{Key, KeyColumn, KeyRange, Order};
use crate::db::postgres::client::{literal, quoted};

/// The expressions by which the snapshot sorts a table.
pub(super) fn order_by(key: &[KeyColumn]) -> String {
    let expression = |KeyColumn { name, order }: &KeyColumn| match order {
        Order::Number | Order::Bytes | Order::Native => quoted(name),
        // A cast of `boolean`, `char` or `inet` would differ from the text in `COPY`.
        Order::Text => format!("concat({}) COLLATE \"C\"", quoted(name)),
    };
    Vec::from_iter(key.iter().map(expression)).join(", ")
}

/// The condition that a row is in `range`.
pub(super) fn range_condition(key: &[KeyColumn], range: &KeyRange) -> String {
    let value = |(KeyColumn { name, order }, text): (&KeyColumn, &String)| match order {
        Order::Number | Order::Bytes | Order::Text => literal(text),
        // This is a constant of the column's type. A comparison cannot infer a composite type, for example.
        Order::Native => format!("coalesce({}, {})", literal(text), quoted(name)),
    };

    let mut conditions = vec!["true".to_owned()];
    for (operator, bound) in [(">", &range.after), ("<=", &range.until)] {
        let Some(bound) = bound else { continue };
        let values = Vec::from_iter(key.iter().zip(bound).map(value));
        conditions.push(format!("({}) {operator} ({})", order_by(key), values.join(", ")));
    }
    conditions.join(" AND ")
}

/// The query for some sorted keys from this fraction of a table's pages.
pub(super) fn sample_query(table: &TableDefinition, key: &[KeyColumn], fraction: f64) -> String {
    let order = order_by(key);
    let percent = 100.0 * fraction.min(1.0);
    let target = table.scan_target();
    format!(
        "SELECT {order} FROM {target} TABLESAMPLE SYSTEM ({percent}) WHERE random() < 0.1 ORDER BY {order}"
    )
}

/// The query for the indices of those `candidates` that are in one of the `ranges`. It reads no row.
pub(super) fn keys_in_ranges_query<'a>(
    table: &TableDefinition,
    key: &[KeyColumn],
    ranges: &[KeyRange],
    candidates: impl Iterator<Item = &'a Key>,
) -> String {
    let names = Vec::from_iter(key.iter().map(|column| quoted(&column.name)));
    // The first row gives the literals of the other rows the columns' types and collations.
    let typed_nulls =
        names.iter().map(|name| format!("(SELECT {name} FROM {} LIMIT 0)", table.scan_target()));
    let mut rows = format!("(NULL, {})", Vec::from_iter(typed_nulls).join(", "));
    for (index, candidate) in candidates.enumerate() {
        let values = Vec::from_iter(candidate.iter().map(|text| literal(text)));
        rows.push_str(&format!(", ({index}, {})", values.join(", ")));
    }

    let conditions = Vec::from_iter(ranges.iter().map(|range| range_condition(key, range)));
    // No key column can have the name of a system column.
    format!(
        "SELECT ctid FROM (VALUES {rows}) AS candidates (ctid, {}) WHERE ctid IS NOT NULL AND ({})",
        names.join(", "),
        conditions.join(" OR ")
    )
}
