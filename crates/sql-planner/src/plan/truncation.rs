//! Finds integer arithmetic that drops a fraction in a query over inferred tables.
//!
//! As in Flink, the quotient, average and variance of integers are integers. A user who queries a file or a
//! DataFrame never chose these types, so the session warns and proposes the cast.
//!
//! Invariant: values of declared tables, and values that the query casts to an integer type, cause no
//! warning.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::expr::types::is_integer;
use streamkeeper_sql_expr::pattern::{Condition, MatchValue, Pattern};
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::columns::ColumnUse;
use super::dag::Rewrites;
use super::{Node, Plan};

/// Maximum number of expressions that the warning lists.
const MAX_LISTED_EXPRESSIONS: usize = 3;

/// Stands for an operand that is too complex to quote.
const ELIDED: &str = "…";

/// Builds one warning for all truncating expressions of a statement. The plans are not changed.
pub fn warning<'a>(plans: impl IntoIterator<Item = &'a mut Plan>) -> Option<String> {
    let mut search = TruncationFinder::default();
    for plan in plans.into_iter().filter(|plan| reads_inferred_table(plan)) {
        search.plan_lineage(plan, &mut Rewrites::default());
    }
    let fix = &search.found.first()?.fix;
    let mut listed: Vec<&str> =
        search.found.iter().take(MAX_LISTED_EXPRESSIONS).map(|found| &*found.text).collect();
    if search.found.len() > MAX_LISTED_EXPRESSIONS {
        listed.push(ELIDED);
    }
    Some(format!(
        "integer arithmetic drops the fraction of {}, as in Flink: the column types were inferred, and the \
         operands are integers. To keep the fraction, write {fix}",
        listed.join(", ")
    ))
}

fn reads_inferred_table(plan: &Plan) -> bool {
    let is_inferred = |plan: &Plan| matches!(&plan.node, Node::Scan { table, .. } if table.inferred);
    plan.nodes_with_lookups().into_iter().any(is_inferred)
}

/// The origin of a column or expression.
#[derive(Clone)]
struct Lineage {
    /// The text that stands for the value in the warning.
    text: String,
    /// Whether the value is computed from a table whose schema is inferred.
    is_inferred: bool,
}

impl Lineage {
    fn elided(is_inferred: bool) -> Self {
        Self { text: ELIDED.to_owned(), is_inferred }
    }
}

/// An expression that truncates its result, with a suggested replacement that does not.
#[derive(PartialEq)]
struct Truncation {
    text: String,
    fix: String,
}

#[derive(Default)]
struct TruncationFinder {
    found: Vec<Truncation>,
}

impl TruncationFinder {
    fn add(&mut self, text: String, fix: String) {
        let truncation = Truncation { text, fix };
        if self.found.len() <= MAX_LISTED_EXPRESSIONS && !self.found.contains(&truncation) {
            self.found.push(truncation);
        }
    }

    /// The lineage of each output column.
    fn plan_lineage(&mut self, plan: &mut Plan, rewrites: &mut Rewrites<Vec<Lineage>>) -> Vec<Lineage> {
        let mut input = Vec::new();
        for operand in plan.node.operand_refs() {
            input.extend(
                rewrites
                    .of(operand.clone(), |mut operand, rewrites| self.plan_lineage(&mut operand, rewrites)),
            );
        }

        let mut expressions = Vec::new();
        for column_use in plan.node.column_uses() {
            if let ColumnUse::Expression(expr) = column_use {
                expressions.push(self.expression_lineage(expr, &input));
            }
        }

        let copy = |origins: Vec<usize>| {
            let copied = origins.into_iter().filter_map(|at| input.get(at));
            copied.min_by_key(|lineage| !lineage.is_inferred).cloned().unwrap_or(Lineage::elided(false))
        };
        let mut output: Vec<Lineage> = plan.origins().into_iter().map(copy).collect();
        // The position of the first column that the node computes, and those columns.
        let (first, computed) = match &plan.node {
            Node::Scan { table, .. } => {
                let scanned = |name: &str| Lineage { text: identifier(name), is_inferred: table.inferred };
                (0, plan.schema.iter().map(|column| scanned(&column.name)).collect())
            }
            Node::Calc { .. } => (0, expressions),
            Node::Unnest { input, .. } => {
                let is_inferred = expressions.iter().any(|collection| collection.is_inferred);
                (input.schema.len(), vec![Lineage::elided(is_inferred); output.len()])
            }
            Node::Aggregate { input: rows, keys, calls, .. }
            | Node::WindowAggregate { input: rows, keys, calls, .. } => {
                (keys.len(), calls.iter().map(|call| self.aggregate_lineage(call, rows, &input)).collect())
            }
            Node::Over { input: rows, calls, .. } => (
                rows.schema.len(),
                calls.iter().map(|call| self.aggregate_lineage(call, rows, &input)).collect(),
            ),
            Node::Match { input: rows, partition, pattern, .. } => {
                (partition.len(), self.pattern_lineage(pattern, rows, &input))
            }
            _ => (0, Vec::new()),
        };
        output.iter_mut().skip(first).zip(computed).for_each(|(column, lineage)| *column = lineage);
        output
    }

    fn expression_lineage(&mut self, expr: &ScalarExpr, input: &[Lineage]) -> Lineage {
        let args: Vec<Lineage> =
            expr.children().iter().map(|arg| self.expression_lineage(arg, input)).collect();
        let is_inferred = args.iter().any(|arg| arg.is_inferred);
        match (expr, args.as_slice()) {
            (ScalarExpr::Column { index, .. }, _) => column_lineage(input, *index),
            (ScalarExpr::Literal { data_type, .. }, _) if is_integer(&data_type.kind) => {
                let typed = expr.to_string();
                Lineage { text: typed.split(':').next().unwrap_or(ELIDED).to_owned(), is_inferred: false }
            }
            // Implicit casts only widen. Any other cast states the type that the user wants.
            (ScalarExpr::Cast { input, data_type, .. }, [arg]) => {
                if is_widening(input.data_type(), data_type) { arg.clone() } else { Lineage::elided(false) }
            }
            (ScalarExpr::Call { function: "/", data_type, .. }, [left, right])
                if is_inferred && is_integer(&data_type.kind) =>
            {
                let left = &left.text;
                let right = &right.text;
                self.add(format!("{left} / {right}"), format!("CAST({left} AS DOUBLE) / {right}"));
                Lineage::elided(true)
            }
            _ => Lineage::elided(is_inferred),
        }
    }

    fn aggregate_lineage(&mut self, call: &AggregateCall, rows: &Plan, input: &[Lineage]) -> Lineage {
        let arg = match call.args.first() {
            Some(at) => column_lineage(input, *at),
            None => Lineage { text: "*".to_owned(), is_inferred: reads_inferred_table(rows) },
        };
        let name = call.function.sql_name();
        let distinct = if call.distinct { "DISTINCT " } else { "" };
        let text = format!("{name}({distinct}{})", arg.text);
        let divides = matches!(call.function, F::Avg | F::StddevPop | F::StddevSamp | F::VarPop | F::VarSamp);
        if divides && arg.is_inferred && is_integer(&call.data_type.kind) {
            self.add(text.clone(), format!("{name}({distinct}CAST({} AS DOUBLE))", arg.text));
        }
        Lineage { text, is_inferred: arg.is_inferred }
    }

    /// The lineage of each measure of a pattern, followed by the lineage of each condition.
    fn pattern_lineage(&mut self, pattern: &Pattern, rows: &Plan, input: &[Lineage]) -> Vec<Lineage> {
        let conditions = pattern.conditions.iter().flatten().filter_map(|condition| match condition {
            Condition::Of(expression) => Some(expression),
            Condition::Column(_) => None,
        });
        let mut output = Vec::new();
        for expression in pattern.measures.iter().chain(conditions) {
            let reads = expression.reads.iter().map(|read| match &read.what {
                MatchValue::First { column: at, .. } | MatchValue::Last { column: at, .. } => {
                    column_lineage(input, *at)
                }
                MatchValue::Aggregate(call) => self.aggregate_lineage(call, rows, input),
                MatchValue::Time(_) => Lineage::elided(false),
            });
            let reads: Vec<Lineage> = reads.collect();
            output.push(self.expression_lineage(&expression.expr, &reads));
        }
        output
    }
}

fn column_lineage(input: &[Lineage], at: usize) -> Lineage {
    input.get(at).cloned().unwrap_or(Lineage::elided(false))
}

fn is_widening(from: &DataType, to: &DataType) -> bool {
    let integers = [TypeKind::TinyInt, TypeKind::SmallInt, TypeKind::Int, TypeKind::BigInt];
    let width = |data_type: &DataType| integers.iter().position(|kind| *kind == data_type.kind);
    width(from).zip(width(to)).is_some_and(|(from, to)| from <= to)
}

/// A column name as SQL text.
fn identifier(name: &str) -> String {
    let is_plain =
        !name.starts_with(char::is_numeric) && name.chars().all(|c| c.is_alphanumeric() || c == '_');
    if is_plain { name.to_owned() } else { format!("`{}`", name.replace('`', "``")) }
}
