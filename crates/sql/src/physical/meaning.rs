//! Describes the semantics ("meaning") of an operator's state, so that a modified query can find and restore
//! it.
//!
//! Invariants: the description is derived from the table columns that keys, functions and rows originate
//! from, never from table options or from positions that an added column would shift. Operators with the same
//! description, at any level of detail, write their state in the same layout.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_dataflow::checkpoint::inherit::StateSemantics;
use streamkeeper_types::schema::Field;

use super::added_columns::NarrowerLayout;
use super::digest::{
    columns as positions, expression, expressions, fields_text, frame_text, kind_name, list, pattern_text,
    property_name, quoted, sort_keys, window_text,
};
use super::fingerprint;
use crate::expr::ScalarExpr;
use crate::parser::OnConflict;
use crate::plan::describe::{describe, function};
use crate::plan::join::{JoinStrategy, classify};
use crate::plan::sink::SinkPlan;
use crate::plan::spec::{AggregateCall, JoinKind, WindowKind};
use crate::plan::{Node, Plan, Table, WindowSource, changelog, fields};

/// Maximum length of an operator's description. It is truncated because every checkpoint and every leader
/// stores it.
const MAX_DESCRIPTION: usize = 300;

/// The provenance of a plan's rows.
struct Relation {
    /// Of each column, what it is computed from.
    columns: Vec<String>,
    /// With all filters and conditions.
    exact: String,
    /// Tables and keys only: this stays when a filter of rows is changed that are never taken back.
    place: String,
}

/// Of a source of the table.
pub(super) fn of_source(table: &Table) -> StateSemantics {
    let id = hash("Source", &[super::digest::connector_text(table), quoted(&table.name())]);
    StateSemantics {
        ids: vec![id],
        what: format!("Source(table=[{}])", table.name()),
        ..StateSemantics::default()
    }
}

/// The semantics of the rows of `input`, stored with values of the live configuration as these `columns`.
pub(super) fn of_pinned_config(input: &Plan, columns: &[Field]) -> StateSemantics {
    let Relation { exact, place, columns: origins, .. } = relation(input);
    let layout = format!("{} {}", list(origins.into_iter()), fields_text(columns));
    let ids = [exact, place].map(|rows| hash("PinConfig", &[layout.clone(), rows])).into();
    let what = short(format!("CONFIG values of {}", describe(input)));
    StateSemantics { ids, what, ..StateSemantics::default() }
}

/// The semantics of the last row of each key of a source, with these `columns`.
pub(super) fn of_normalized_source(table: &Table, columns: &[Field], keys: &[usize]) -> StateSemantics {
    StateSemantics {
        ids: vec![normalizer_id(table, columns.iter().map(normalized_column), keys)],
        what: format!("ChangelogNormalize(table=[{}])", table.name()),
        ..StateSemantics::default()
    }
}

fn normalized_column(field: &Field) -> String {
    format!("{} {}", quoted(&field.name), field.data_type.clone().with_nullable(true))
}

fn normalizer_id(table: &Table, columns: impl Iterator<Item = String>, keys: &[usize]) -> String {
    let mut parts = of_source(table).ids;
    parts.extend([list(columns), positions(keys)]);
    hash("ChangelogNormalize", &parts)
}

/// The id of [`of_normalized_source`] in each of the layouts.
pub(super) fn of_narrower_normalizers(
    table: &Table,
    columns: &[Field],
    keys: &[usize],
    layouts: &[NarrowerLayout],
) -> BTreeSet<String> {
    let columns: Vec<String> = columns.iter().map(normalized_column).collect();
    layouts
        .iter()
        .map(|layout| normalizer_id(table, layout.select(&columns).cloned(), &layout.positions(keys)))
        .collect()
}

/// The most specific id of [`of_materializer`] in each of the layouts.
pub(super) fn of_narrower_materializers(
    sink: &SinkPlan,
    on_conflict: OnConflict,
    primary_key: &[usize],
    layouts: &[NarrowerLayout],
) -> BTreeSet<String> {
    let Relation { columns, exact, .. } = relation(&sink.plan);
    let all: Vec<usize> = (0..columns.len()).collect();
    let name = quoted(&sink.table.name());
    let id = |layout: &NarrowerLayout| {
        let remaining: Vec<usize> = layout.select(&all).copied().collect();
        let origins = |indices: &[usize]| {
            list(
                layout
                    .positions(indices)
                    .iter()
                    .zip(indices)
                    .map(|(at, column)| format!("{at} {}", columns[*column])),
            )
        };
        let stored = format!("{on_conflict:?} {} {}", types(&sink.plan, &remaining), origins(primary_key));
        hash("SinkMaterializer", &[stored, format!("{} {name} {exact}", origins(&remaining))])
    };
    layouts.iter().map(id).collect()
}

/// The semantics of the rows that a materializer stores for each primary key of its sink.
///
/// They mirror the sink's contents, so they outlive a changed filter, and a changed expression in any column that
/// retractions are not matched by.
pub(super) fn of_materializer(
    sink: &SinkPlan,
    on_conflict: OnConflict,
    primary_key: &[usize],
    match_columns: Option<&[usize]>,
) -> StateSemantics {
    let Relation { columns, exact, place } = relation(&sink.plan);
    let all: Vec<usize> = (0..columns.len()).collect();
    let origins = |indices: &[usize]| list(indices.iter().map(|at| format!("{at} {}", columns[*at])));
    let layout = format!("{on_conflict:?} {} {}", types(&sink.plan, &all), origins(primary_key));
    let whole_rows = origins(&all);
    let matched = origins(match_columns.unwrap_or(&all));

    let name = quoted(&sink.table.name());
    let levels = [
        format!("{whole_rows} {name} {exact}"),
        format!("{whole_rows} {name} {place}"),
        format!("{matched} {name}"),
        matched,
    ];
    StateSemantics {
        ids: levels.map(|level| hash("SinkMaterializer", &[layout.clone(), level])).into(),
        what: format!("SinkMaterializer(table=[{}])", sink.table.name()),
        ..StateSemantics::default()
    }
}

/// Identifies a sink table across changes of its options and of the query.
pub(super) fn sink_id(table: &Table) -> String {
    hash("Sink", &[super::digest::connector_text(table), quoted(&table.name())])
}

/// Of constant rows.
pub(super) fn of_values(plan: &Plan) -> StateSemantics {
    StateSemantics { ids: vec![relation(plan).exact], what: description(plan), ..StateSemantics::default() }
}

/// Of the sink of `plan`. What it has written and not committed can be committed by any sink of the same connector.
pub(super) fn of_sink(table: &Table, plan: &Plan) -> StateSemantics {
    let Relation { exact, place, .. } = relation(plan);
    let (connector, name) = (super::digest::connector_text(table), quoted(&table.name()));
    let of = |parts: &[&String]| hash("Sink", &parts.iter().map(|part| (*part).clone()).collect::<Vec<_>>());
    let ids = vec![
        of(&[&connector, &name, &exact]),
        of(&[&connector, &name, &place]),
        of(&[&connector, &name]),
        of(&[&connector]),
    ];
    StateSemantics { ids, what: format!("Sink(table=[{}])", table.name()), ..StateSemantics::default() }
}

/// The semantics of a sink's write-ahead buffer. Its changes fit any columns, if the primary key is the same.
pub(super) fn of_write_ahead(sink: &SinkPlan, key_text: &str) -> StateSemantics {
    let Relation { exact, place, .. } = relation(&sink.plan);
    let name = quoted(&sink.table.name());
    let scopes = [format!("{name} {exact}"), format!("{name} {place}"), name, place];
    let ids = scopes.map(|scope| hash("WriteAhead", &[key_text.to_owned(), scope])).into();
    StateSemantics {
        ids,
        what: format!("WriteAhead(table=[{}])", sink.table.name()),
        ..StateSemantics::default()
    }
}

/// Of the operator `kind` of `plan`, which works for the table `sink`; `None`: it has no state.
pub(super) fn of_operator(plan: &Plan, kind: &str, sink: &str) -> Option<StateSemantics> {
    if matches!(
        kind,
        "LocalWindowAggregate" | "Calc" | "Inserts" | "Project" | "Union" | "Correlate" | "LookupJoin"
    ) {
        return None;
    }
    let inputs: Vec<Relation> = plan.inputs().into_iter().map(relation).collect();
    let state = match state(plan, &inputs) {
        Some(state) => state,
        // It stores the output rows of a stateless node.
        None if kind == "ChangelogNormalize" => rows(plan, &over(plan, &inputs)),
        None => return None,
    };
    let places = list(inputs.iter().map(|input| input.place.clone()));
    let mut ids = vec![
        hash(kind, &[state.clone(), over(plan, &inputs).exact]),
        hash(kind, &[state.clone(), places.clone(), quoted(sink)]),
        hash(kind, &[state, places.clone()]),
    ];
    let mut functions = BTreeMap::new();
    if let Node::Aggregate { input, calls, .. } | Node::WindowAggregate { input, calls, .. } = &plan.node
        && !changelog::is_changelog(input)
        // With early or late firing, the state also holds results that were emitted.
        && !matches!(plan.node, Node::WindowAggregate { window, .. } if window.firing.is_some())
    {
        // Each function has a state of its own, so that others may come and go. One that is to take rows back needs to have had them.
        let groups = groups(plan, &inputs).unwrap_or_default();
        ids.push(hash(kind, &[groups.clone(), places.clone(), quoted(sink)]));
        ids.push(hash(kind, &[groups, places]));
        let of = |call: AggregateCall| (call.origin.clone(), short(function(&input.schema, &call)));
        functions = with_origins(input, calls).into_iter().map(of).collect();
    }
    Some(StateSemantics { ids, what: description(plan), functions })
}

/// What the operator of `plan` does, with or without state.
pub(super) fn description(plan: &Plan) -> String {
    short(describe(plan))
}

/// The functions over `input`, each with what it is computed from.
pub(super) fn with_origins(input: &Plan, calls: &[AggregateCall]) -> Vec<AggregateCall> {
    let Relation { columns, .. } = relation(input);
    calls.iter().map(|call| AggregateCall { origin: of_function(&columns, call), ..call.clone() }).collect()
}

fn of_function(columns: &[String], call: &AggregateCall) -> String {
    hash("Function", &[aggregates(columns, std::slice::from_ref(call))])
}

fn short(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(MAX_DESCRIPTION) {
        text.truncate(end);
        text.push('…');
    }
    text
}

fn hash(kind: &str, parts: &[String]) -> String {
    fingerprint(&format!("{kind}\n{}", parts.join("\n")))
}

/// What the operator of `plan` keeps, in which layout.
fn state(plan: &Plan, inputs: &[Relation]) -> Option<String> {
    match &plan.node {
        Node::Aggregate { calls, .. } | Node::WindowAggregate { calls, .. } => {
            Some(format!("{} {}", groups(plan, inputs)?, aggregates(&inputs[0].columns, calls)))
        }
        Node::WindowTvf { input, time, window, keys } => {
            let is_session = matches!(window.kind, WindowKind::Session { .. });
            let names = fields_text(&fields(&input.schema));
            let rows = rows(input, &inputs[0]);
            is_session.then(|| format!("{names} {rows} {time} {} {}", positions(keys), window_text(*window)))
        }
        Node::Rank { input, partition, order, newest_first, rank_end, .. } => {
            let (partition, order) = (positions(partition), sort_keys(order));
            let (rows, changelog) = (rows(input, &inputs[0]), changelog::is_changelog(input));
            Some(format!("{rows} {partition} {order} {newest_first} {rank_end} {changelog}"))
        }
        Node::Deduplicate { input, keys, time, first } => {
            let first = if *first { " first" } else { "" };
            Some(format!("{} {} {time}{first}", rows(input, &inputs[0]), positions(keys)))
        }
        Node::Match { input, partition, order, pattern } => {
            let (partition, order) = (positions(partition), sort_keys(order));
            Some(format!("{} {partition} {order} {}", rows(input, &inputs[0]), pattern_text(pattern)))
        }
        Node::Over { input, partition, order, frame, calls, .. } => {
            let (partition, order, frame) = (positions(partition), sort_keys(order), frame_text(*frame));
            let (rows, changelog) = (rows(input, &inputs[0]), changelog::is_changelog(input));
            let calls = aggregates(&inputs[0].columns, calls);
            Some(format!("{rows} {partition} {order} {frame} {calls} {changelog}"))
        }
        Node::WindowRank { input, partition, start, end, order, rank_start, rank_end, .. } => {
            let (partition, order) = (positions(partition), sort_keys(order));
            let rows = rows(input, &inputs[0]);
            Some(format!("{rows} {partition} {start} {end} {order} {rank_start} {rank_end}"))
        }
        Node::Join { left, right, kind, condition, .. } => {
            let join = classify(plan)?;
            let strategy = match join.strategy {
                JoinStrategy::Window { left, right } => {
                    format!("window {} {} {} {}", left.0, left.1, right.0, right.1)
                }
                JoinStrategy::Interval { left_time, right_time, .. } => {
                    format!("interval {left_time} {right_time}")
                }
                JoinStrategy::Regular => "regular".to_owned(),
            };
            // Which rows have found a partner is state as well, but of an inner join.
            let condition = if *kind == JoinKind::Inner { &[][..] } else { condition };
            let keys = format!("{} {}", positions(&join.left_keys), positions(&join.right_keys));
            let both = both(left, right, inputs);
            Some(format!("{strategy} {} {keys} {} {both}", kind_name(*kind), expressions(condition)))
        }
        Node::TemporalJoin { left, right, kind, condition, left_time, right_time, key } => {
            let (kind, condition) = (kind_name(*kind), expressions(condition));
            let both = both(left, right, inputs);
            Some(format!("{kind} {condition} {left_time} {right_time} {} {both}", positions(key)))
        }
        Node::Sort { input, order, offset, fetch } => {
            let (order, rows) = (sort_keys(order), rows(input, &inputs[0]));
            Some(format!("{rows} {} {order} {offset} {fetch:?}", changelog::is_changelog(input)))
        }
        Node::TemporalFilter { input, condition } => {
            let bound = expressions(std::slice::from_ref(&condition.bound));
            Some(format!("{} {} {} {bound}", rows(input, &inputs[0]), condition.column, condition.operator))
        }
        Node::ExactRetractions { input, identity } => {
            Some(format!("{} {}", rows(input, &inputs[0]), positions(&identity.columns)))
        }
        Node::Predict { how, .. } => Some(quoted(&how.model.name)),
        _ => None,
    }
}

/// What an aggregation groups by.
fn groups(plan: &Plan, inputs: &[Relation]) -> Option<String> {
    let of = |keys: &[usize]| list(keys.iter().map(|key| inputs[0].columns[*key].clone()));
    match &plan.node {
        Node::Aggregate { input, keys, .. } => {
            Some(format!("{} {} {}", of(keys), types(input, keys), changelog::is_changelog(input)))
        }
        Node::WindowAggregate { input, keys, source, window, .. } => {
            let source = match source {
                WindowSource::Attached { start, end } => format!("attached {}", of(&[*start, *end])),
                WindowSource::Time { column } => format!("time {}", of(&[*column])),
            };
            Some(format!("{} {} {source} {}", of(keys), types(input, keys), window_text(*window)))
        }
        _ => None,
    }
}

/// The rows of both sides of a join.
fn both(left: &Plan, right: &Plan, inputs: &[Relation]) -> String {
    let side = |plan, relation| format!("{} {}", rows(plan, relation), changelog::is_changelog(plan));
    format!("{} {}", side(left, &inputs[0]), side(right, &inputs[1]))
}

/// Rows that are kept whole: what their columns are, and of which types.
fn rows(plan: &Plan, relation: &Relation) -> String {
    let types = plan.schema.iter().map(|column| column.data_type.clone().with_nullable(true));
    list(relation.columns.iter().zip(types).map(|(column, data_type)| format!("{column} {data_type}")))
}

fn types(plan: &Plan, keys: &[usize]) -> String {
    list(keys.iter().map(|key| plan.schema[*key].data_type.clone().with_nullable(true).to_string()))
}

fn aggregates(columns: &[String], calls: &[AggregateCall]) -> String {
    list(calls.iter().map(|call| {
        let distinct = if call.distinct { "distinct " } else { "" };
        let filter = call.filter.map_or(String::new(), |column| format!(" filter {}", columns[column]));
        let args = call.args.iter().zip(&call.arg_types);
        let args =
            list(args.map(|(arg, kind)| format!("{} {}", columns[*arg], kind.clone().with_nullable(true))));
        let result = call.data_type.clone().with_nullable(true);
        format!("{}({distinct}{args}){filter}:{result}", call.identity())
    }))
}

fn relation(plan: &Plan) -> Relation {
    let inputs: Vec<Relation> = plan.inputs().into_iter().map(relation).collect();
    over(plan, &inputs)
}

/// The rows of a plan over those of its inputs.
fn over(plan: &Plan, inputs: &[Relation]) -> Relation {
    let mut columns: Vec<String> = inputs.first().map(|input| input.columns.clone()).unwrap_or_default();
    let terms = |columns: &[String], exprs: &[ScalarExpr]| list(exprs.iter().map(|expr| term(expr, columns)));
    // What the node itself adds: in full, and what of it stays with another filter.
    let (exact, place) = match &plan.node {
        Node::Scan { table, columns: read } => {
            let name = quoted(&table.name());
            let fields: Vec<_> = table.scanned().collect();
            let of = |column: &usize| hash("Column", &[name.clone(), quoted(&fields[*column].name)]);
            columns = read.iter().map(of).collect();
            (name.clone(), name)
        }
        Node::Values { rows } => {
            let rows = list(rows.iter().map(|row| expressions(row)));
            (rows.clone(), rows)
        }
        Node::Calc { input, filter, projection } => {
            let filter = filter.as_ref().map(|filter| term(filter, &columns));
            columns = projection.iter().map(|expr| term(expr, &columns)).collect();
            let Relation { exact, place, .. } = &inputs[0];
            let filtered = |input: &String| match &filter {
                Some(filter) => hash("Filter", &[filter.clone(), input.clone()]),
                None => input.clone(),
            };
            // Rows that the old filter let through could not be taken back through another one.
            let place = if changelog::is_changelog(input) { filtered(place) } else { place.clone() };
            return Relation { columns, exact: filtered(exact), place };
        }
        Node::WindowTvf { time, window, .. } => {
            (format!("{} {}", columns[*time], window_text(*window)), String::new())
        }
        Node::WindowAggregate { keys, calls, source, window, properties, .. } => {
            let (WindowSource::Attached { end: time, .. } | WindowSource::Time { column: time }) = source;
            let window = format!("{} {}", columns[*time], window_text(*window));
            let mut by: Vec<String> = keys.iter().map(|key| columns[*key].clone()).collect();
            let place = format!("{window} {}", list(by.iter().cloned()));
            let exact = format!("{place} {}", aggregates(&columns, calls));
            by.extend(calls.iter().map(|call| of_function(&columns, call)));
            let property = |property| hash("Window", &[window.clone(), property_name(property).to_owned()]);
            by.extend(properties.iter().copied().map(property));
            columns = by;
            (exact, place)
        }
        Node::Aggregate { keys, calls, .. } => {
            let by: Vec<String> = keys.iter().map(|key| columns[*key].clone()).collect();
            let results: Vec<String> = calls.iter().map(|call| of_function(&columns, call)).collect();
            let place = list(by.iter().cloned());
            let exact = format!("{place} {}", aggregates(&columns, calls));
            columns = by.into_iter().chain(results).collect();
            (exact, place)
        }
        Node::Match { partition, order, pattern, .. } => {
            let by: Vec<String> = partition.iter().map(|key| columns[*key].clone()).collect();
            let order = order.iter().map(|key| format!("{} {}", columns[key.column], key.descending));
            let exact = format!("{} {} {}", list(by.iter().cloned()), list(order), pattern_text(pattern));
            let place = list(by.iter().cloned());
            columns = by;
            (exact, place)
        }
        Node::Over { partition, order, frame, calls, .. } => {
            let by = list(partition.iter().map(|key| columns[*key].clone()));
            let order = order.iter().map(|key| format!("{} {}", columns[key.column], key.descending));
            let exact =
                format!("{by} {} {} {}", list(order), frame_text(*frame), aggregates(&columns, calls));
            columns.extend(
                calls
                    .iter()
                    .map(|call| hash("Over", &[exact.clone(), of_function(&columns, call)]))
                    .collect::<Vec<_>>(),
            );
            (exact, by)
        }
        Node::RowNumber { partition, order, .. }
        | Node::Rank { partition, order, .. }
        | Node::WindowRank { partition, order, .. } => {
            let by = list(partition.iter().map(|key| columns[*key].clone()));
            let order = order.iter().map(|key| format!("{} {}", columns[key.column], key.descending));
            (format!("{by} {}", list(order)), by)
        }
        Node::Join { kind, condition, .. } | Node::TemporalJoin { kind, condition, .. } => {
            // A column of the right side is another one than that of the left, also of the same table.
            columns
                .extend(inputs[1].columns.iter().map(|column| hash("Right", std::slice::from_ref(column))));
            let kind = kind_name(*kind).to_owned();
            let exact = format!("{kind} {}", terms(&columns, condition));
            let place = if changelog::is_changelog(plan) { exact.clone() } else { kind };
            (exact, place)
        }
        Node::LookupJoin { table, kind, condition, .. } => {
            let table = relation(table);
            columns.extend(table.columns.iter().map(|column| hash("Right", std::slice::from_ref(column))));
            let kind = kind_name(*kind);
            (format!("{kind} {} {}", table.exact, terms(&columns, condition)), String::new())
        }
        Node::Deduplicate { keys, time, .. } => {
            let by = list(keys.iter().chain([time]).map(|key| columns[*key].clone()));
            (by.clone(), by)
        }
        Node::Sort { order, offset, fetch, .. } => {
            (format!("{} {offset} {fetch:?}", sort_keys(order)), String::new())
        }
        Node::Unnest { collection, .. } => (term(collection, &columns), String::new()),
        Node::Predict { text, how, .. } => {
            (format!("{} {}", quoted(&how.model.name), columns[*text]), String::new())
        }
        Node::ChangeCodes { read, codes, .. } => {
            match read {
                Some(read) => drop(columns.remove(*read)),
                None => columns.insert(0, hash("ChangeCodes", &[format!("{codes:?}")])),
            }
            (format!("{read:?} {codes:?}"), String::new())
        }
        Node::TemporalFilter { condition, .. } => {
            let bound = term(&condition.bound, &columns);
            (format!("{} {} {bound}", columns[condition.column], condition.operator), String::new())
        }
        Node::Shared { .. } | Node::ExactRetractions { .. } => (String::new(), String::new()),
        Node::Union { .. } => {
            let of = |at: usize| list(inputs.iter().map(|input| input.columns[at].clone()));
            columns = (0..columns.len()).map(|at| hash("Union", &[of(at)])).collect();
            (String::new(), String::new())
        }
    };
    let kind = kind(&plan.node);
    // Columns that the node appends, in order.
    columns.truncate(plan.schema.len());
    for at in columns.len()..plan.schema.len() {
        columns.push(hash(kind, &[exact.clone(), (plan.schema.len() - at).to_string()]));
    }
    let (exacts, places) = inputs.iter().map(|input| (input.exact.clone(), input.place.clone())).unzip();
    let with = |own: String, inputs: Vec<String>| hash(kind, &[own, list(inputs.into_iter())]);
    Relation { columns, exact: with(exact, exacts), place: with(place, places) }
}

fn kind(node: &Node) -> &'static str {
    match node {
        Node::Scan { .. } => "Scan",
        Node::Values { .. } => "Values",
        Node::Calc { .. } => "Calc",
        Node::WindowTvf { .. } => "WindowTvf",
        Node::Aggregate { .. } => "Aggregate",
        Node::WindowAggregate { .. } => "WindowAggregate",
        Node::RowNumber { .. } => "RowNumber",
        Node::Over { .. } => "Over",
        Node::Match { .. } => "Match",
        Node::Rank { .. } => "Rank",
        Node::WindowRank { .. } => "WindowRank",
        Node::Join { .. } => "Join",
        Node::TemporalJoin { .. } => "TemporalJoin",
        Node::LookupJoin { .. } => "LookupJoin",
        Node::Deduplicate { .. } => "Deduplicate",
        Node::Unnest { .. } => "Unnest",
        Node::Predict { .. } => "Predict",
        Node::ChangeCodes { .. } => "ChangeCodes",
        Node::TemporalFilter { .. } => "TemporalFilter",
        Node::Shared { .. } => "Shared",
        Node::ExactRetractions { .. } => "ExactRetractions",
        Node::Union { .. } => "Union",
        Node::Sort { .. } => "Sort",
    }
}

/// An expression by what its columns are, wherever they stand.
fn term(expr: &ScalarExpr, columns: &[String]) -> String {
    if let ScalarExpr::Column { index, .. } = expr {
        return columns[*index].clone();
    }
    let mut used: Vec<&String> = expr.columns().into_iter().map(|column| &columns[column]).collect();
    used.sort_unstable();
    used.dedup();
    let rank = |column: usize| used.iter().position(|used| **used == columns[column]).unwrap_or(0);
    let text = expression(&expr.remap_columns(&rank));
    hash("Term", &[text, list(used.into_iter().cloned())])
}
