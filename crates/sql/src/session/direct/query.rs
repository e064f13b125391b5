//! Compiles a query that needs no job: a `VALUES` list or a narrow read of one table, followed by filters,
//! projections and sorts.
//!
//! The caller [sets the arguments](streamkeeper_sql_expr::expr::parameter::set_arguments), and reads the table.

use std::sync::Arc;

use arrow::array::{AsArray, RecordBatch};
use arrow::compute::{concat_batches, filter_record_batch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::expr::parameter::compile_with_arguments;
use streamkeeper_sql_expr::expr::{EvalContext, ExprRef, ScalarExpr, and_all, conjuncts};
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_sql_operators::sort::sort_batch;
use streamkeeper_sql_planner::plan::{Node, Plan, Table, fields};

use super::indexes::{IndexCondition, first_rows};
use super::keys::{KeyCondition, Keys};
use super::projection::{Projection, SINGLE_ROW, evaluate};
use crate::analysis::table_keys::shape;

pub(in crate::session) enum Source {
    /// One projection of the arguments for each row.
    Values(Vec<Projection>),
    Table(TableRead),
}

/// A read of some rows of a materialized or plain table.
pub(in crate::session) struct TableRead {
    pub(in crate::session) table: Arc<Table>,
    pub(super) shape: Shape,
    /// The positions of the columns to read.
    pub(in crate::session) columns: Vec<usize>,
    pub(super) access: Access,
}

pub(super) enum Access {
    Keys(KeyCondition),
    Index(Box<IndexCondition>),
}

impl TableRead {
    /// Whether the read is by one value of a declared primary key.
    pub(in crate::session) fn is_by_one_key(&self) -> bool {
        !self.table.primary_key.is_empty() && matches!(&self.access, Access::Keys(keys) if keys.is_one_key())
    }

    pub(in crate::session) fn keys(&self) -> OperatorResult<Keys> {
        match &self.access {
            Access::Keys(keys) => keys.keys(&self.shape),
            Access::Index(_) => Ok(Keys::TooMany),
        }
    }
}

enum Step {
    Filter(ExprRef),
    Project(Projection),
    Sort { order: Vec<SortKey>, offset: u64, fetch: Option<u64> },
}

/// A compiled query that runs on the caller's thread.
pub(in crate::session) struct DirectQuery {
    pub(in crate::session) source: Source,
    steps: Vec<Step>,
}

/// Whether a plan only filters, projects and sorts the rows of a materialized or plain table.
pub(in crate::session) fn reads_one_table(mut plan: &Plan) -> bool {
    while let Node::Calc { input, .. } | Node::Sort { input, .. } = &plan.node {
        plan = input;
    }
    matches!(&plan.node, Node::Scan { table, .. } if table.is_materialized() && !table.is_changelog())
}

/// Evaluates the rows of a [`Source::Values`].
pub(in crate::session) fn values(rows: &[Projection]) -> OperatorResult<RecordBatch> {
    if let [row] = rows {
        return row.apply(&SINGLE_ROW);
    }
    let batches = rows.iter().map(|row| row.apply(&SINGLE_ROW)).collect::<OperatorResult<Vec<_>>>()?;
    Ok(concat_batches(&rows[0].schema, &batches)?)
}

impl DirectQuery {
    /// Compiles an optimized plan. Returns `None` if it needs a job.
    pub(in crate::session) fn compile(plan: &Plan, ctx: &EvalContext) -> Option<Self> {
        match &plan.node {
            Node::Values { rows } if !rows.is_empty() && !plan.schema.is_empty() => {
                let rows = rows.iter().map(|row| Projection::new(row, &fields(&plan.schema), ctx).ok());
                Some(Self { source: Source::Values(rows.collect::<Option<_>>()?), steps: Vec::new() })
            }
            Node::Scan { table, columns } if reads_one_table(plan) => {
                Self::compile_scan(table, columns, &[], ctx)
            }
            Node::Calc { input, filter, projection } => {
                let conditions: Vec<_> = filter.iter().flat_map(conjuncts).collect();
                let mut query = match &input.node {
                    Node::Scan { table, columns } if reads_one_table(input) => {
                        Self::compile_scan(table, columns, &conditions, ctx)?
                    }
                    _ => Self::compile(input, ctx)?.with_filter(conditions, ctx)?,
                };
                query
                    .steps
                    .push(Step::Project(Projection::new(projection, &fields(&plan.schema), ctx).ok()?));
                Some(query)
            }
            Node::Sort { input, order, offset, fetch } => {
                let mut query = Self::compile(input, ctx)?;
                if let Source::Table(TableRead { access: Access::Index(index), .. }) = &mut query.source
                    && let Some(first_rows) = first_rows(plan)
                {
                    index.first_rows = Some(first_rows);
                }
                query.steps.push(Step::Sort { order: order.clone(), offset: *offset, fetch: *fetch });
                Some(query)
            }
            _ => None,
        }
    }

    fn compile_scan(
        table: &Arc<Table>,
        columns: &[usize],
        conditions: &[ScalarExpr],
        ctx: &EvalContext,
    ) -> Option<Self> {
        let shape = shape(table);
        let (access, remaining) = match KeyCondition::compile(&shape, columns, conditions, ctx) {
            Some((keys, remaining)) => (Access::Keys(keys), remaining),
            None => (Access::Index(Box::new(IndexCondition::new(conditions, ctx))), conditions.to_vec()),
        };
        let read = TableRead { table: table.clone(), shape, columns: columns.to_vec(), access };
        Self { source: Source::Table(read), steps: Vec::new() }.with_filter(remaining, ctx)
    }

    fn with_filter(mut self, conditions: Vec<ScalarExpr>, ctx: &EvalContext) -> Option<Self> {
        if !conditions.is_empty() {
            self.steps.push(Step::Filter(compile_with_arguments(&and_all(conditions), ctx).ok()?));
        }
        Some(self)
    }

    /// The number of rows that pass the filter of the scan.
    pub(super) fn count_matches(&self, rows: &RecordBatch) -> OperatorResult<usize> {
        match self.steps.first() {
            Some(Step::Filter(filter)) => Ok(evaluate(filter, rows)?.as_boolean().true_count()),
            _ => Ok(rows.num_rows()),
        }
    }

    /// Computes the result from the rows of the source. Returns `None` if it is empty.
    pub(in crate::session) fn apply(&self, mut rows: RecordBatch) -> OperatorResult<Option<RecordBatch>> {
        for step in &self.steps {
            if rows.num_rows() == 0 {
                break;
            }
            rows = match step {
                Step::Filter(filter) => filter_record_batch(&rows, evaluate(filter, &rows)?.as_boolean())?,
                Step::Project(projection) => projection.apply(&rows)?,
                Step::Sort { order, offset, fetch } => sort_batch(rows, order, *offset, *fetch)?,
            };
        }
        Ok(Some(rows).filter(|rows| rows.num_rows() > 0))
    }
}
