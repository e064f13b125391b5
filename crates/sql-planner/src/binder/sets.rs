//! Binds the set operations UNION, INTERSECT and EXCEPT.
//!
//! Invariant: NULLs compare equal, as in GROUP BY, which is used to match the rows of the two inputs.

use sqlparser::ast::{SetExpr, SetOperator, SetQuantifier, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::failed_results::OnFailure;
use streamkeeper_sql_expr::expr::{FunctionError, ScalarExpr, call, common_type, literal_int, literal_null};
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::union_all_branches;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::aggregate::AggregationPlan;
use super::{Binder, cast_columns};
use crate::plan::{Column, Node, Plan, PlanRef, Schema, all_columns, column};

impl Binder<'_> {
    pub(super) fn set_operation(
        &mut self,
        (left, right): (&SetExpr, &SetExpr),
        operator: SetOperator,
        quantifier: SetQuantifier,
        span: Span,
    ) -> Result<Plan, SqlError> {
        let all = quantifier == SetQuantifier::All;
        match operator {
            SetOperator::Union => {
                debug_assert!(!all, "UNION ALL is bound as a chain");
                let sides = self.set_operands(left, right, span)?;
                Ok(self.distinct(union_all(sides, "UNION ALL", span)?))
            }
            SetOperator::Intersect | SetOperator::Except => {
                let sides = self.set_operands(left, right, span)?;
                self.intersect_or_except(sides, operator == SetOperator::Intersect, all, span)
            }
            other => Err(SqlError::unsupported(format!("{other}{}", if all { " ALL" } else { "" }), span)),
        }
    }

    /// Binds the branches of a UNION ALL from left to right, which is the order in which their types are unified.
    pub(super) fn union_all_chain(&mut self, chain: &SetExpr) -> Result<Plan, SqlError> {
        let branches = union_all_branches(chain);
        let mut union = self.set_expr(branches[0])?;
        let mut span = branches[0].span();
        for branch in &branches[1..] {
            span = span.union(&branch.span());
            let right = self.set_expr(branch)?;
            union = union_all(self.with_unified_types([union, right], span)?, "UNION ALL", span)?;
        }
        Ok(union)
    }

    fn set_operands(&mut self, left: &SetExpr, right: &SetExpr, span: Span) -> Result<[Plan; 2], SqlError> {
        let sides = [self.set_expr(left)?, self.set_expr(right)?];
        self.with_unified_types(sides, span)
    }
}

/// Builds a UNION ALL, which has the column names of the left input.
fn union_all([left, right]: [Plan; 2], operator: &str, span: Span) -> Result<Plan, SqlError> {
    if left.schema.len() != right.schema.len() {
        return Err(SqlError::validation(
            format!(
                "Column count mismatch in {operator}: {} on the left, {} on the right",
                left.schema.len(),
                right.schema.len()
            ),
            span,
        ));
    }
    let mut schema: Schema = Vec::new();
    for (i, (l, r)) in left.schema.iter().zip(&right.schema).enumerate() {
        let types = [l.data_type.clone(), r.data_type.clone()];
        let data_type = common_type(&types).ok_or_else(|| {
            SqlError::validation(
                format!(
                    "Type mismatch in column {} of {operator}: {} on the left, {} on the right",
                    i + 1,
                    l.data_type,
                    r.data_type
                ),
                span,
            )
        })?;
        schema.push(Column {
            rowtime: l.rowtime && r.rowtime,
            grouped_time: l.is_event_time() && r.is_event_time() && !(l.rowtime && r.rowtime),
            proctime: l.proctime && r.proctime,
            window: l.window.filter(|w| r.window == Some(*w)),
            is_inferred: l.is_inferred || r.is_inferred,
            ..Column::new(l.name.clone(), data_type)
        });
    }
    let mut inputs = Vec::new();
    for side in [left, right] {
        let side = cast_columns(side, &schema, span)?;
        match side.node {
            Node::Union { inputs: nested } if inputs.is_empty() => inputs = nested,
            Node::Union { inputs: nested } => inputs.extend(nested),
            _ => inputs.push(PlanRef::new(side)),
        }
    }
    Ok(Plan { node: Node::Union { inputs }, schema })
}

impl Binder<'_> {
    /// Removes duplicate rows.
    pub(super) fn distinct(&self, plan: Plan) -> Plan {
        let names: Vec<String> = plan.schema.iter().map(|c| c.name.clone()).collect();
        let columns = all_columns(&plan.schema);
        let AggregationPlan { plan, keys: groups, .. } = self.grouped(plan, &columns, &[]);
        let projection = groups.iter().map(|group| column(&plan.schema, *group)).collect();
        plan.calc(None, projection, names)
    }

    /// Builds an INTERSECT if `is_intersect` is set, and an EXCEPT otherwise. INTERSECT ALL emits a row as
    /// often as the smaller of its counts in the two inputs. EXCEPT ALL uses the difference of the counts.
    fn intersect_or_except(
        &self,
        [left, right]: [Plan; 2],
        is_intersect: bool,
        all: bool,
        span: Span,
    ) -> Result<Plan, SqlError> {
        let operator = if is_intersect { "INTERSECT" } else { "EXCEPT" };

        // Each side gets a marker column that is NULL in the rows of the other side. The marker's maximum
        // changes only once, however many duplicates arrive.
        let int = DataType::from(TypeKind::Int);
        let marked = |plan: Plan, marks: [ScalarExpr; 2]| {
            let names = plan.schema.iter().map(|c| c.name.clone()).chain(["$left".into(), "$right".into()]);
            let names = names.collect();
            let projection = all_columns(&plan.schema).into_iter().chain(marks).collect();
            plan.calc(None, projection, names)
        };
        let null = || literal_null(int.clone());
        let sides = [marked(left, [literal_int(1), null()]), marked(right, [null(), literal_int(1)])];
        let union = union_all(sides, operator, span)?;
        let width = union.schema.len() - 2;

        let mark = |at: usize| AggregateCall {
            function: if all { AggregateFunction::Count } else { AggregateFunction::Max },
            args: vec![at],
            arg_types: vec![int.clone()],
            distinct: false,
            filter: None,
            data_type: if all { DataType::from(TypeKind::BigInt).not_null() } else { int.clone() },
            name: union.schema[at].name.clone(),
            origin: String::new(),
            narrower_origin: None,
            on_failure: OnFailure::DropRow,
            is_strict: false,
            of_user: None,
        };
        let calls = vec![mark(width), mark(width + 1)];
        let plan = self.grouped_by_columns(union, width, calls);

        if all {
            return repeat_rows(plan, width, is_intersect, span);
        }

        let test_marker = |at, test: &str| call(test, vec![column(&plan.schema, at)]);
        let in_right = if is_intersect { "IS NOT NULL" } else { "IS NULL" };
        let invalid = |error: FunctionError| error.at(span);
        let conditions = vec![
            test_marker(width, "IS NOT NULL").map_err(invalid)?,
            test_marker(width + 1, in_right).map_err(invalid)?,
        ];
        let plan = plan.filter(conditions);

        Ok(plan.first_columns(width))
    }
}

/// Repeats each row according to the two count columns that follow its first `width` columns. The number of
/// copies is the minimum of the counts if `is_intersect` is set, and their difference otherwise.
fn repeat_rows(plan: Plan, width: usize, is_intersect: bool, span: Span) -> Result<Plan, SqlError> {
    let left = column(&plan.schema, width);
    let right = column(&plan.schema, width + 1);
    let times = if is_intersect { call("LEAST", vec![left, right]) } else { call("-", vec![left, right]) };
    let collection = times.and_then(|times| call("$REPEATED", vec![times]));
    let collection = collection.map_err(|error| error.at(span))?;
    let mut schema = plan.schema.clone();
    schema.push(Column::new("$repeated", TypeKind::Boolean.into()));
    let node = Node::Unnest { input: PlanRef::new(plan), collection, outer: false, with_ordinality: false };
    let plan = Plan { node, schema };
    Ok(plan.first_columns(width))
}
