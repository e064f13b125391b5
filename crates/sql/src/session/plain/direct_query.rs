//! Computes the rows of a prepared write without a job: a `VALUES` list, or the table's row with a given key,
//! followed by filters and projections.
//!
//! Invariant: a lookup only narrows the scan. The whole `WHERE` clause is still applied to the row that it finds.

use arrow::array::{AsArray, RecordBatch};
use arrow::compute::{cast, concat_batches, filter_record_batch};
use arrow::datatypes::DataType as ArrowType;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::expr::postgres::PgType;
use streamkeeper_sql_expr::expr::{EvalContext, ExprRef, ScalarExpr, conjuncts};
use streamkeeper_sql_operators::materialized_table::TableTransaction;
use streamkeeper_sql_planner::plan::{Node, Plan, Table, fields};
use streamkeeper_types::schema::TypeKind;

use super::projection::{Projection, compile_over, evaluate, with_arguments};
use crate::analysis::table_keys::shape;

enum Source {
    /// One projection of the arguments for each row.
    Values(Vec<Projection>),
    Lookup {
        /// The value and the stored type of each key column.
        key: Vec<(ExprRef, ArrowType)>,
        columns: Vec<usize>,
    },
}

struct Step {
    filter: Option<ExprRef>,
    projection: Projection,
}

/// A compiled query that runs on the caller's thread.
pub(super) struct DirectQuery {
    source: Source,
    steps: Vec<Step>,
}

impl DirectQuery {
    /// Compiles the query of a write to `target`. Returns `None` if it needs a job.
    pub(super) fn compile(plan: &Plan, target: &Table, ctx: &EvalContext) -> Option<Self> {
        let mut steps = Vec::new();
        // The conditions of the steps so far, over the columns of `plan`.
        let mut conditions: Vec<ScalarExpr> = Vec::new();
        let mut plan = plan;
        while let Node::Calc { input, filter, projection } = &plan.node {
            let width = input.schema.len();
            steps.push(Step {
                filter: filter.as_ref().map(|filter| compile_over(filter, width, ctx)).transpose().ok()?,
                projection: Projection::new(projection, &fields(&plan.schema), width, ctx).ok()?,
            });

            conditions = conditions.iter().map(|condition| condition.inline_columns(projection)).collect();
            conditions.extend(filter.iter().flat_map(conjuncts));
            plan = input;
        }
        steps.reverse();

        let source = match &plan.node {
            Node::Values { rows } if !rows.is_empty() && !plan.schema.is_empty() => {
                let rows = rows.iter().map(|row| Projection::new(row, &fields(&plan.schema), 0, ctx).ok());
                Source::Values(rows.collect::<Option<_>>()?)
            }
            Node::Scan { table, columns } if table.path == target.path && !table.primary_key.is_empty() => {
                let key_part = |key_column: usize| {
                    let scanned = columns.iter().position(|column| *column == key_column)?;
                    let value = conditions.iter().find_map(|condition| required_value(condition, scanned))?;
                    Some((compile_over(value, 0, ctx).ok()?, table.physical[key_column].data_type.to_arrow()))
                };
                let key = shape(table).key.into_iter().map(key_part).collect::<Option<_>>()?;
                Source::Lookup { key, columns: columns.clone() }
            }
            _ => return None,
        };
        Some(Self { source, steps })
    }

    /// Returns the query's rows, or `None` if it has none. A lookup requires the table's lock.
    pub(super) fn run(
        &self,
        arguments: &RecordBatch,
        transaction: &TableTransaction,
    ) -> OperatorResult<Option<RecordBatch>> {
        let mut rows = match &self.source {
            Source::Values(rows) if rows.len() == 1 => rows[0].apply(arguments)?,
            Source::Values(rows) => {
                let batches =
                    rows.iter().map(|row| row.apply(arguments)).collect::<OperatorResult<Vec<_>>>()?;
                concat_batches(&rows[0].schema, &batches)?
            }
            Source::Lookup { key, columns } => {
                // A value outside the range of its column becomes NULL, which no key contains.
                let values = key
                    .iter()
                    .map(|(value, stored_type)| Ok(cast(&evaluate(value, arguments)?, stored_type)?));
                transaction.look_up(values.collect::<OperatorResult<_>>()?)?.project(columns)?
            }
        };

        for Step { filter, projection } in &self.steps {
            rows = with_arguments(&rows, arguments)?;
            if let Some(filter) = filter {
                rows = filter_record_batch(&rows, evaluate(filter, &rows)?.as_boolean())?;
            }
            if rows.num_rows() == 0 {
                return Ok(None);
            }
            rows = projection.apply(&rows)?;
        }
        Ok(Some(rows))
    }
}

/// The only value of a column for which `condition` can hold, if it is an equality with a constant or an argument.
fn required_value(condition: &ScalarExpr, column: usize) -> Option<&ScalarExpr> {
    let ScalarExpr::Call { function: "=", args, .. } = condition else { return None };
    let [left, right] = &args[..] else { return None };

    [(left, right), (right, left)].into_iter().find_map(|(side, value)| {
        let operand = if let ScalarExpr::Cast { input, .. } = side { input } else { side };
        let is_column = matches!(operand, ScalarExpr::Column { index, .. } if *index == column);
        let is_exact = [side, value]
            .iter()
            .all(|wider| preserves_identity(&operand.data_type().kind, &wider.data_type().kind));
        (is_column && is_exact && value.is_constant()).then_some(value)
    })
}

/// Whether two values of the type `from` are equal as values of the type `to` only if they are the same key.
fn preserves_identity(from: &TypeKind, to: &TypeKind) -> bool {
    use TypeKind as T;
    match (from, to) {
        (T::Varchar(from), T::Varchar(to)) | (T::Varbinary(from), T::Varbinary(to)) => from <= to,
        (T::Timestamp(from), T::Timestamp(to)) | (T::TimestampLtz(from), T::TimestampLtz(to)) => from <= to,
        (T::Decimal { scale: from, .. }, T::Decimal { scale: to, .. }) => from <= to,
        (T::Boolean | T::Date, _) => from == to,
        _ => {
            PgType::of(from).is_integer() && PgType::of(to).is_integer() && PgType::of(from) <= PgType::of(to)
        }
    }
}
