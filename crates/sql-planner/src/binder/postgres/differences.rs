//! Finds the constructs in a Flink SQL plan that return different results in the PostgreSQL dialect.

use std::collections::BTreeSet;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::expr::postgres::PgType;
use streamkeeper_sql_expr::expr::types::{exact_digits, is_integer};
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_types::schema::TypeKind;

use crate::plan::{Node, Plan};

/// Describes each construct in the plan whose result differs between Flink SQL and PostgreSQL.
pub fn differences(plan: &Plan) -> BTreeSet<&'static str> {
    plan.nodes_with_lookups().into_iter().flat_map(node_differences).collect()
}

fn node_differences(plan: &Plan) -> BTreeSet<&'static str> {
    let mut found = BTreeSet::new();
    match &plan.node {
        Node::Calc { filter, projection, .. } => {
            filter.iter().chain(projection).for_each(|expr| collect_differences(expr, &mut found))
        }
        Node::Join { condition, .. } => {
            condition.iter().for_each(|expr| collect_differences(expr, &mut found))
        }
        Node::Aggregate { calls, .. } | Node::WindowAggregate { calls, .. } | Node::Over { calls, .. } => {
            found.extend(calls.iter().filter_map(aggregate_difference));
        }
        Node::Sort { input, order, .. } | Node::RowNumber { input, order, .. } => {
            let sorts_nulls_low = order
                .iter()
                .any(|key| key.nulls_first != key.descending && input.schema[key.column].data_type.nullable);
            found.extend(sorts_nulls_low.then_some("ORDER BY puts NULL before all other values"));
        }
        _ => {}
    }
    found
}

fn aggregate_difference(call: &AggregateCall) -> Option<&'static str> {
    let has_integer_argument = is_integer(&call.arg_types.first()?.kind);
    match call.function {
        F::Avg if has_integer_argument => Some("AVG of integers drops the fraction"),
        F::Sum if has_integer_argument => Some("SUM of integers fails beyond the range of their type"),
        F::StddevPop | F::StddevSamp | F::VarPop | F::VarSamp if has_integer_argument => {
            Some("STDDEV and VARIANCE of integers drop the fraction")
        }
        F::FirstValue | F::LastValue => Some("FIRST_VALUE and LAST_VALUE skip NULLs"),
        _ => None,
    }
}

fn collect_differences(expr: &ScalarExpr, found: &mut BTreeSet<&'static str>) {
    expr.children().iter().for_each(|child| collect_differences(child, found));
    let kind = &expr.data_type().kind;
    let operand = expr.children().first().map(|first| &first.data_type().kind);
    found.extend(match expr {
        ScalarExpr::Cast { input, try_cast: false, .. } => cast_difference(&input.data_type().kind, kind),
        ScalarExpr::Call { function, args, .. } => match (*function, kind) {
            ("/", TypeKind::Decimal { scale: ..16, .. }) => Some("a decimal quotient has fewer digits"),
            ("+" | "-" | "FLOOR" | "CEIL", TypeKind::TimestampLtz(_)) => {
                Some("days of a TIMESTAMP_LTZ ignore daylight saving time")
            }
            ("CONCAT" | "GREATEST" | "LEAST", _) if args.iter().any(|arg| arg.data_type().nullable) => {
                Some("CONCAT, GREATEST and LEAST return NULL if any argument is NULL")
            }
            ("LOG", _) if args.len() == 1 => Some("LOG is the natural logarithm"),
            ("ROUND", _) if operand == Some(&TypeKind::Double) => {
                Some("ROUND of a DOUBLE rounds halves away from zero")
            }
            ("LEFT" | "RIGHT" | "SUBSTR" | "SUBSTRING", _) => {
                Some("LEFT, RIGHT and SUBSTRING differ for positions below 1")
            }
            ("INITCAP" | "CHR" | "ASCII", _) => {
                Some("INITCAP, CHR and ASCII differ for non-ASCII characters")
            }
            ("REGEXP_REPLACE", _) => Some("REGEXP_REPLACE replaces all matches"),
            ("EXTRACT", _)
                if args
                    .first()
                    .is_some_and(|unit| matches!(&*unit.to_string(), "'DOW'" | "'SECOND'" | "'EPOCH'")) =>
            {
                Some("EXTRACT counts DOW from 1, and drops the fraction of seconds")
            }
            _ => None,
        },
        _ => None,
    });
}

fn cast_difference(from: &TypeKind, to: &TypeKind) -> Option<&'static str> {
    let has_fraction = PgType::of(from).is_number() && exact_digits(from).is_none_or(|(_, scale)| scale > 0);
    (has_fraction && is_integer(to)).then_some("CAST to an integer truncates")
}
