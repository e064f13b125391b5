//! Extracts subqueries from expressions. Each is replaced by an internal column name that users cannot write;
//! [`super::subquery`] computes these columns.
//!
//! Invariant: an IN subquery is listed after the subqueries in its left operand, so that the operand can read
//! their columns.

use std::ops::ControlFlow;

use sqlparser::ast::{self, BinaryOperator, Expr, Ident, InTarget, Query, Spanned, UnaryOperator};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_parser::parser::{parse_expression, walk};

use super::aggregate::is_aggregate;
use crate::plan::correlated::SUBQUERY_COLUMN;

/// Prefix of the columns of subqueries that are computed before an aggregation.
const INPUT_COLUMN: &str = "$input";
/// Prefix of the columns of subqueries inside aggregate calls that were lifted out of a subquery.
const LIFTED_COLUMN: &str = "$input$lifted";

/// A subquery in an expression.
#[derive(Debug, Clone)]
pub(super) enum Subquery {
    Scalar(Box<Query>),
    Exists(Box<Query>),
    In(Box<Expr>, Box<Query>),
}

/// A subquery that has been replaced by a column.
pub(super) struct ExtractedSubquery {
    pub(super) column: String,
    pub(super) subquery: Subquery,
    pub(super) span: Span,
    /// The value that the subquery must have for a row to pass the condition. It is set only if the subquery
    /// is a whole conjunct. A semi join or an anti join can then drop the other rows.
    pub(super) required: Option<bool>,
    /// Whether a conjunct of the condition compares with the subquery, so that every row uses its value.
    pub(super) is_compared: bool,
}

impl ExtractedSubquery {
    /// The left operand of IN, which belongs to the enclosing query.
    pub(super) fn operand(&mut self) -> Option<&mut Expr> {
        match &mut self.subquery {
            Subquery::In(operand, _) => Some(operand),
            Subquery::Scalar(_) | Subquery::Exists(_) => None,
        }
    }
}

/// Whether `name` is the generated column name of a subquery in the select list or in a condition.
pub(super) fn is_subquery_column(name: &str) -> bool {
    name.starts_with(SUBQUERY_COLUMN)
}

pub(super) fn has_subquery(expr: &Expr) -> bool {
    super::from::reject_subqueries(expr).is_err()
}

/// Recognizes a subquery expression. Returns the subquery and whether it is negated.
pub(super) fn subquery(expr: &Expr) -> Option<(Subquery, bool)> {
    match expr {
        Expr::Nested(inner) => subquery(inner).filter(|(found, _)| !matches!(found, Subquery::Scalar(_))),
        Expr::UnaryOp { op: UnaryOperator::Not, expr } => match subquery(expr)? {
            (Subquery::Scalar(_), _) => None,
            (found, negated) => Some((found, !negated)),
        },
        Expr::Exists { subquery, negated } => Some((Subquery::Exists(subquery.clone()), *negated)),
        Expr::In { expr, target: InTarget::Subquery(subquery), negated, .. } => {
            Some((Subquery::In(expr.clone(), subquery.clone()), *negated))
        }
        Expr::AnyOp { left, compare_op: BinaryOperator::Eq, right, .. } => match &**right {
            Expr::Subquery(query) => Some((Subquery::In(left.clone(), query.clone()), false)),
            _ => None,
        },
        Expr::AllOp { left, compare_op: BinaryOperator::NotEq, right } => match &**right {
            Expr::Subquery(query) => Some((Subquery::In(left.clone(), query.clone()), true)),
            _ => None,
        },
        Expr::Subquery(query) => Some((Subquery::Scalar(query.clone()), false)),
        _ => None,
    }
}

/// Splits `expr` into its conjuncts, the operands of its AND chain.
pub(super) fn ast_conjuncts(expr: &Expr) -> Vec<&Expr> {
    let mut pending = vec![expr];
    let mut parts = Vec::new();
    while let Some(expr) = pending.pop() {
        match expr {
            Expr::BinaryOp { left, op: BinaryOperator::And, right } => pending.extend([&**right, &**left]),
            Expr::Nested(inner) if matches!(**inner, Expr::BinaryOp { op: BinaryOperator::And, .. }) => {
                pending.push(inner);
            }
            other => parts.push(other),
        }
    }
    parts
}

/// Extracts all subqueries of these expressions.
pub(super) fn extract<'e>(exprs: impl IntoIterator<Item = &'e mut Expr>) -> Vec<ExtractedSubquery> {
    let mut extractor = Extractor { prefix: SUBQUERY_COLUMN, found: Vec::new(), replaced: None };
    exprs.into_iter().for_each(|expr| extractor.extract(expr));
    extractor.found
}

/// Extracts the subqueries in the aggregate calls that [`super::outer_aggregates::lift`] has returned.
pub(super) fn extract_lifted(calls: &mut [Expr]) -> Vec<ExtractedSubquery> {
    let mut extractor = Extractor { prefix: LIFTED_COLUMN, found: Vec::new(), replaced: None };
    calls.iter_mut().for_each(|call| extractor.extract(call));
    extractor.found
}

/// Extracts the subqueries that an aggregation reads. These are the subqueries in its grouping keys,
/// including their repetitions in `exprs`, and the subqueries in aggregate arguments.
pub(super) fn extract_aggregated<'e>(
    keys: &mut [Expr],
    exprs: impl IntoIterator<Item = &'e mut Expr>,
) -> Vec<ExtractedSubquery> {
    let mut extractor = Extractor { prefix: INPUT_COLUMN, found: Vec::new(), replaced: Some(Vec::new()) };
    keys.iter_mut().for_each(|key| extractor.extract(key));
    let key_subqueries = extractor.replaced.clone().unwrap_or_default();
    for expr in exprs {
        let _: ControlFlow<()> = visit_own_expressions(expr, Order::OutermostFirst, |part| {
            let is_call = matches!(part, Expr::Function(function) if is_aggregate(function));
            if is_call || key_subqueries.iter().any(|(original, _)| original == part) {
                extractor.extract(part);
            }
            ControlFlow::Continue(())
        });
    }
    extractor.found
}

/// Marks each extracted IN subquery as required if it is a whole conjunct of `condition`. Also marks the
/// subqueries that a conjunct compares with.
pub(super) fn mark_required(condition: &Expr, subqueries: &mut [ExtractedSubquery]) {
    for mut part in ast_conjuncts(condition) {
        mark_compared(part, subqueries);

        let mut value = true;
        while let Expr::Nested(inner) | Expr::UnaryOp { op: UnaryOperator::Not, expr: inner } = part {
            value ^= matches!(part, Expr::UnaryOp { .. });
            part = inner;
        }
        let Expr::Identifier(name) = part else { continue };
        if let Some(found) = subqueries.iter_mut().find(|found| found.column == name.value)
            // Skip IN with a literal operand: earlier releases plan it as a boolean column, and the plan must
            // not change.
            && found.operand().is_some_and(|operand| !matches!(operand, Expr::Value(_)))
        {
            found.required = Some(value);
        }
    }
}

fn mark_compared(conjunct: &Expr, subqueries: &mut [ExtractedSubquery]) {
    let mut pending = vec![conjunct];
    while let Some(expr) = pending.pop() {
        match expr {
            Expr::BinaryOp { op: BinaryOperator::And | BinaryOperator::Or, .. } => {}
            Expr::BinaryOp { left, right, .. } => pending.extend([&**left, &**right]),
            Expr::Between { expr, low, high, .. } => pending.extend([&**expr, &**low, &**high]),
            Expr::Nested(inner) | Expr::Cast { expr: inner, .. } => pending.push(inner),
            Expr::Identifier(name) => {
                subqueries.iter_mut().for_each(|found| found.is_compared |= found.column == name.value);
            }
            _ => {}
        }
    }
}

struct Extractor {
    prefix: &'static str,
    found: Vec<ExtractedSubquery>,
    /// Each original expression with its replacement. This is `Some` only if equal subqueries are to share a
    /// column.
    replaced: Option<Vec<(Expr, Expr)>>,
}

impl Extractor {
    fn extract(&mut self, expr: &mut Expr) {
        // Visit the outermost subqueries first, so that nested subqueries are not extracted separately.
        let _: ControlFlow<()> = visit_own_expressions(expr, Order::OutermostFirst, |part| {
            self.replace(part);
            ControlFlow::Continue(())
        });
    }

    fn replace(&mut self, expr: &mut Expr) {
        if matches!(expr, Expr::Nested(_) | Expr::UnaryOp { .. }) {
            return;
        }
        if let Some((_, replacement)) = self.replaced.iter().flatten().find(|(original, _)| original == expr)
        {
            *expr = replacement.clone();
            return;
        }
        let replacement = if let Some(mut compared) = rewrite_quantified(expr, false) {
            self.extract(&mut compared);
            compared
        } else if let Some((subquery, negated)) = subquery(expr) {
            let name = self.add(subquery, expr.span());
            if negated { Expr::UnaryOp { op: UnaryOperator::Not, expr: Box::new(name) } } else { name }
        } else {
            return;
        };
        if let Some(replaced) = &mut self.replaced {
            replaced.push((expr.clone(), replacement.clone()));
        }
        *expr = replacement;
    }

    /// Records a subquery, and returns a reference to its column.
    fn add(&mut self, mut subquery: Subquery, span: Span) -> Expr {
        if let Subquery::In(operand, _) = &mut subquery {
            self.extract(operand);
        }
        let column = format!("{}{}", self.prefix, self.found.len());
        let name = Expr::Identifier(Ident::with_span(span, &column));
        self.found.push(ExtractedSubquery { column, subquery, span, required: None, is_compared: false });
        name
    }
}

/// Rewrites a comparison with ANY or ALL to comparisons with the subquery's minimum or maximum. For example,
/// `x > ANY (query)` is `x > MIN(…)` if the query has rows and none is NULL. `only_true` means that the
/// caller treats NULL as FALSE.
pub(super) fn rewrite_quantified(expr: &Expr, only_true: bool) -> Option<Expr> {
    let (left, op, right, is_all) = match expr {
        Expr::AnyOp { left, compare_op, right, .. } => (left, compare_op, right, false),
        Expr::AllOp { left, compare_op, right } => (left, compare_op, right, true),
        _ => return None,
    };
    let Expr::Subquery(query) = &**right else { return None };

    let select_from_query = |value: &str| format!("(SELECT {value} FROM (SELECT 1) AS `$q`(`$v`))");
    let compared = |extreme: &str| format!("`$x` {op} {}", select_from_query(&format!("{extreme}(`$v`)")));
    let holds = match (op, is_all) {
        (BinaryOperator::Gt | BinaryOperator::GtEq, false)
        | (BinaryOperator::Lt | BinaryOperator::LtEq, true) => compared("MIN"),
        (BinaryOperator::Gt | BinaryOperator::GtEq, true)
        | (BinaryOperator::Lt | BinaryOperator::LtEq, false) => compared("MAX"),
        (BinaryOperator::NotEq, false) => format!("{} OR {}", compared("MIN"), compared("MAX")),
        (BinaryOperator::Eq, true) => format!("{} AND {}", compared("MIN"), compared("MAX")),
        _ => return None,
    };

    let text = if only_true && !is_all {
        holds
    } else {
        let rows = select_from_query("COUNT(*)");
        let values = select_from_query("COUNT(`$v`)");
        // The result is unknown if a NULL in the query could change it.
        let (empty, open) = if is_all { ("TRUE", "") } else { ("FALSE", "NOT ") };
        format!(
            "CASE WHEN {rows} = 0 THEN {empty} WHEN {open}({holds}) AND {rows} <> {values} THEN NULL ELSE {holds} END"
        )
    };

    let mut compared = parse_expression(&text).ok()?;
    let _ = walk::visit_mut(&mut compared, &mut OperandSubstitution { left, query });
    Some(Expr::Nested(Box::new(compared)))
}

/// Substitutes the operands of a comparison for the placeholders `$x` and `$q`.
struct OperandSubstitution<'a> {
    left: &'a Expr,
    query: &'a Query,
}

impl ast::VisitorMut for OperandSubstitution<'_> {
    type Break = ();

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        if matches!(expr, Expr::Identifier(name) if name.value == "$x") {
            *expr = self.left.clone();
        }
        ControlFlow::Continue(())
    }

    fn post_visit_table_factor(&mut self, factor: &mut ast::TableFactor) -> ControlFlow<()> {
        if let ast::TableFactor::Derived { subquery, alias: Some(alias), .. } = factor
            && alias.name.value == "$q"
        {
            **subquery = self.query.clone();
        }
        ControlFlow::Continue(())
    }
}

/// Whether an expression is visited before or after its operands.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    OutermostFirst,
    InnermostFirst,
}

/// Visits the parts of an expression that are outside of its subqueries.
pub(super) fn visit_own_expressions<B>(
    expr: &mut Expr,
    order: Order,
    visit: impl FnMut(&mut Expr) -> ControlFlow<B>,
) -> ControlFlow<B> {
    let mut visitor = OwnExpressions { order, visit, depth: 0, result: None };
    let _ = walk::visit_mut(expr, &mut visitor);
    visitor.result.map_or(ControlFlow::Continue(()), ControlFlow::Break)
}

struct OwnExpressions<F, B> {
    order: Order,
    visit: F,
    /// The number of enclosing subqueries.
    depth: usize,
    result: Option<B>,
}

impl<B, F: FnMut(&mut Expr) -> ControlFlow<B>> OwnExpressions<F, B> {
    fn visit_if_own(&mut self, order: Order, expr: &mut Expr) -> ControlFlow<()> {
        if self.depth == 0 && self.order == order {
            self.result = (self.visit)(expr).break_value();
        }
        if self.result.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl<B, F: FnMut(&mut Expr) -> ControlFlow<B>> ast::VisitorMut for OwnExpressions<F, B> {
    type Break = ();

    fn pre_visit_query(&mut self, _: &mut Query) -> ControlFlow<()> {
        self.depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<()> {
        self.depth -= 1;
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        self.visit_if_own(Order::OutermostFirst, expr)
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
        self.visit_if_own(Order::InnermostFirst, expr)
    }
}
