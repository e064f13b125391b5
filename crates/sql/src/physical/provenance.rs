//! Identifies a plan's rows and columns by the tables and expressions that they originate from.
//!
//! Invariant: checkpoints store these ids, so the id of an existing plan never changes.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_sql_planner::plan::digest::{
    expression, expressions, fingerprint, frame_text, kind_name, list, pattern_text, property_name, quoted,
    sort_keys, window_text,
};
use streamkeeper_sql_planner::plan::{Node, Plan, WindowSource, changelog};

/// The provenance of a plan's rows.
#[derive(Clone)]
pub(super) struct Relation {
    /// The provenance of each column.
    pub(super) columns: Vec<String>,
    /// Identifies the rows, including all filters and conditions.
    pub(super) exact: String,
    /// Identifies the rows by tables and keys only. Changing a filter on insert-only input does not change
    /// it.
    pub(super) coarse: String,
}

pub(super) fn aggregates_text(columns: &[String], calls: &[AggregateCall]) -> String {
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

pub(super) fn relation(plan: &Plan) -> Relation {
    let inputs = input_relations(plan);
    derive_relation(plan, &inputs)
}

pub(super) fn input_relations(plan: &Plan) -> Vec<Relation> {
    plan.input_refs().into_iter().map(|input| input.property(relation)).collect()
}

/// Derives the provenance of a plan's rows from that of its inputs.
pub(super) fn derive_relation(plan: &Plan, inputs: &[Relation]) -> Relation {
    let mut columns: Vec<String> = inputs.first().map(|input| input.columns.clone()).unwrap_or_default();
    let expression_ids = |columns: &[String], exprs: &[ScalarExpr]| {
        list(exprs.iter().map(|expr| expression_id(expr, columns)))
    };
    // Describe the node itself: `exact` in full, and `coarse` without the parts that a changed filter
    // affects.
    let (exact, coarse) = match &plan.node {
        Node::Scan { table, columns: read } => {
            let name = quoted(&table.state_name());
            let fields: Vec<_> = table.scanned().collect();
            let column_id = |column: &usize| hash("Column", &[name.clone(), quoted(&fields[*column].name)]);
            columns = read.iter().map(column_id).collect();
            (name.clone(), name)
        }
        Node::Values { rows } => {
            let rows = list(rows.iter().map(|row| expressions(row)));
            (rows.clone(), rows)
        }
        Node::Calc { input, filter, projection } => {
            let filter = filter.as_ref().map(|filter| expression_id(filter, &columns));
            columns = projection.iter().map(|expr| expression_id(expr, &columns)).collect();
            let Relation { exact, coarse, .. } = &inputs[0];
            let filtered = |input: &String| match &filter {
                Some(filter) => hash("Filter", &[filter.clone(), input.clone()]),
                None => input.clone(),
            };
            // Include the filter in `coarse` on updating input: a new filter could drop the retractions of
            // rows that passed the old one.
            let coarse = if changelog::is_changelog(input) { filtered(coarse) } else { coarse.clone() };
            return Relation { columns, exact: filtered(exact), coarse };
        }
        Node::WindowTvf { time, window, .. } => {
            (format!("{} {}", columns[*time], window_text(*window)), String::new())
        }
        Node::WindowAggregate { keys, calls, source, window, properties, .. } => {
            let (WindowSource::Attached { end: time, .. } | WindowSource::Time { column: time }) = source;
            let window = format!("{} {}", columns[*time], window_text(*window));
            let mut key_provenance: Vec<String> = keys.iter().map(|key| columns[*key].clone()).collect();
            let coarse = format!("{window} {}", list(key_provenance.iter().cloned()));
            let exact = format!("{coarse} {}", aggregates_text(&columns, calls));
            key_provenance.extend(calls.iter().map(|call| function_id(&columns, call)));
            let property = |property| hash("Window", &[window.clone(), property_name(property).to_owned()]);
            key_provenance.extend(properties.iter().copied().map(property));
            columns = key_provenance;
            (exact, coarse)
        }
        Node::Aggregate { keys, calls, .. } => {
            let key_provenance: Vec<String> = keys.iter().map(|key| columns[*key].clone()).collect();
            let results: Vec<String> = calls.iter().map(|call| function_id(&columns, call)).collect();
            let coarse = list(key_provenance.iter().cloned());
            let exact = format!("{coarse} {}", aggregates_text(&columns, calls));
            columns = key_provenance.into_iter().chain(results).collect();
            (exact, coarse)
        }
        Node::Match { partition, order, pattern, .. } => {
            let key_provenance: Vec<String> = partition.iter().map(|key| columns[*key].clone()).collect();
            let order = order.iter().map(|key| format!("{} {}", columns[key.column], key.descending));
            let exact =
                format!("{} {} {}", list(key_provenance.iter().cloned()), list(order), pattern_text(pattern));
            let coarse = list(key_provenance.iter().cloned());
            columns = key_provenance;
            (exact, coarse)
        }
        Node::Over { partition, order, frame, extended_frame, calls, .. } => {
            let key_provenance = list(partition.iter().map(|key| columns[*key].clone()));
            let order = order.iter().map(|key| format!("{} {}", columns[key.column], key.descending));
            let exact = format!(
                "{key_provenance} {} {} {}",
                list(order),
                extended_frame.map_or_else(|| frame_text(*frame), |frame| frame.text(0)),
                aggregates_text(&columns, calls)
            );
            columns.extend(
                calls
                    .iter()
                    .map(|call| hash("Over", &[exact.clone(), function_id(&columns, call)]))
                    .collect::<Vec<_>>(),
            );
            (exact, key_provenance)
        }
        Node::RowNumber { partition, order, .. }
        | Node::Rank { partition, order, .. }
        | Node::WindowRank { partition, order, .. } => {
            let key_provenance = list(partition.iter().map(|key| columns[*key].clone()));
            let order = order.iter().map(|key| format!("{} {}", columns[key.column], key.descending));
            (format!("{key_provenance} {}", list(order)), key_provenance)
        }
        Node::Join { kind, condition, .. } | Node::TemporalJoin { kind, condition, .. } => {
            // Tag the right columns, so that they differ from the left columns even in a self-join.
            columns
                .extend(inputs[1].columns.iter().map(|column| hash("Right", std::slice::from_ref(column))));
            let kind = kind_name(*kind).to_owned();
            let exact = format!("{kind} {}", expression_ids(&columns, condition));
            let coarse = if changelog::is_changelog(plan) { exact.clone() } else { kind };
            (exact, coarse)
        }
        Node::MultiJoin { key, references, .. } => {
            let provenance = |indices: &Vec<usize>| list(indices.iter().map(|at| columns[*at].clone()));
            let keys = list([key].into_iter().chain(references).map(provenance));
            for (input, reference) in inputs[1..].iter().zip(references) {
                columns.extend_from_slice(&input.columns[key.len() + reference.len()..]);
            }
            (keys.clone(), keys)
        }
        Node::LookupJoin { table, kind, condition, .. } => {
            let table = relation(table);
            columns.extend(table.columns.iter().map(|column| hash("Right", std::slice::from_ref(column))));
            let kind = kind_name(*kind);
            (format!("{kind} {} {}", table.exact, expression_ids(&columns, condition)), String::new())
        }
        Node::Deduplicate { keys, time, .. } => {
            let key_provenance = list(keys.iter().chain([time]).map(|key| columns[*key].clone()));
            (key_provenance.clone(), key_provenance)
        }
        Node::Sort { order, offset, fetch, .. } => {
            (format!("{} {offset} {fetch:?}", sort_keys(order)), String::new())
        }
        Node::Unnest { collection, .. } => (expression_id(collection, &columns), String::new()),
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
            let bound = expression_id(&condition.bound, &columns);
            (format!("{} {} {bound}", columns[condition.column], condition.operator), String::new())
        }
        Node::Shared { .. } | Node::ExactRetractions { .. } => (String::new(), String::new()),
        Node::Union { .. } => {
            let input_provenance = |at: usize| list(inputs.iter().map(|input| input.columns[at].clone()));
            columns = (0..columns.len()).map(|at| hash("Union", &[input_provenance(at)])).collect();
            (String::new(), String::new())
        }
    };

    let kind = node_kind_name(&plan.node);
    // Identify each column that the node appends by the node and by the column's distance from the end.
    columns.truncate(plan.schema.len());
    for at in columns.len()..plan.schema.len() {
        columns.push(hash(kind, &[exact.clone(), (plan.schema.len() - at).to_string()]));
    }

    let (exacts, coarse_inputs) =
        inputs.iter().map(|input| (input.exact.clone(), input.coarse.clone())).unzip();
    let combine = |own: String, inputs: Vec<String>| hash(kind, &[own, list(inputs.into_iter())]);
    Relation { columns, exact: combine(exact, exacts), coarse: combine(coarse, coarse_inputs) }
}

fn node_kind_name(node: &Node) -> &'static str {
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
        Node::MultiJoin { .. } => "MultiJoin",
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

/// Identifies an expression by the provenance of its columns, independently of their positions.
pub(super) fn expression_id(expr: &ScalarExpr, columns: &[String]) -> String {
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

pub(super) fn function_id(columns: &[String], call: &AggregateCall) -> String {
    hash("Function", &[aggregates_text(columns, std::slice::from_ref(call))])
}

pub(super) fn hash(kind: &str, parts: &[String]) -> String {
    fingerprint(&format!("{kind}\n{}", parts.join("\n")))
}
