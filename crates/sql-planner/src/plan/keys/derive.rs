//! Derives the keys of each kind of plan node from those of its operands.

use std::collections::HashSet;

use streamkeeper_sql_expr::expr::live_config::documents;
use streamkeeper_sql_expr::expr::types::{exact_digits, is_integer};
use streamkeeper_sql_expr::expr::{ScalarExpr, operands};
use streamkeeper_sql_expr::spec::{WindowKind, WindowProperty};
use streamkeeper_types::schema::TypeKind;

use super::{Key, Keys, join};
use crate::plan::changelog::is_changelog;
use crate::plan::digest::literal_text;
use crate::plan::versions::row_key;
use crate::plan::{Node, Plan, PlanRef, Table};

pub(super) fn node_keys(plan: &Plan, operands: Vec<Keys>) -> Keys {
    let width = plan.schema.len();
    // The keys of the first operand, for a node that only appends columns to it.
    let forwarded = || {
        let mut keys = operands[0].clone();
        keys.representatives.extend(keys.representatives.len()..width);
        keys
    };

    let keys = match &plan.node {
        Node::Scan { table, columns } => scan_keys(table, columns),
        Node::Values { rows } if rows.len() <= 1 => Keys::none(width).with_upsert_key([]),
        Node::Calc { input, filter, projection } => {
            calc_keys(input, operands[0].clone(), filter.as_ref(), projection)
        }
        Node::Aggregate { keys, .. } => {
            let sources: Vec<_> = (0..width).map(|column| keys.get(column).copied()).collect();
            operands[0].projected(&sources).unordered().with_upsert_key(0..keys.len())
        }
        Node::WindowAggregate { keys, properties, window, .. } => {
            window_aggregate_keys(width, keys.len(), properties, window.kind)
        }
        Node::WindowTvf { input, window, keys, .. } => match window.kind {
            WindowKind::Tumble { .. } | WindowKind::Session { .. } => forwarded().exchanged(keys),
            _ => forwarded().expanded(&[input.schema.len(), input.schema.len() + 1]),
        },
        Node::Rank { partition, rank_start, rank_end, output_rank, .. } => {
            rank_keys(forwarded(), partition, [*rank_start, *rank_end], *output_rank)
        }
        Node::WindowRank { partition, start, end, rank_start, rank_end, output_rank, .. } => {
            let partition = [partition.as_slice(), &[*start, *end]].concat();
            rank_keys(forwarded(), &partition, [*rank_start, *rank_end], *output_rank)
        }
        Node::Deduplicate { keys, .. } => rank_keys(forwarded(), keys, [1, 1], false),
        Node::Over { partition, .. } | Node::RowNumber { partition, .. } => forwarded().exchanged(partition),
        Node::Join { .. } | Node::TemporalJoin { .. } | Node::LookupJoin { .. } => {
            join::join_keys(plan, &operands[0], &operands[1])
        }
        Node::MultiJoin { key, .. } => forwarded().unordered().with_upsert_key(key.iter().copied()),
        Node::ExactRetractions { identity, .. } => forwarded().exchanged(&identity.columns),
        Node::TemporalFilter { .. } => forwarded().unordered(),
        Node::Unnest { with_ordinality: true, .. } => forwarded().expanded(&[width - 1]),
        Node::Shared { .. } | Node::Sort { .. } => forwarded(),
        Node::Union { inputs } => union_keys(width, inputs, &operands),
        Node::Values { .. }
        | Node::Unnest { .. }
        | Node::Match { .. }
        | Node::Predict { .. }
        | Node::ChangeCodes { .. } => Keys::none(width),
    };
    keys.minimized()
}

/// The keys of a scan. As in Flink, a declared key is trusted, and so is the order in which the source emits
/// its changes.
fn scan_keys(table: &Table, columns: &[usize]) -> Keys {
    let mut keys = Keys::none(columns.len());
    if let Some(key) = table.scanned_key() {
        let positions = key.iter().map(|key| columns.iter().position(|column| column == key));
        keys.upsert.extend(positions.collect::<Option<Key>>());
    }
    keys
}

fn calc_keys(input: &Plan, mut keys: Keys, filter: Option<&ScalarExpr>, projection: &[ScalarExpr]) -> Keys {
    // Account for an exchange by the row key: on a changelog, the values of CONFIG calls are stored per row.
    if projection.iter().chain(filter).any(|expr| !documents(expr).is_empty()) && is_changelog(input) {
        keys = keys.exchanged(&row_key(input).unwrap_or_default());
    }

    for condition in filter.into_iter().flat_map(|filter| operands("AND", filter)) {
        if let ScalarExpr::Call { function: "=", args, .. } = condition
            && let [value, ScalarExpr::Literal { .. }] | [ScalarExpr::Literal { .. }, value] = args.as_slice()
            && let Some(column) = copied_column(value)
        {
            keys.set_constant(column);
        }
    }

    keys.projected(&projection.iter().map(copied_column).collect::<Vec<_>>())
}

/// The keys of a window aggregation, whose output begins with the grouping columns and ends with the window's
/// properties.
fn window_aggregate_keys(
    width: usize,
    group_columns: usize,
    properties: &[WindowProperty],
    kind: WindowKind,
) -> Keys {
    let column = |wanted| {
        let position = properties.iter().position(|property| *property == wanted)?;
        Some(width - properties.len() + position)
    };
    let start = column(WindowProperty::Start);
    let end = column(WindowProperty::End);
    let identifying_bounds = match kind {
        WindowKind::Tumble { .. } | WindowKind::Hop { .. } => vec![vec![start], vec![end]],
        WindowKind::Cumulate { .. } => vec![vec![end]],
        WindowKind::Session { .. } => vec![vec![start, end]],
    };

    let mut keys = Keys::none(width);
    for bounds in identifying_bounds {
        keys.upsert.extend((0..group_columns).map(Some).chain(bounds).collect::<Option<Key>>());
    }
    keys
}

fn rank_keys(input: Keys, partition: &[usize], [first, last]: [u64; 2], output_rank: bool) -> Keys {
    let mut keys = input.exchanged(partition);
    // Drop the upsert keys: ranks are updated one by one, so a row that moves up is added at its new rank
    // before it leaves the old one.
    if output_rank || first > 1 {
        keys = keys.unordered();
    }

    if first == last {
        keys.with_upsert_key(partition.iter().copied())
    } else if output_rank {
        let rank_column = keys.representatives.len() - 1;
        keys.with_upsert_key(partition.iter().copied().chain([rank_column]))
    } else {
        keys
    }
}

/// The keys of a union. It has keys only if some column has a different constant in each input.
fn union_keys(width: usize, inputs: &[PlanRef], input_keys: &[Keys]) -> Keys {
    let mut keys = Keys::none(width);
    for tag in (0..width).filter(|column| identifies_union_branch(inputs, *column)) {
        let combined = |select: fn(&Keys) -> &[Key]| {
            let mut key = Key::from([tag]);
            for input in input_keys {
                key.extend(select(input).first()?);
            }
            Some(key)
        };
        keys.unique.extend(combined(Keys::unique));
        keys.upsert.extend(combined(Keys::upsert));
    }
    keys
}

fn identifies_union_branch(inputs: &[PlanRef], column: usize) -> bool {
    let mut seen = HashSet::new();
    for input in inputs {
        let Node::Calc { projection, .. } = &input.node else { return false };
        let ScalarExpr::Literal { value, data_type } = without_lossless_casts(&projection[column]) else {
            return false;
        };
        if data_type.to_arrow() != input.schema[column].data_type.to_arrow()
            || !seen.insert(literal_text(value.as_ref()))
        {
            return false;
        }
    }
    true
}

/// The column that an expression copies, if it maps distinct values to distinct values.
pub(super) fn copied_column(expr: &ScalarExpr) -> Option<usize> {
    match without_lossless_casts(expr) {
        ScalarExpr::Column { index, .. } => Some(*index),
        _ => None,
    }
}

fn without_lossless_casts(mut expr: &ScalarExpr) -> &ScalarExpr {
    while let ScalarExpr::Cast { input, data_type, .. } = expr
        && is_lossless(&input.data_type().kind, &data_type.kind)
    {
        expr = input;
    }
    expr
}

fn is_lossless(from: &TypeKind, to: &TypeKind) -> bool {
    use TypeKind::{Binary, Boolean, Char, Date, Time, Timestamp, TimestampLtz, Varbinary, Varchar};
    /// The text of every exact number, date and timestamp fits into this many characters.
    const MAX_TEXT_LENGTH: u32 = 41;

    if let (Some((digits, scale)), Some((to_digits, to_scale))) = (exact_digits(from), exact_digits(to)) {
        // An integer type cannot hold every DECIMAL with as many digits, so require one spare digit.
        let spare_digit = u32::from(is_integer(to) && !is_integer(from));
        return scale <= to_scale && digits - scale + spare_digit <= to_digits - to_scale;
    }
    match (from, to) {
        (Char(from) | Varchar(from), Varchar(to)) | (Binary(from) | Varbinary(from), Varbinary(to)) => {
            from <= to
        }
        (Time(from), Time(to))
        | (Timestamp(from), Timestamp(to))
        | (TimestampLtz(from), TimestampLtz(to)) => from <= to,
        (_, Varchar(MAX_TEXT_LENGTH..)) => {
            exact_digits(from).is_some() || matches!(from, Boolean | Date | Timestamp(_))
        }
        _ => from == to,
    }
}
