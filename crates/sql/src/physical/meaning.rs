//! Describes the semantics ("meaning") of an operator's state, so that a modified query can find and restore
//! it.
//!
//! Invariants: the description is derived from the table columns that keys, functions and rows originate
//! from, never from table options or from positions that an added column would shift. Operators with the same
//! description, at any level of detail, write their state in the same layout.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_dataflow::snapshot::entry::StateSemantics;
use streamkeeper_dataflow::snapshot::plan::CanonicalState;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::{AggregateCall, JoinKind, WindowKind};
use streamkeeper_sql_parser::parser::OnConflict;
use streamkeeper_sql_planner::plan::describe::{describe, function};
use streamkeeper_sql_planner::plan::digest::{
    build_side_text, columns as positions, connector_text, expressions, fields_text, frame_text, kind_name,
    list, pattern_text, quoted, sort_keys, window_text,
};
use streamkeeper_sql_planner::plan::features::PlanFeatures;
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify};
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{JoinAlgorithm, Node, Plan, Table, WindowSource, changelog, fields};
use streamkeeper_types::schema::{Field, TypeKind};

use super::derivation::Derivation;
use super::kind::{OperatorKind, StateKind};
use super::narrower_layout::NarrowerLayout;
use super::provenance::{
    Relation, aggregates_text, derive_relation, expression_id, function_id, hash, input_relations, relation,
};

/// Maximum length of an operator's description. It is truncated because every checkpoint and every leader
/// stores it.
const MAX_DESCRIPTION_CHARS: usize = 300;

/// The semantics of a table source's state.
pub(super) fn of_source(table: &Table) -> StateSemantics {
    let id = hash("Source", &[connector_text(table), quoted(&table.state_name())]);
    StateSemantics {
        ids: vec![id],
        what: format!("Source(table=[{}])", table.name()),
        ..StateSemantics::default()
    }
}

/// The semantics of the state that stores the rows of `input` with their `CONFIG` values. `columns` are the
/// stored columns.
pub(super) fn of_pinned_config(input: &Plan, columns: &[Field]) -> StateSemantics {
    let Relation { exact, coarse, columns: origins, .. } = relation(input);
    let layout = format!("{} {}", list(origins.into_iter()), fields_text(columns));
    let ids = [exact, coarse].map(|rows| hash("PinConfig", &[layout.clone(), rows])).into();
    let what = truncate_description(format!("CONFIG values of {}", describe(input)));
    StateSemantics { ids, what, ..StateSemantics::default() }
}

/// The semantics of a source's changelog normalizer, which stores these `columns` of the last row of each
/// key.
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

/// The state id that [`of_normalized_source`] would have in each of the narrower layouts.
pub(super) fn narrower_normalizer_ids(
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

/// The most specific state id that [`of_materializer`] would have in each of the narrower layouts.
pub(super) fn narrower_materializer_ids(
    sink: &SinkPlan,
    on_conflict: OnConflict,
    primary_key: &[usize],
    layouts: &[NarrowerLayout],
) -> BTreeSet<String> {
    let Relation { columns, exact, .. } = relation(&sink.plan);
    let all: Vec<usize> = (0..columns.len()).collect();
    let name = quoted(&sink.table.state_name());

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
        let stored =
            format!("{on_conflict:?} {} {}", types_text(&sink.plan, &remaining), origins(primary_key));
        hash("SinkMaterializer", &[stored, format!("{} {name} {exact}", origins(&remaining))])
    };

    layouts.iter().map(id).collect()
}

/// The most specific state id that [`of_operator`] would give a regular join, in each of the narrower layouts
/// of its two inputs.
pub(super) fn narrower_join_ids(
    plan: &Plan,
    operator: &str,
    layouts: &[[NarrowerLayout; 2]],
) -> BTreeSet<String> {
    let Node::Join { left, right, kind, condition, algorithm: JoinAlgorithm::Streaming, .. } = &plan.node
    else {
        return BTreeSet::new();
    };
    let Some(join) = classify(plan).filter(|join| join.strategy == JoinStrategy::Regular) else {
        return BTreeSet::new();
    };

    let inputs = input_relations(plan);
    let exact = derive_relation(plan, &inputs).exact;
    let left_columns = stored_columns(left, &inputs[0]);
    let right_columns = stored_columns(right, &inputs[1]);
    let left_changelog = changelog::is_changelog(left);
    let right_changelog = changelog::is_changelog(right);
    let condition = if *kind == JoinKind::Inner { &[][..] } else { condition };

    let mut ids = BTreeSet::new();
    for [left_layout, right_layout] in layouts {
        let position = |column: usize| match column.checked_sub(left_columns.len()) {
            None => left_layout.position(column),
            Some(right_column) => {
                left_layout.position(left_columns.len()) + right_layout.position(right_column)
            }
        };
        let condition = Vec::from_iter(condition.iter().map(|expr| expr.remap_columns(&position)));
        let state = format!(
            "regular {} {} {} {} {} {left_changelog} {} {right_changelog}",
            kind_name(*kind),
            positions(&left_layout.positions(&join.left_keys)),
            positions(&right_layout.positions(&join.right_keys)),
            expressions(&condition),
            list(left_layout.select(&left_columns).cloned()),
            list(right_layout.select(&right_columns).cloned()),
        );
        ids.insert(hash(operator, &[state, exact.clone()]));
    }
    ids
}

/// The most specific state id that [`of_operator`] would give a multi-way join, in each of the narrower
/// layouts of its result.
pub(super) fn narrower_multi_join_ids(
    plan: &Plan,
    operator: &str,
    layouts: &[NarrowerLayout],
) -> BTreeSet<String> {
    let relation = relation(plan);
    let columns = stored_columns(plan, &relation);
    let id = |layout: &NarrowerLayout| {
        hash(operator, &[list(layout.select(&columns).cloned()), relation.exact.clone()])
    };
    layouts.iter().map(id).collect()
}

/// The semantics of the rows that a materializer stores for each primary key of its sink.
///
/// These rows mirror the sink's contents. They can therefore be restored after a filter has changed, or the
/// expression of any column that retractions are not matched by.
pub(super) fn of_materializer(
    sink: &SinkPlan,
    on_conflict: OnConflict,
    primary_key: &[usize],
    match_columns: Option<&[usize]>,
) -> StateSemantics {
    let Relation { columns, exact, coarse } = relation(&sink.plan);
    let all: Vec<usize> = (0..columns.len()).collect();
    let origins = |indices: &[usize]| list(indices.iter().map(|at| format!("{at} {}", columns[*at])));
    let layout = format!("{on_conflict:?} {} {}", types_text(&sink.plan, &all), origins(primary_key));
    let whole_rows = origins(&all);
    let matched = origins(match_columns.unwrap_or(&all));

    let name = quoted(&sink.table.state_name());

    let levels = [
        format!("{whole_rows} {name} {exact}"),
        format!("{whole_rows} {name} {coarse}"),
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
    hash("Sink", &[connector_text(table), quoted(&table.state_name())])
}

/// The semantics of a VALUES source's state.
pub(super) fn of_values(plan: &Plan) -> StateSemantics {
    StateSemantics { ids: vec![relation(plan).exact], what: description(plan), ..StateSemantics::default() }
}

/// The semantics of the state of the sink that writes `plan` to `table`. Any sink of the same connector can
/// commit the pending writes in that state, unless they are rows that it would send to its own target.
pub(super) fn of_sink(table: &Table, plan: &Plan) -> StateSemantics {
    let Relation { exact, coarse, .. } = relation(plan);
    let connector = connector_text(table);
    let name = quoted(&table.state_name());
    let state_id =
        |parts: &[&String]| hash("Sink", &parts.iter().map(|part| (*part).clone()).collect::<Vec<_>>());
    let id_of_renamed = if table.capabilities().requires_checkpoints {
        state_id(&[&connector, &format!("{:?}", table.target())])
    } else {
        state_id(&[&connector])
    };
    let ids = vec![
        state_id(&[&connector, &name, &exact]),
        state_id(&[&connector, &name, &coarse]),
        state_id(&[&connector, &name]),
        id_of_renamed,
    ];
    StateSemantics { ids, what: format!("Sink(table=[{}])", table.name()), ..StateSemantics::default() }
}

/// The semantics of an operator that holds changes for a sink. They can be restored with another query, as long as
/// `key_text`, which describes their keys, is the same.
pub(super) fn of_pending_changes(operator: OperatorKind, sink: &SinkPlan, key_text: &str) -> StateSemantics {
    let label = operator.traits().label;
    let Relation { exact, coarse, .. } = relation(&sink.plan);
    let name = quoted(&sink.table.state_name());
    let scopes = [format!("{name} {exact}"), format!("{name} {coarse}"), name, coarse];
    let ids = scopes.map(|scope| hash(label, &[key_text.to_owned(), scope])).into();
    StateSemantics {
        ids,
        what: format!("{label}(table=[{}])", sink.table.name()),
        ..StateSemantics::default()
    }
}

/// The semantics of the state of an operator of `plan`, upstream of the table `sink`. Returns `None`
/// for a stateless operator.
pub(super) fn of_operator(plan: &Plan, operator: OperatorKind, sink: &str) -> Option<StateSemantics> {
    let kind = operator.traits().label;
    match operator.traits().state {
        StateKind::Stateless | StateKind::Transient => return None,
        StateKind::Checkpointed | StateKind::Retractions => {}
    }

    let inputs = input_relations(plan);
    let state = match state_text(plan, &inputs) {
        Some(state) => state,
        // This normalizer stores the output rows of a stateless node.
        None if operator == OperatorKind::ChangelogNormalize => {
            stored_rows_text(plan, &derive_relation(plan, &inputs))
        }
        None => return None,
    };

    let coarse_inputs = list(inputs.iter().map(|input| input.coarse.clone()));
    let mut ids = vec![
        hash(kind, &[state.clone(), derive_relation(plan, &inputs).exact]),
        hash(kind, &[state.clone(), coarse_inputs.clone(), quoted(sink)]),
        hash(kind, &[state, coarse_inputs.clone()]),
    ];

    let mut functions = BTreeMap::new();
    let mut narrower_functions = BTreeMap::new();
    if let Node::Aggregate { input, calls, .. } | Node::WindowAggregate { input, calls, .. } = &plan.node
        && !changelog::is_changelog(input)
        // With early or late firing, the state also holds results that were emitted.
        && !matches!(plan.node, Node::WindowAggregate { window, .. } if window.firing.is_some())
    {
        // Each aggregate function has its own state, so functions can be added and removed. That needs
        // insert-only input: a new function cannot retract rows that it never accumulated.
        let groups = grouping_text(plan, &inputs).unwrap_or_default();
        ids.push(hash(kind, &[groups.clone(), coarse_inputs.clone(), quoted(sink)]));
        ids.push(hash(kind, &[groups, coarse_inputs]));
        for call in with_origins(input, calls) {
            functions.insert(call.origin.clone(), truncate_description(function(&input.schema, &call)));
            narrower_functions.extend(call.narrower_origin.map(|narrower| (call.origin, narrower)));
        }
    }
    Some(StateSemantics { ids, what: description(plan), functions, narrower_functions })
}

/// Identifies the state of an operator of `plan` across equivalent spellings, and across `CAST` and `TRY_CAST`.
pub(super) fn canonical_state(plan: &Plan, operator: OperatorKind, features: PlanFeatures) -> CanonicalState {
    let mut parts = vec![features.version().to_string(), Derivation::of(plan).id()];
    parts.extend(plan.inputs().into_iter().map(|input| changelog::is_changelog(input).to_string()));
    if let Node::Join { build, algorithm, .. } = &plan.node {
        // A join stores its inputs' columns, under keys in the order of its condition.
        parts.extend(Derivation::of_operands(plan).iter().map(Derivation::id));
        parts.push(format!("{build:?} {algorithm:?}"));
        if let Some(join) = classify(plan) {
            parts.extend([positions(&join.left_keys), positions(&join.right_keys)]);
        }
    }
    if let Node::ExactRetractions { identity, .. } = &plan.node {
        parts.push(positions(&identity.columns));
    }

    let mut functions = Vec::new();
    if let Node::Aggregate { input, calls, .. }
    | Node::WindowAggregate { input, calls, .. }
    | Node::Over { input, calls, .. } = &plan.node
    {
        functions.extend(with_origins(input, calls).into_iter().map(|call| call.origin));
    }
    CanonicalState { id: hash(operator.traits().label, &parts), functions }
}

/// Like [`canonical_state`], for the materializer of a sink.
pub(super) fn canonical_materializer_state(
    sink: &SinkPlan,
    on_conflict: OnConflict,
    key: &[usize],
) -> CanonicalState {
    let parts = [
        Derivation::of(&sink.plan).id(),
        format!("{on_conflict:?}"),
        positions(key),
        sink.table.state_name(),
    ];
    CanonicalState { id: hash("SinkMaterializer", &parts), functions: Vec::new() }
}

/// A human-readable description of the operator of `plan`, truncated for storage.
pub(super) fn description(plan: &Plan) -> String {
    truncate_description(describe(plan))
}

/// Copies the aggregate calls over `input`, and sets the `origin` of each to the hash of its derivation.
pub(super) fn with_origins(input: &Plan, calls: &[AggregateCall]) -> Vec<AggregateCall> {
    let Relation { columns, .. } = relation(input);
    let with_origin = |call: &AggregateCall| AggregateCall {
        origin: function_id(&columns, call),
        narrower_origin: narrower_origin(input, &columns, call),
        ..call.clone()
    };
    calls.iter().map(with_origin).collect()
}

/// The origin that a sum of a widened integer would have without its cast.
fn narrower_origin(input: &Plan, columns: &[String], call: &AggregateCall) -> Option<String> {
    let Node::Calc { input: source, projection, .. } = &input.node else { return None };
    let is_wide_sum = call.sums_integers() && !call.distinct && call.data_type.kind == TypeKind::BigInt;
    let argument = *call.args.first().filter(|_| is_wide_sum)?;
    let ScalarExpr::Cast { input: operand, .. } = &projection[argument] else { return None };
    let narrow_type = operand.data_type();
    if !matches!(narrow_type.kind, TypeKind::TinyInt | TypeKind::SmallInt | TypeKind::Int) {
        return None;
    }

    let mut columns = columns.to_vec();
    columns[argument] = expression_id(operand, &source.property(relation).columns);
    let narrow = AggregateCall {
        arg_types: vec![narrow_type.clone()],
        data_type: narrow_type.clone(),
        ..call.clone()
    };
    Some(function_id(&columns, &narrow))
}

pub(super) fn truncate_description(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(MAX_DESCRIPTION_CHARS) {
        text.truncate(end);
        text.push('…');
    }
    text
}

/// Describes the contents and layout of the state of the operator of `plan`.
fn state_text(plan: &Plan, inputs: &[Relation]) -> Option<String> {
    match &plan.node {
        Node::Aggregate { calls, .. } | Node::WindowAggregate { calls, .. } => {
            Some(format!("{} {}", grouping_text(plan, inputs)?, aggregates_text(&inputs[0].columns, calls)))
        }
        Node::WindowTvf { input, time, window, keys } => {
            let is_session = matches!(window.kind, WindowKind::Session { .. });
            let names = fields_text(&fields(&input.schema));
            let rows = stored_rows_text(input, &inputs[0]);
            is_session.then(|| format!("{names} {rows} {time} {} {}", positions(keys), window_text(*window)))
        }
        Node::Rank { input, partition, order, newest_first, rank_end, .. } => {
            let partition = positions(partition);
            let order = sort_keys(order);
            let rows = stored_rows_text(input, &inputs[0]);
            let changelog = changelog::is_changelog(input);
            Some(format!("{rows} {partition} {order} {newest_first} {rank_end} {changelog}"))
        }
        Node::Deduplicate { input, keys, time, first } => {
            let first = if *first { " first" } else { "" };
            Some(format!("{} {} {time}{first}", stored_rows_text(input, &inputs[0]), positions(keys)))
        }
        Node::Match { input, partition, order, pattern } => {
            let partition = positions(partition);
            let order = sort_keys(order);
            Some(format!(
                "{} {partition} {order} {}",
                stored_rows_text(input, &inputs[0]),
                pattern_text(pattern)
            ))
        }
        Node::Over { input, partition, order, frame, extended_frame, calls, .. } => {
            let partition = positions(partition);
            let order = sort_keys(order);
            let frame = extended_frame.map_or_else(|| frame_text(*frame), |frame| frame.text(0));
            let rows = stored_rows_text(input, &inputs[0]);
            let changelog = changelog::is_changelog(input);
            let calls = aggregates_text(&inputs[0].columns, calls);
            Some(format!("{rows} {partition} {order} {frame} {calls} {changelog}"))
        }
        Node::WindowRank { input, partition, start, end, order, rank_start, rank_end, .. } => {
            let partition = positions(partition);
            let order = sort_keys(order);
            let rows = stored_rows_text(input, &inputs[0]);
            Some(format!("{rows} {partition} {start} {end} {order} {rank_start} {rank_end}"))
        }
        Node::Join { left, right, kind, condition, build, algorithm: JoinAlgorithm::Hash, .. } => {
            let stored_inputs = join_inputs_text(left, right, inputs);
            Some(format!(
                "{} {} {} {stored_inputs}",
                kind_name(*kind),
                expressions(condition),
                build_side_text(*build)
            ))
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
            // Except in an inner join, the state also records which rows have matched, so it depends on the
            // condition.
            let condition = if *kind == JoinKind::Inner { &[][..] } else { condition };
            let keys = format!("{} {}", positions(&join.left_keys), positions(&join.right_keys));
            let stored_inputs = join_inputs_text(left, right, inputs);
            Some(format!("{strategy} {} {keys} {} {stored_inputs}", kind_name(*kind), expressions(condition)))
        }
        Node::TemporalJoin { left, right, kind, condition, left_time, right_time, key } => {
            let kind = kind_name(*kind);
            let condition = expressions(condition);
            let stored_inputs = join_inputs_text(left, right, inputs);
            Some(format!("{kind} {condition} {left_time} {right_time} {} {stored_inputs}", positions(key)))
        }
        Node::Sort { input, order, offset, fetch } => {
            let order = sort_keys(order);
            let rows = stored_rows_text(input, &inputs[0]);
            Some(format!("{rows} {} {order} {offset} {fetch:?}", changelog::is_changelog(input)))
        }
        Node::TemporalFilter { input, condition } => {
            let bound = expressions(std::slice::from_ref(&condition.bound));
            Some(format!(
                "{} {} {} {bound}",
                stored_rows_text(input, &inputs[0]),
                condition.column,
                condition.operator
            ))
        }
        Node::ExactRetractions { input, identity } => {
            Some(format!("{} {}", stored_rows_text(input, &inputs[0]), positions(&identity.columns)))
        }
        Node::MultiJoin { .. } => Some(stored_rows_text(plan, &derive_relation(plan, inputs))),
        Node::Predict { how, .. } => Some(quoted(&how.model.name)),
        _ => None,
    }
}

/// Describes the grouping keys and the window of an aggregation.
fn grouping_text(plan: &Plan, inputs: &[Relation]) -> Option<String> {
    let derivations = |keys: &[usize]| list(keys.iter().map(|key| inputs[0].columns[*key].clone()));
    match &plan.node {
        Node::Aggregate { input, keys, .. } => Some(format!(
            "{} {} {}",
            derivations(keys),
            types_text(input, keys),
            changelog::is_changelog(input)
        )),
        Node::WindowAggregate { input, keys, source, window, .. } => {
            let source = match source {
                WindowSource::Attached { start, end } => format!("attached {}", derivations(&[*start, *end])),
                WindowSource::Time { column } => format!("time {}", derivations(&[*column])),
            };
            Some(format!(
                "{} {} {source} {}",
                derivations(keys),
                types_text(input, keys),
                window_text(*window)
            ))
        }
        _ => None,
    }
}

/// Describes the stored rows of both sides of a join.
fn join_inputs_text(left: &Plan, right: &Plan, inputs: &[Relation]) -> String {
    let side =
        |plan, relation| format!("{} {}", stored_rows_text(plan, relation), changelog::is_changelog(plan));
    format!("{} {}", side(left, &inputs[0]), side(right, &inputs[1]))
}

/// Describes rows that are stored in full: the derivation and type of each column.
fn stored_rows_text(plan: &Plan, relation: &Relation) -> String {
    list(stored_columns(plan, relation).into_iter())
}

fn stored_columns(plan: &Plan, relation: &Relation) -> Vec<String> {
    let types = plan.schema.iter().map(|column| column.data_type.clone().with_nullable(true));
    relation.columns.iter().zip(types).map(|(column, data_type)| format!("{column} {data_type}")).collect()
}

fn types_text(plan: &Plan, keys: &[usize]) -> String {
    list(keys.iter().map(|key| plan.schema[*key].data_type.clone().with_nullable(true).to_string()))
}
