//! Identifies the rows and columns of a plan independently of its spelling.
//!
//! Invariant: plans with equal derivation compute equal rows, unless a cast fails or state expires. Everything is
//! included unless it is known not to matter: names, nullability, operational table options, the order of
//! conjuncts, and the boundaries between projections.

use std::collections::BTreeSet;

use streamkeeper_connector_api::backfill::decodes_by_position;
use streamkeeper_diagnostics::secret::is_credential;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::call_site::split_label;
use streamkeeper_sql_expr::expr::error_values::recorded_names;
use streamkeeper_sql_expr::expr::infallible::marked_operand;
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_sql_planner::plan::digest::{
    connector_text, expression, fingerprint, kind_name, list, node_text, quoted,
};
use streamkeeper_sql_planner::plan::{Node, Plan, Table};
use streamkeeper_types::schema::DataType;

/// Describes how the rows of a plan are derived from its tables.
#[derive(Clone, Default)]
pub(super) struct Derivation {
    /// Identifies the rows before the `filters`.
    base: String,
    filters: BTreeSet<String>,
    /// Identifies each column as a function of the base rows.
    pub(super) columns: Vec<String>,
    /// The casts in the plan that return NULL instead of failing.
    pub(super) try_casts: BTreeSet<String>,
    pub(super) calls_udf: bool,
}

impl Derivation {
    pub(super) fn of(plan: &Plan) -> Self {
        let mut inputs = Self::of_operands(plan);
        match &plan.node {
            Node::Scan { table, columns } => Self::of_scan(table, columns),
            Node::Shared { .. } | Node::ExactRetractions { .. } => inputs.swap_remove(0),
            Node::Calc { filter, projection, .. } => {
                let mut derivation = inputs.swap_remove(0);
                let conjuncts = derivation.operands("AND", filter.as_slice());
                derivation.filters.extend(conjuncts);
                derivation.columns = derivation.expressions(projection);
                derivation
            }
            _ => Self::of_operator(plan, &inputs),
        }
    }

    pub(super) fn of_operands(plan: &Plan) -> Vec<Self> {
        plan.node.operand_refs().into_iter().map(|operand| operand.property(Self::of)).collect()
    }

    pub(super) fn of_scan(table: &Table, read: &[usize]) -> Self {
        let is_positional = decodes_by_position(&table.options);
        let fields = Vec::from_iter(table.scanned());
        let column = |at: &usize| {
            let origin = match at.checked_sub(table.physical.len()) {
                Some(metadata) => format!("metadata {}", table.metadata[metadata].key),
                None if is_positional => format!("{} {at}", quoted(&fields[*at].name)),
                None => quoted(&fields[*at].name),
            };
            fingerprint(&format!("{origin} {}", type_text(&fields[*at].data_type)))
        };
        Self {
            base: fingerprint(&format!("{} {}", quoted(&table.state_name()), table_definition(table))),
            columns: read.iter().map(column).collect(),
            ..Self::default()
        }
    }

    /// Derives the derivation of a node that produces new rows.
    fn of_operator(plan: &Plan, inputs: &[Self]) -> Self {
        let mut derivation = Self::default();
        for (index, input) in inputs.iter().enumerate() {
            derivation.columns.extend(input.columns.iter().map(|column| format!("{index}.{column}")));
            derivation.try_casts.extend(input.try_casts.iter().cloned());
            derivation.calls_udf |= input.calls_udf;
        }

        let operation = match &plan.node {
            Node::Join { kind, condition, .. } => {
                format!("Join {} {:?}", kind_name(*kind), derivation.operands("AND", condition))
            }
            Node::LookupJoin { kind, condition, .. } => {
                format!("LookupJoin {} {:?}", kind_name(*kind), derivation.operands("AND", condition))
            }
            Node::Aggregate { keys, calls, .. } => {
                let keys = Vec::from_iter(keys.iter().map(|key| derivation.columns[*key].clone()));
                let operation = format!("Aggregate {:?}", BTreeSet::from_iter(&keys));
                let results = Vec::from_iter(calls.iter().map(|call| derivation.aggregate(call)));
                derivation.columns = [keys, results].concat();
                operation
            }
            // Any other node refers to its input by position, so it depends on all input columns.
            node => {
                derivation.calls_udf |= may_call_udf(node);
                format!("{} {:?}", positional_text(node), std::mem::take(&mut derivation.columns))
            }
        };

        derivation.base = fingerprint(&format!("{operation} {}", list(inputs.iter().map(Self::rows))));
        let column = |at: usize| match derivation.columns.get(at) {
            Some(column) => fingerprint(column),
            None => format!("#{at}"),
        };
        derivation.columns = (0..plan.schema.len()).map(column).collect();
        derivation
    }

    fn rows(&self) -> String {
        format!("{} {:?}", self.base, self.filters)
    }

    /// Identifies the rows, and their columns in order.
    pub(super) fn id(&self) -> String {
        fingerprint(&format!("{} {:?}", self.rows(), self.columns))
    }

    fn aggregate(&mut self, call: &AggregateCall) -> String {
        self.calls_udf |= call.of_user.is_some();
        let args = list(call.args.iter().map(|arg| self.columns[*arg].clone()));
        let filter = call.filter.map(|column| &self.columns[column]);
        format!("{} {} {args} {filter:?} {}", call.identity(), call.distinct, type_text(&call.data_type))
    }

    /// Identifies the operands of nested calls of a commutative and idempotent `operator`.
    fn operands(&mut self, operator: &str, exprs: &[ScalarExpr]) -> BTreeSet<String> {
        let mut operands = BTreeSet::new();
        let mut pending = Vec::from_iter(exprs);
        while let Some(expr) = pending.pop() {
            match expr {
                ScalarExpr::Call { function, args, .. } if *function == operator => pending.extend(args),
                _ => drop(operands.insert(self.expression(expr))),
            }
        }
        operands
    }

    fn expressions(&mut self, exprs: &[ScalarExpr]) -> Vec<String> {
        exprs.iter().map(|expr| self.expression(expr)).collect()
    }

    /// Identifies an expression over the columns.
    pub(super) fn expression(&mut self, expr: &ScalarExpr) -> String {
        if let Some(operand) = marked_operand(expr) {
            return self.expression(operand);
        }
        if let Some((call, _)) = split_label(expr) {
            return self.expression(call);
        }
        let text = match expr {
            ScalarExpr::Column { index, .. } => return self.columns[*index].clone(),
            ScalarExpr::Literal { .. } | ScalarExpr::Outer { .. } => expression(expr),
            // A retraction would miss a stored error value that has other names.
            ScalarExpr::Call { function, args, .. } => {
                self.call(function, args) + &recorded_names(expr).join(",")
            }
            ScalarExpr::User { function, args, .. } => {
                self.calls_udf = true;
                format!("{} {:?}", function.identity, self.expressions(args))
            }
            ScalarExpr::Cast { input, data_type, try_cast } => {
                let operand = self.expression(input);
                if input.data_type().kind == data_type.kind {
                    return operand;
                }
                if *try_cast {
                    self.try_casts.insert(format!("{operand} {data_type}"));
                }
                format!("cast {operand}")
            }
        };
        fingerprint(&format!("{text} {}", type_text(expr.data_type())))
    }

    fn call(&mut self, function: &str, args: &[ScalarExpr]) -> String {
        if matches!(function, "AND" | "OR") {
            return format!("{function} {:?}", self.operands(function, args));
        }

        let mut args = self.expressions(args);
        match function {
            "=" | "<>" => args.sort_unstable(),
            ">" | ">=" => {
                args.reverse();
                return format!("{} {args:?}", function.replace('>', "<"));
            }
            _ => {}
        }
        format!("{function} {args:?}")
    }
}

fn may_call_udf(node: &Node) -> bool {
    match node {
        Node::WindowAggregate { calls, .. } | Node::Over { calls, .. } => {
            calls.iter().any(|call| call.of_user.is_some())
        }
        Node::Values { .. } | Node::Unnest { .. } | Node::Match { .. } | Node::TemporalJoin { .. } => true,
        _ => false,
    }
}

fn positional_text(node: &Node) -> String {
    let mut node = node.clone();
    match &mut node {
        // TRY_CAST makes an argument nullable.
        Node::WindowAggregate { calls, .. } | Node::Over { calls, .. } => {
            for call in calls {
                call.data_type.nullable = true;
                call.arg_types.iter_mut().for_each(|data_type| data_type.nullable = true);
            }
        }
        Node::Predict { how, .. } => {
            let mut options = BTreeSet::from_iter(how.model.definition.options.iter().cloned());
            options.retain(|(name, _)| !is_credential(name) && name != "endpoint");
            return format!("{} {options:?}", node_text(&node));
        }
        _ => {}
    }
    node_text(&node)
}

pub(super) fn type_text(data_type: &DataType) -> String {
    data_type.clone().with_nullable(true).to_string()
}

/// Describes everything but the columns that determines how a table's rows are read or written.
pub(super) fn table_definition(table: &Table) -> String {
    let key = list(table.primary_key.iter().map(|at| quoted(&table.columns[*at].field.name)));
    if table.is_materialized() {
        return format!("{key} {}", table.is_changelog());
    }
    let partitions = list(table.partition_keys.iter().map(|at| quoted(&table.physical[*at].name)));
    format!("{} {:?} {key} {partitions}", connector_text(table), table.provider.row_options(&table.options))
}
