//! Validates a MATCH_RECOGNIZE node and translates it to its operator.

use std::cell::RefCell;

use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::pattern::{Condition as PlannedCondition, Expression, MatchValue, Pattern};
use streamkeeper_sql_expr::spec::{AggregateCall, SortKey};
use streamkeeper_sql_operators::match_recognize::row_condition::RowCondition;
use streamkeeper_sql_operators::match_recognize::values::MatchExpr;
use streamkeeper_sql_operators::match_recognize::{Condition, MatchRecognize, MatchSpec};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::{Plan, fields};

use super::Lowering;
use super::operators::reject_updating_input;
use super::stream::Stream;
use crate::physical::kind::OperatorKind;

impl Lowering<'_> {
    pub(super) fn match_recognize(
        &mut self,
        plan: &Plan,
        input: &Plan,
        (partition, order): (&[usize], &[SortKey]),
        pattern: &Pattern,
    ) -> Result<Stream, SqlError> {
        reject_updating_input(input, plan)?;

        let reject = |message| Err(SqlError::validation(message, Span::empty()));
        let is_time = |key: &&SortKey| input.schema[key.column].rowtime || input.schema[key.column].proctime;
        let Some(first) = order.first().filter(is_time) else {
            return reject("You must specify either rowtime or proctime for order by as the first one.");
        };
        if first.descending {
            return reject("Primary sort order of a streaming table must be ascending on time.");
        }

        let proctime = input.schema[first.column].proctime;
        if proctime && order.len() > 1 {
            return reject(
                "Secondary sort keys are not supported when MATCH_RECOGNIZE is ordered by processing time",
            );
        }

        let compiled = |expression: &Expression| {
            Ok::<_, SqlError>(MatchExpr {
                expr: self.compile(&expression.expr)?,
                reads: expression.reads.clone(),
                with_accumulators: None,
            })
        };
        let condition = |condition: &Option<PlannedCondition>| {
            Ok::<_, SqlError>(match condition {
                None => Condition::Any,
                Some(PlannedCondition::Column(column)) => Condition::Column(*column),
                Some(PlannedCondition::Of(expression)) => {
                    let with_accumulators =
                        use_accumulators(expression).as_ref().map(compiled).transpose()?;
                    Condition::Computed(MatchExpr {
                        with_accumulators: with_accumulators.map(Box::new),
                        ..compiled(expression)?
                    })
                }
            })
        };

        let spec = MatchSpec {
            input: fields(&input.schema),
            partition: partition.to_vec(),
            time: (!proctime).then_some(first.column),
            order: order[1..].to_vec(),
            elements: pattern.elements.clone(),
            conditions: pattern.conditions.iter().map(condition).collect::<Result<_, _>>()?,
            skip: pattern.skip,
            within_ms: pattern.within_ms,
            measures: pattern.measures.iter().map(compiled).collect::<Result<_, _>>()?,
            output: fields(&plan.schema),
        };

        let row_condition = |condition: &Option<PlannedCondition>| match condition {
            Some(PlannedCondition::Of(expression)) => {
                RowCondition::compile(&expression.expr, &expression.reads)
            }
            _ => None,
        };
        let row_conditions: Vec<_> = pattern.conditions.iter().map(row_condition).collect();

        let stream = self.build(input, false)?;
        let node = self.operator_node(plan, OperatorKind::Match, move |_| {
            Box::new(MatchRecognize::new(spec.clone()).with_row_conditions(row_conditions.clone()))
        });
        self.trace_rows(&node.uid, input, 0..input.schema.len(), &[]);
        Ok(self.distribute(plan, vec![stream], node))
    }
}

/// Rewrites the aggregate UDFs of a condition, which are bound as `f(ARRAY_AGG(ROW(x)))`, to calls of their
/// accumulators. Returns `None` if the condition has no such call.
fn use_accumulators(condition: &Expression) -> Option<Expression> {
    let reads = RefCell::new(Vec::new());
    let expr = condition.expr.rewrite(&|expr| {
        let mut reads = reads.borrow_mut();
        match &expr {
            // Each occurrence gets its own reference, because two UDFs can read the same array.
            ScalarExpr::Column { index, name, data_type } => {
                reads.push(condition.reads[*index].clone());
                ScalarExpr::Column {
                    index: reads.len() - 1,
                    name: name.clone(),
                    data_type: data_type.clone(),
                }
            }
            ScalarExpr::User { function, args, data_type }
                if function.evaluation.accumulation().is_some() =>
            {
                let [ScalarExpr::Column { index, name, .. }] = args.as_slice() else { return expr };
                let MatchValue::Aggregate(call) = &mut reads[*index].what else { return expr };
                if call.function != AggregateFunction::ArrayAgg {
                    return expr;
                }
                *call = AggregateCall {
                    data_type: data_type.clone(),
                    of_user: Some(function.clone()),
                    ..call.clone()
                };
                ScalarExpr::Column { index: *index, name: name.clone(), data_type: data_type.clone() }
            }
            _ => expr,
        }
    });

    let reads = reads.into_inner();
    let calls_accumulator =
        |value: &MatchValue| matches!(value, MatchValue::Aggregate(call) if call.of_user.is_some());
    reads.iter().any(|read| calls_accumulator(&read.what)).then_some(Expression { expr, reads })
}
