//! Computes the canonical text of a plan, from which operator uids are derived, and its digest, a hash by which
//! identical subplans are recognized.
//!
//! Invariants: the text covers everything that a plan's rows depend on, so plans with equal digests produce
//! the same rows. It has no name that a user can change without changing the rows. A checkpoint can be
//! restored only while its operators' texts stay the same, including the few parts that are `Debug` output.

use std::fmt::Write as _;
use std::time::Duration;

use arrow::array::{Array, AsArray};
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float32Type, Float64Type};
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::call_site::split_label;
use streamkeeper_sql_expr::expr::failed_results::OnFailure;
use streamkeeper_sql_expr::expr::infallible::marked_operand;
use streamkeeper_sql_expr::expr::intrinsics::had_integer_arguments;
use streamkeeper_sql_expr::expr::types::is_approximate;
use streamkeeper_sql_expr::integer_columns::widen;
use streamkeeper_sql_expr::pattern::{
    Condition, Expression, MatchReference, MatchValue, Pattern, PatternElement, SkipStrategy,
};
use streamkeeper_sql_expr::spec::{
    AggregateCall, Bound, Frame, JoinKind, JoinSide, SortKey, WindowKind, WindowProperty,
};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::plan::{BuildSide, JoinAlgorithm, Node, Plan, PlanRef, Table, Window, WindowSource};

/// Returns a hash of everything that the rows of `plan` depend on. The digests of its inputs are cached, so
/// only the top node is hashed.
pub fn digest(plan: &Plan) -> String {
    let inputs = plan.input_refs().into_iter().map(input_digest);
    fnv_hash([node_text(&plan.node).as_str(), &list(inputs)])
}

/// The cached [`digest`] of an input.
pub fn input_digest(input: &PlanRef) -> String {
    #[derive(Clone)]
    struct Digest(String);

    input.property(|input| Digest(digest(input))).0
}

/// Returns a canonical text of everything that the rows of `plan` depend on. A shared input is repeated for
/// each of its consumers.
pub fn canonical_text(plan: &Plan) -> String {
    let inputs: Vec<String> = plan.inputs().into_iter().map(canonical_text).collect();
    format!("{}({})", node_text(&plan.node), inputs.join(", "))
}

/// Hashes a text from which a uid or a state id is derived.
pub fn fingerprint(text: &str) -> String {
    let unlabelled = text.split(LABEL_DELIMITER).step_by(2);
    fnv_hash(unlabelled.flat_map(|part| part.split(NOT_IN_UIDS)))
}

/// Computes the 128-bit FNV-1a hash of the concatenated `parts`, in hexadecimal.
fn fnv_hash<'a>(parts: impl IntoIterator<Item = &'a str>) -> String {
    let mut hash = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d_u128;
    for part in parts {
        // A wide table has megabytes of these texts, and an iterator takes most of the time of a debug build.
        let mut bytes = part.as_bytes();
        while let [byte, rest @ ..] = bytes {
            hash = (hash ^ *byte as u128).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b);
            bytes = rest;
        }
    }
    format!("{hash:032x}")
}

/// The canonical text of a node without its inputs.
pub fn node_text(node: &Node) -> String {
    match node {
        Node::Scan { table, columns: read } => format!("Scan {} {}", table_text(table), columns(read)),
        Node::Values { rows } => format!("Values {}", list(rows.iter().map(|row| expressions(row)))),
        Node::Calc { filter, projection, .. } => {
            let filter = filter.as_ref().map_or_else(|| "-".to_owned(), expression);
            format!("Calc {filter} {}", expressions(projection))
        }
        Node::WindowTvf { time, window, keys, .. } => {
            format!("WindowTvf {time} {} {}", window_text(*window), columns(keys))
        }
        Node::Aggregate { keys, calls, ttl, .. } => {
            format!("Aggregate {} {}{}", columns(keys), aggregates_text(calls), ttl_text(&[*ttl]))
        }
        Node::WindowAggregate { keys, calls, source, window, properties, .. } => {
            let source = match source {
                WindowSource::Attached { start, end } => format!("attached {start} {end}"),
                WindowSource::Time { column } => format!("time {column}"),
            };
            let properties = list(properties.iter().map(|property| property_name(*property).to_owned()));
            let keys = columns(keys);
            let calls = aggregates_text(calls);
            format!("WindowAggregate {keys} {calls} {source} {} {properties}", window_text(*window))
        }
        Node::RowNumber { function, partition, order, .. } => {
            format!("RowNumber {} {} {}", function.sql_name(), columns(partition), sort_keys(order))
        }
        Node::Match { partition, order, pattern, .. } => {
            format!("Match {} {} {}", columns(partition), sort_keys(order), pattern_text(pattern))
        }
        Node::Over { partition, order, frame, frame_scale, extended_frame, calls, .. } => {
            let partition = columns(partition);
            let order = sort_keys(order);
            let scale = if *frame_scale == 0 { String::new() } else { format!(" scale {frame_scale}") };
            let frame = extended_frame.map_or_else(|| frame_text(*frame), |frame| frame.text(0));
            format!("Over {partition} {order} {frame}{scale} {}", aggregates_text(calls))
        }
        Node::Rank { partition, order, newest_first, rank_start, rank_end, output_rank, .. } => {
            let partition = columns(partition);
            let order = sort_keys(order);
            format!("Rank {partition} {order} {newest_first} {rank_start} {rank_end} {output_rank}")
        }
        Node::WindowRank { partition, start, end, order, rank_start, rank_end, output_rank, .. } => {
            let partition = columns(partition);
            let order = sort_keys(order);
            format!("WindowRank {partition} {start} {end} {order} {rank_start} {rank_end} {output_rank}")
        }
        Node::Join { kind, condition, build, algorithm: JoinAlgorithm::Hash, .. } => {
            format!("HashJoin {} {} {}", kind_name(*kind), expressions(condition), build_side_text(*build))
        }
        Node::Join { kind, condition, ttl, .. } => {
            format!("Join {} {}{}", kind_name(*kind), expressions(condition), ttl_text(ttl))
        }
        Node::TemporalJoin { kind, condition, left_time, right_time, key, .. } => {
            let kind = kind_name(*kind);
            let condition = expressions(condition);
            format!("TemporalJoin {kind} {condition} {left_time} {right_time} {}", columns(key))
        }
        Node::LookupJoin { table, kind, condition, stored_by, .. } => {
            let stored =
                if stored_by.is_empty() { String::new() } else { format!(" by {}", columns(stored_by)) };
            let table = canonical_text(table);
            format!("LookupJoin {} {} {table}{stored}", kind_name(*kind), expressions(condition))
        }
        Node::Deduplicate { keys, time, first, .. } => {
            format!("Deduplicate {} {time}{}", columns(keys), if *first { " first" } else { "" })
        }
        Node::Unnest { collection, outer, with_ordinality, .. } => {
            format!("Unnest {} {outer} {with_ordinality}", expression(collection))
        }
        Node::Predict { text, how, .. } => {
            format!("Predict {text} {} {}", quoted(&how.model.name), fields_text(&how.model.output))
        }
        Node::ChangeCodes { read, codes, .. } => {
            let codes = list(codes.iter().map(|(code, kind)| format!("{} {kind}", quoted(code))));
            format!("ChangeCodes {read:?} {codes}")
        }
        Node::TemporalFilter { condition, .. } => {
            format!(
                "TemporalFilter {} {} {}",
                condition.column,
                condition.operator,
                expression(&condition.bound)
            )
        }
        Node::ExactRetractions { identity, .. } => format!("ExactRetractions {}", columns(&identity.columns)),
        Node::MultiJoin { key, references, ttl, .. } => {
            let references = list(references.iter().map(|reference| columns(reference)));
            format!("MultiJoin {} {references}{}", columns(key), ttl_text(&[*ttl]))
        }
        Node::Shared { .. } => "Shared".to_owned(),
        Node::Union { .. } => "Union".to_owned(),
        Node::Sort { order, offset, fetch, .. } => format!("Sort {} {offset} {fetch:?}", sort_keys(order)),
    }
}

/// The canonical text of the `STATE_TTL` hints. It is empty if there are none.
fn ttl_text(ttl: &[Option<Duration>]) -> String {
    if ttl.iter().all(Option::is_none) { String::new() } else { format!(" ttl {ttl:?}") }
}

/// The canonical text of a table: its name and options, which determine its rows.
pub fn table_text(table: &Table) -> String {
    // Omit this option so that uids do not change: earlier releases lack it, and the catalog derives it from
    // `schema-id`.
    let options =
        table.options.iter().filter(|(key, _)| *key != streamkeeper_connector_api::catalog::ADDED_COLUMNS);
    let options = options.map(|(key, value)| format!("{}={}", quoted(key), quoted(value)));
    format!("{} {}{}", quoted(&table.state_name()), list(options), jar_suffix(table))
}

/// The canonical text of a table's connector. It distinguishes a JAR from the built-in connector of the same
/// name, whose state the JAR cannot restore.
pub fn connector_text(table: &Table) -> String {
    quoted(table.connector()) + jar_suffix(table)
}

fn jar_suffix(table: &Table) -> &'static str {
    if table.jar.is_some() { " from a JAR" } else { "" }
}

/// The canonical text of the columns' names and types.
pub fn fields_text(fields: &[Field]) -> String {
    list(fields.iter().map(|field| format!("{} {}", quoted(&field.name), field.data_type)))
}

pub fn build_side_text(build: Option<BuildSide>) -> String {
    let side = if build.is_some_and(|build| build.side == JoinSide::Left) { "left" } else { "right" };
    let distribution =
        if build.is_some_and(|build| build.is_broadcast) { "broadcast" } else { "partitioned" };
    format!("{side} {distribution}")
}

pub fn kind_name(kind: JoinKind) -> &'static str {
    match kind {
        JoinKind::Inner => "inner",
        JoinKind::Left => "left",
        JoinKind::Right => "right",
        JoinKind::Full => "full",
        JoinKind::Semi => "semi",
        JoinKind::Anti => "anti",
    }
}

pub fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

/// Quotes `text` with a length prefix, which makes the result unambiguous without escaping.
pub fn quoted(text: &str) -> String {
    format!("{}'{text}'", text.len())
}

pub fn columns(indices: &[usize]) -> String {
    list(indices.iter().map(ToString::to_string))
}

pub fn sort_keys(order: &[SortKey]) -> String {
    list(order.iter().map(|key| {
        let direction = if key.descending { "desc" } else { "asc" };
        let nulls = if key.nulls_first { "nulls-first" } else { "nulls-last" };
        format!("{} {direction} {nulls}", key.column)
    }))
}

fn aggregates_text(calls: &[AggregateCall]) -> String {
    list(calls.iter().map(|call| {
        let distinct = if call.distinct { "distinct " } else { "" };
        let filter = call.filter.map_or(String::new(), |column| format!(" filter {column}"));
        let args = list(call.args.iter().zip(&call.arg_types).map(|(arg, kind)| format!("{arg} {kind}")));
        let failures = if call.on_failure == OnFailure::Forward { " forwarding" } else { "" };
        format!("{}({distinct}{args}){filter}{failures}:{}", call.identity(), call.data_type)
    }))
}

/// The canonical text of a MATCH_RECOGNIZE pattern, with its conditions and measures.
pub fn pattern_text(pattern: &Pattern) -> String {
    let element = |element: &PatternElement| {
        let most = element.most.map_or(String::new(), |most| most.to_string());
        let greediness = if element.greedy { "greedy" } else { "reluctant" };
        format!("{} {}..{most} {greediness}", quoted(&element.name), element.least)
    };
    let condition = |condition: &Option<Condition>| match condition {
        None => "any".to_owned(),
        Some(Condition::Column(column)) => format!("${column}"),
        Some(Condition::Of(expression)) => match_expression(expression),
    };
    let skip = match pattern.skip {
        SkipStrategy::PastLastRow => "past last".to_owned(),
        SkipStrategy::ToNextRow => "to next".to_owned(),
        SkipStrategy::ToFirst(variable) => format!("to first {variable}"),
        SkipStrategy::ToLast(variable) => format!("to last {variable}"),
    };
    format!(
        "{} {} {skip} {:?} {}",
        list(pattern.elements.iter().map(element)),
        list(pattern.conditions.iter().map(condition)),
        pattern.within_ms,
        list(pattern.measures.iter().map(match_expression))
    )
}

fn match_expression(expression: &Expression) -> String {
    let read = |reference: &MatchReference| {
        let what = match &reference.what {
            MatchValue::First { column, offset } => format!("first {column} {offset}"),
            MatchValue::Last { column, offset } => format!("last {column} {offset}"),
            MatchValue::Aggregate(call) => aggregates_text(std::slice::from_ref(call)),
            MatchValue::Time(data_type) => format!("time {data_type}"),
        };
        reference.variable.map_or(what.clone(), |variable| format!("{variable} {what}"))
    };
    super::digest::expression(&expression.expr) + &list(expression.reads.iter().map(read))
}

pub fn frame_text(frame: Frame) -> String {
    let bound = |bound| match bound {
        Bound::Unbounded => "unbounded".to_owned(),
        Bound::Offset(offset) => offset.to_string(),
    };
    let unit = if frame.rows { "rows" } else { "range" };
    format!("{unit} {} {}", bound(frame.start), bound(frame.end))
}

pub fn window_text(window: Window) -> String {
    let clock = match (window.proctime, window.ltz) {
        (true, _) => "proctime",
        (false, true) => "ltz",
        (false, false) => "local",
    };
    // The digest omits the firing delays: they are the same throughout a job, and do not affect the state.
    let clock = if window.firing.is_some() { format!("{clock} firing") } else { clock.to_owned() };
    match window.kind {
        WindowKind::Tumble { size_ms, offset_ms } => format!("tumble {size_ms} {offset_ms} {clock}"),
        WindowKind::Hop { slide_ms, size_ms, offset_ms } => {
            format!("hop {slide_ms} {size_ms} {offset_ms} {clock}")
        }
        WindowKind::Cumulate { step_ms, max_size_ms, offset_ms } => {
            format!("cumulate {step_ms} {max_size_ms} {offset_ms} {clock}")
        }
        WindowKind::Session { gap_ms } => format!("session {gap_ms} {clock}"),
    }
}

pub fn property_name(property: WindowProperty) -> &'static str {
    match property {
        WindowProperty::Start => "start",
        WindowProperty::End => "end",
        WindowProperty::Time => "time",
    }
}

pub fn expressions(exprs: &[ScalarExpr]) -> String {
    list(exprs.iter().map(expression))
}

pub fn expression(expr: &ScalarExpr) -> String {
    let mut text = String::new();
    write_expression(expr, &mut text);
    text
}

/// Appends the canonical text of `expr` to `text`. A shared buffer avoids quadratic copying in deeply nested
/// expressions.
fn write_expression(expr: &ScalarExpr, text: &mut String) {
    if let Some(operand) = marked_operand(expr) {
        return write_expression(operand, text);
    }
    if let Some((call, label)) = split_label(expr) {
        write_expression(call, text);
        let _ = write!(text, "{LABEL_DELIMITER}{}{LABEL_DELIMITER}", expressions(label));
        return;
    }

    let data_type = match expr {
        ScalarExpr::Column { index, data_type, .. } => {
            let _ = write!(text, "${index}");
            data_type
        }
        ScalarExpr::Outer { level, index, data_type, .. } => {
            let _ = write!(text, "^{level}${index}");
            data_type
        }
        ScalarExpr::Literal { value, data_type } => {
            write_literal(value.as_ref(), 0, text);
            data_type
        }
        ScalarExpr::Call { function, args, data_type } => {
            write_call(function, args, text);
            data_type
        }
        ScalarExpr::User { function, args, data_type } => {
            write_call(&function.identity, args, text);
            data_type
        }
        ScalarExpr::Cast { input, data_type, try_cast } => {
            text.push_str(if *try_cast { "try-cast[" } else { "cast[" });
            write_expression(input, text);
            text.push(']');
            data_type
        }
    };
    let _ = write!(text, ":{data_type}");
}

fn write_call(function: &str, args: &[ScalarExpr], text: &mut String) {
    text.push_str(function);
    text.push('[');
    for (i, arg) in args.iter().enumerate() {
        text.push_str(if i == 0 { "" } else { ", " });
        if had_integer_arguments(function) && is_approximate(&arg.data_type().kind) {
            // Write a cast to BIGINT, as earlier releases applied to this argument, so that uids do not
            // change.
            text.push_str("cast[");
            write_expression(arg, text);
            let bigint = DataType { kind: TypeKind::BigInt, nullable: arg.data_type().nullable };
            let _ = write!(text, "]:{bigint}{NOT_IN_UIDS}");
        } else {
            write_expression(arg, text);
        }
    }
    text.push(']');
}

/// Marks an expression whose result was corrected after a release. The marker distinguishes its digest from
/// that of an expression that used to have the same result. It is removed before a uid is derived.
const NOT_IN_UIDS: &str = "\0corrected\0";

/// Encloses the label of a [volatile call](super::volatile). The label is removed before a uid is derived, so
/// that renaming a view or adding a query does not lose state.
const LABEL_DELIMITER: &str = "\0label\0";

/// The text of a literal's value. Two values of one Arrow type are equal if their texts are.
pub(super) fn literal_text(value: &dyn Array) -> String {
    let mut text = String::new();
    write_literal(value, 0, &mut text);
    text
}

/// Appends the exact representation of a value: the bits of a float, or the unscaled integer of a decimal or
/// time.
fn write_literal(array: &dyn Array, row: usize, text: &mut String) {
    if array.is_null(row) {
        text.push_str("null");
        return;
    }
    let single_value = array.slice(row, 1);
    if let Some(values) = widen(&single_value) {
        let _ = write!(text, "{}", values[0]);
        return;
    }
    let _ = match array.data_type() {
        ArrowType::Utf8 => write!(text, "{}", quoted(array.as_string::<i32>().value(row))),
        ArrowType::Binary => {
            array.as_binary::<i32>().value(row).iter().try_for_each(|byte| write!(text, "{byte:02x}"))
        }
        ArrowType::Decimal128(..) => write!(text, "{}", array.as_primitive::<Decimal128Type>().value(row)),
        ArrowType::Float32 => {
            write!(text, "{:08x}", array.as_primitive::<Float32Type>().value(row).to_bits())
        }
        ArrowType::Float64 => {
            write!(text, "{:016x}", array.as_primitive::<Float64Type>().value(row).to_bits())
        }
        ArrowType::List(_) => {
            write_elements(array.as_list::<i32>().value(row).as_ref(), text);
            Ok(())
        }
        ArrowType::Map(..) => {
            write_elements(&array.as_map().value(row), text);
            Ok(())
        }
        ArrowType::Struct(_) => {
            text.push('(');
            for column in array.as_struct().columns() {
                write_literal(column.as_ref(), row, text);
                text.push(' ');
            }
            text.push(')');
            Ok(())
        }
        // No other Arrow type holds a value of a Flink type.
        other => write!(text, "{other}"),
    };
}

fn write_elements(values: &dyn Array, text: &mut String) {
    text.push('[');
    for row in 0..values.len() {
        write_literal(values, row, text);
        text.push(' ');
    }
    text.push(']');
}
