//! A plan whose errors have not been raised yet, and the rules for the nodes that only forward them.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::error_rows::ERROR_COLUMN_PREFIX;
use streamkeeper_sql_expr::expr::error_values::{checked, first_error, split_checked};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_types::schema::DataType;

use crate::plan::columns::ColumnUse;
use crate::plan::{Column, Node, Plan, PlanRef, Schema, all_columns, column};

/// A plan whose original columns are followed by columns of error values.
#[derive(Clone)]
pub(crate) struct UncheckedPlan {
    pub(crate) plan: Plan,
    /// For each original column, the position of its error column.
    pub(crate) errors: Vec<Option<usize>>,
    /// The position of the error that leaves open whether the row exists, such as that of a filter.
    pub(crate) row_error: Option<usize>,
}

pub(super) fn error_column(position: usize) -> Column {
    Column::new(format!("{ERROR_COLUMN_PREFIX}{position}"), DataType::string())
}

impl UncheckedPlan {
    /// Wraps a plan that has no error columns.
    pub(crate) fn plain(plan: Plan) -> Self {
        Self { errors: vec![None; plan.schema.len()], row_error: None, plan }
    }

    /// Builds a Calc. Each output that is a check is split into its value and an error column.
    pub(super) fn calc(
        input: Plan,
        filter: Option<ScalarExpr>,
        outputs: &[ScalarExpr],
        row_error: Option<ScalarExpr>,
        mut schema: Schema,
    ) -> Self {
        let mut error_values = Vec::new();
        let mut append_error = |error: ScalarExpr| {
            error_values.push(error);
            schema.push(error_column(schema.len()));
            schema.len() - 1
        };

        let mut projection = Vec::new();
        let mut errors = Vec::new();
        for output in outputs {
            let check = split_checked(output);
            projection.push(check.map_or(output, |(_, value)| value).clone());
            errors.push(check.map(|(error, _)| append_error(error.clone())));
        }
        let row_error = row_error.map(append_error);

        projection.extend(error_values);
        let node = Node::Calc { input: PlanRef::new(input), filter, projection };
        Self { plan: Plan { node, schema }, errors, row_error }
    }

    /// The number of original columns.
    pub(crate) fn width(&self) -> usize {
        self.errors.len()
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.row_error.is_some() || self.errors.iter().any(Option::is_some)
    }

    /// The first error of the row and of its `columns`, as an expression on the plan's output.
    pub(crate) fn error_in(&self, columns: impl IntoIterator<Item = usize>) -> Option<ScalarExpr> {
        let column_errors = columns.into_iter().filter_map(|at| self.errors[at]);
        first_error(self.row_error.into_iter().chain(column_errors).map(|at| column(&self.plan.schema, at)))
    }

    /// Makes an expression on the original columns check each column that it reads.
    pub(super) fn with_checks(&self, expr: &ScalarExpr) -> ScalarExpr {
        expr.rewrite(&|node| match node {
            ScalarExpr::Column { index, .. } => {
                checked(self.errors[index].map(|at| column(&self.plan.schema, at)), node)
            }
            _ => node,
        })
    }

    /// Raises the errors of all columns, and returns a plan with only the original columns.
    pub(super) fn into_checked(self) -> Plan {
        debug_assert!(self.row_error.is_none(), "only the join of a subquery can raise the error of a row");
        if !self.has_errors() && self.plan.schema.len() == self.width() {
            return self.plan;
        }

        let schema = self.plan.schema[..self.width()].to_vec();
        let projection = all_columns(&schema).iter().map(|value| self.with_checks(value)).collect();
        Plan { node: Node::Calc { input: PlanRef::new(self.plan), filter: None, projection }, schema }
    }

    /// Raises the errors of some columns. All columns keep their positions.
    fn check_columns(&mut self, columns: &[usize]) {
        if columns.iter().all(|at| self.errors[*at].is_none()) {
            return;
        }

        let mut projection = all_columns(&self.plan.schema);
        for at in columns {
            let error = self.errors[*at].take().map(|error| column(&self.plan.schema, error));
            projection[*at] = checked(error, projection[*at].clone());
        }
        self.plan.replace(|input| Plan {
            schema: input.schema.clone(),
            node: Node::Calc { input: PlanRef::new(input), filter: None, projection },
        });
    }

    /// Gives new `inputs` to a node that emits their columns first, such as a join. The errors of the columns
    /// that the node reads are raised below it. The others are forwarded.
    pub(super) fn forward(mut plan: Plan, mut inputs: Vec<Self>) -> Self {
        // For each column of the original inputs, its input and its position there.
        let mut sources = Vec::new();
        for (side, input) in inputs.iter().enumerate() {
            sources.extend((0..input.width()).map(|at| (side, at)));
        }
        let starts = [0, inputs[0].plan.schema.len()];
        let new_position = |old: usize| starts[sources[old].0] + sources[old].1;

        let mut read = [Vec::new(), Vec::new()];
        for column_use in plan.node.column_uses() {
            match column_use {
                ColumnUse::Column(side, at) => read[side].push(*at),
                ColumnUse::Expression(expr) => {
                    expr.columns().into_iter().for_each(|old| read[sources[old].0].push(sources[old].1));
                    *expr = expr.remap_columns(&new_position);
                }
                ColumnUse::All => unreachable!("a node that forwards errors names the columns that it reads"),
            }
        }
        for (side, operand) in plan.node.operand_refs_mut().into_iter().enumerate() {
            inputs[side].check_columns(&read[side]);
            *operand = PlanRef::new(inputs[side].plan.clone());
        }

        if matches!(plan.node, Node::Join { kind: JoinKind::Semi | JoinKind::Anti, .. }) {
            debug_assert!(inputs[1].row_error.is_none(), "the join would drop the error");
            inputs.truncate(1);
        }
        Self::with_errors_last(plan, &inputs)
    }

    /// Adds the extra columns of the `inputs` to the schema of a node that emits them, and moves them after
    /// the original columns.
    fn with_errors_last(mut plan: Plan, inputs: &[Self]) -> Self {
        let original = plan.schema.clone();
        let mut outputs = Vec::new();
        let mut row_errors = Vec::new();
        let mut start = 0;
        for input in inputs {
            let values = start..start + input.width();
            let extra = input.plan.schema[input.width()..].iter();
            let extra =
                extra.map(|extra| Column::new(&extra.name, extra.data_type.clone().with_nullable(true)));
            plan.schema.splice(values.end..values.end, extra);

            for (at, error) in values.zip(&input.errors) {
                let error = error.map(|error| column(&plan.schema, start + error));
                outputs.push(checked(error, column(&plan.schema, at)));
            }
            row_errors.extend(input.row_error.map(|at| column(&plan.schema, start + at)));
            start += input.plan.schema.len();
        }
        if plan.schema.len() == original.len() && !inputs.iter().any(Self::has_errors) {
            return Self::plain(plan);
        }
        outputs.extend((start..plan.schema.len()).map(|at| column(&plan.schema, at)));
        Self::calc(plan, None, &outputs, first_error(row_errors), original)
    }
}
