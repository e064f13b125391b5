//! Rejects merged shards whose rows could replace each other unnoticed.
//!
//! A job with a snapshot knows all rows, and detects a shared key while it runs. Without a snapshot, the keys must
//! differ by construction.

use std::collections::BTreeMap;

use sqlparser::ast::{BinaryOperator, Expr, Value};
use streamkeeper_sql_parser::parser::parse_expression;

use super::transform::Shard;
use crate::error::{Error, Result};
use crate::schema::TableId;

/// Checks that any two shards differ in a key column that is constant in both.
pub(super) fn check_disjoint_keys(target: &TableId, shards: &[Shard<'_>]) -> Result<()> {
    let constants = Vec::from_iter(shards.iter().map(constant_key_columns));
    for (at, (shard, own)) in shards.iter().zip(&constants).enumerate() {
        let may_collide = |other: &BTreeMap<&str, String>| {
            own.iter().all(|(name, text)| other.get(name).is_none_or(|other_text| other_text == text))
        };
        let Some(earlier) = constants[..at].iter().position(may_collide) else { continue };
        return Err(Error::invalid(format!(
            "cannot merge {} and {} into {target}: without a snapshot, rows with the same key would replace each \
             other unnoticed. Set `scan.startup.mode: initial`, or add `__schema_name__ || '.' || __table_name__ AS \
             shard` to the `projection` and `shard` to `primary-keys`",
            shards[earlier].table.id, shard.table.id
        )));
    }
    Ok(())
}

/// The key columns that have the same text in all rows of a shard.
fn constant_key_columns<'a>(shard: &'a Shard<'_>) -> BTreeMap<&'a str, String> {
    let [branch] = &shard.branches[..] else { return BTreeMap::new() };
    let mut constants = BTreeMap::new();
    for output in branch.outputs.iter().filter(|output| shard.key.contains(&output.column.name)) {
        if let Some(text) = parse_expression(&output.value.sql).ok().as_ref().and_then(constant_text) {
            constants.insert(output.column.name.as_str(), text);
        }
    }
    constants
}

/// The value of a concatenation of string literals. A table's names are such literals.
fn constant_text(expression: &Expr) -> Option<String> {
    match expression {
        Expr::Value(literal) => match &literal.value {
            Value::SingleQuotedString(text) => Some(text.clone()),
            _ => None,
        },
        Expr::Nested(inner) => constant_text(inner),
        Expr::Cast { expr, data_type, .. } if data_type.to_string() == "STRING" => constant_text(expr),
        Expr::BinaryOp { left, op: BinaryOperator::StringConcat, right } => {
            Some(constant_text(left)? + &constant_text(right)?)
        }
        _ => None,
    }
}
