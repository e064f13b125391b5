//! Captures the errors of a join inside a subquery.
//!
//! | error in                       | becomes                                                       |
//! |--------------------------------|---------------------------------------------------------------|
//! | a condition on one input       | an error of that input                                        |
//! | a row that the join emits      | a row error of its results                                    |
//! | any other row, or the only key | failed rows of that input                                     |
//! | a condition on the matches     | a row error for an inner join, and otherwise failed row pairs |

use streamkeeper_sql_expr::expr::error_values::{can_raise, error_of, is_capturable, is_null, value_of};
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, call, conjuncts};
use streamkeeper_sql_expr::spec::JoinKind;

use super::calc::Calc;
use super::capture::{CapturedPlan, Capturer, Demand};
use super::failed_rows::FailedRows;
use super::postpone::without_checks;
use super::unchecked::UncheckedPlan;
use crate::plan::correlated::{factor_conjuncts, join};
use crate::plan::join::{drops_unmatched_rows, has_exact_equality, is_append_join, is_assertion};
use crate::plan::join_keys::{side_of, split_equality};
use crate::plan::volatile::{contains_volatile, is_volatile};
use crate::plan::{Column, Node, Plan, PlanRef, all_columns, column};

/// Moves the uncorrelated conditions of a filter into the inner join below it, where its keys can be found.
pub(super) fn with_filter_in_join(mut plan: Plan) -> Plan {
    if let Node::Calc { input, filter: filter @ Some(_), .. } = &mut plan.node
        && matches!(input.node, Node::Join { kind: JoinKind::Inner, .. })
        && !is_volatile(input)
        && let Node::Join { condition, .. } = &mut input.node
    {
        let mut remaining = Vec::from_iter(filter.iter().flat_map(conjuncts));
        let is_movable = |part: &mut ScalarExpr| {
            part.is_deterministic() && !part.reads_outer() && !part.columns().is_empty()
        };
        condition.extend(remaining.extract_if(.., is_movable));
        *filter = (!remaining.is_empty()).then(|| and_all(remaining));
    }
    plan
}

/// Whether a filter on the plan's rows may supply the first key or the time bounds of a join in it.
pub(super) fn lacks_join_keys(plan: &PlanRef) -> bool {
    #[derive(Clone)]
    struct LacksJoinKeys(bool);

    let derive = |plan: &Plan| match &plan.node {
        Node::Calc { input, .. } => lacks_join_keys(input),
        Node::Join { left, right, kind, condition, .. } => {
            !JoinShape::new(*kind, condition, [left, right]).has_key()
                || [left, right].iter().all(|input| input.schema.iter().any(Column::is_time))
                || [left, right].into_iter().any(lacks_join_keys)
        }
        _ => false,
    };
    plan.property(|plan| LacksJoinKeys(derive(plan))).0
}

/// Makes the operands of an equality whose failed rows were diverted ignore their errors. The optimizer may
/// evaluate them before it removes those rows.
pub(super) fn with_unchecked_operands(
    mut equality: ScalarExpr,
    is_diverted: impl Fn(&ScalarExpr) -> bool,
) -> ScalarExpr {
    if let ScalarExpr::Call { args, .. } = &mut equality {
        for operand in args.iter_mut().filter(|operand| is_diverted(operand)) {
            *operand = value_of(operand.clone());
        }
    }
    equality
}

/// The kind and the conditions of a join.
struct JoinShape {
    kind: JoinKind,
    conditions: Vec<ScalarExpr>,
    /// The number of original columns of each input.
    widths: [usize; 2],
}

impl JoinShape {
    fn new(kind: JoinKind, condition: &[ScalarExpr], inputs: [&Plan; 2]) -> Self {
        let conditions = condition.iter().flat_map(factor_conjuncts).collect();
        Self { kind, conditions, widths: inputs.map(|input| input.schema.len()) }
    }

    fn start(&self, side: usize) -> usize {
        side * self.widths[0]
    }

    /// The input that an uncorrelated expression reads, if it reads exactly one.
    fn side_of(&self, expr: &ScalarExpr) -> Option<usize> {
        if expr.reads_outer() { None } else { side_of(expr, self.widths[0]) }
    }

    fn on_input(&self, expr: &ScalarExpr, side: usize) -> ScalarExpr {
        expr.remap_columns(&|at| at - self.start(side))
    }

    /// The `columns` of the joined row that belong to one input, as positions in that input.
    fn input_columns(&self, columns: impl IntoIterator<Item = usize>, side: usize) -> Vec<usize> {
        let shifted = columns.into_iter().filter_map(|at| at.checked_sub(self.start(side)));
        shifted.filter(|at| *at < self.widths[side]).collect()
    }

    /// The left and the right operand of an equi-join condition.
    fn key<'e>(&self, condition: &'e ScalarExpr) -> Option<[&'e ScalarExpr; 2]> {
        let (_, first, second) = split_equality(condition)?;
        match (self.side_of(first)?, self.side_of(second)?) {
            (0, 1) => Some([first, second]),
            (1, 0) => Some([second, first]),
            _ => None,
        }
    }

    fn has_safe_key(&self) -> bool {
        self.conditions.iter().any(|condition| self.key(condition).is_some() && !can_raise(condition))
    }

    fn has_key(&self) -> bool {
        self.conditions.iter().any(|condition| self.key(condition).is_some())
    }

    /// Whether each result that depends on a row of this input has the columns of that row.
    fn emits_rows_of(&self, side: usize) -> bool {
        match self.kind {
            JoinKind::Inner => true,
            JoinKind::Left | JoinKind::Semi | JoinKind::Anti => side == 0,
            JoinKind::Right => side == 1,
            JoinKind::Full => false,
        }
    }

    /// Removes the conditions that can filter one input instead, and returns the filtered input.
    fn push_conditions(&mut self, input: &PlanRef, side: usize) -> PlanRef {
        let (pushed, remaining): (Vec<_>, Vec<_>) =
            self.conditions.iter().cloned().partition(|condition| self.side_of(condition) == Some(side));
        if pushed.is_empty() || !drops_unmatched_rows(self.kind)[side] {
            return input.clone();
        }

        self.conditions = remaining;
        let pushed = pushed.iter().map(|condition| self.on_input(condition, side)).collect();
        PlanRef::new(Plan::clone(input).filter(pushed))
    }

    /// Moves the failed rows of one input to the joined row. The keys determine columns of the other input.
    fn widen(&self, failed: &mut FailedRows, side: usize) {
        let mut columns = vec![None; self.start(side)];
        columns.append(&mut failed.columns);
        columns.resize(self.widths.iter().sum(), None);
        failed.columns = columns;
        if !drops_unmatched_rows(self.kind)[side] {
            return;
        }

        let mut values = Vec::new();
        for key in self.conditions.iter().filter_map(|condition| self.key(condition)) {
            if let ScalarExpr::Column { index, data_type, .. } = key[1 - side]
                && has_exact_equality(data_type, key[side].data_type())
            {
                values.push((*index, failed.on_source(key[side])));
            }
        }
        for (at, value) in values.into_iter().filter(|(_, value)| value.is_some()) {
            failed.columns[at] = value;
        }

        let filters = self.conditions.iter().filter(|condition| self.key(condition).is_none());
        failed.filter(&Vec::from_iter(filters.cloned()));
    }

    /// Moves failed rows from the joined row to the join's output, which has `width` columns.
    fn pass(&self, failed: &mut FailedRows, width: usize) {
        for side in (0..2).filter(|side| !self.emits_rows_of(*side)) {
            failed.columns[self.start(side)..][..self.widths[side]].fill(None);
        }
        failed.columns.truncate(width);
    }
}

impl Capturer<'_> {
    pub(super) fn capture_join(&mut self, plan: &Plan, demand: &Demand) -> CapturedPlan {
        let Node::Join { left, right, kind, condition, .. } = &plan.node else {
            unreachable!("the caller has matched a join")
        };
        let mut shape = JoinShape::new(*kind, condition, [left, right]);
        let was_assertion = is_assertion(*kind, condition);

        let mut written = [left.clone(), right.clone()];
        if !was_assertion {
            written = [shape.push_conditions(left, 0), shape.push_conditions(right, 1)];
        }
        if let Some(plan) = self.with_key_column(plan, &written, &shape) {
            return self.capture_calc(&plan, demand);
        }

        let below = demand.below(plan);
        let mut inputs = [0, 1].map(|side| self.capture_join_input(&written[side], &shape, side, &below));

        // The conditions before their keys ignore errors, as the failed rows need them.
        let checked_shape = JoinShape { conditions: shape.conditions.clone(), ..shape };
        if !shape.has_safe_key() && !was_assertion {
            self.divert_failed_join_keys(&mut inputs, &mut shape);
        }

        let mut failed = Vec::new();
        for (side, input) in inputs.iter_mut().enumerate() {
            input.failed.iter_mut().for_each(|failed| checked_shape.widen(failed, side));
            failed.append(&mut input.failed);
        }
        let inputs = Vec::from(inputs.map(|input| input.rows));

        let mut filters = Vec::new();
        // Capturing the errors of a condition hides it from the join, which needs its key and its time bounds.
        let may_hide = !is_append_join(plan) && (shape.has_safe_key() || !shape.has_key());
        if *kind == JoinKind::Inner {
            let is_filter = |part: &mut ScalarExpr| may_hide && can_raise(part);
            filters.extend(shape.conditions.extract_if(.., is_filter));
        } else if may_hide || was_assertion {
            failed.extend(self.divert_failed_pairs(plan, &inputs, &mut shape));
        }
        failed.iter_mut().for_each(|failed| shape.pass(failed, plan.schema.len()));

        // An assertion whose errors were diverted has no other effect.
        if was_assertion && !is_assertion(*kind, &shape.conditions) {
            return CapturedPlan { rows: inputs[0].clone(), failed };
        }

        let mut joined = plan.clone();
        if let Node::Join { condition, .. } = &mut joined.node {
            *condition = shape.conditions;
        }
        let captured = CapturedPlan { rows: UncheckedPlan::forward(joined, inputs), failed };
        if filters.is_empty() {
            return captured;
        }

        let calc = Calc {
            conditions: &filters,
            projection: &all_columns(&plan.schema),
            schema: &plan.schema,
            consumer: demand.consumer,
            may_have_join_keys: false,
        };
        self.apply_calc(captured, calc)
    }

    /// If the join's first condition is a key that only an attempt can compute, makes it a column of its input.
    /// Returns the new join below a projection that drops the column.
    fn with_key_column(&self, plan: &Plan, inputs: &[PlanRef; 2], shape: &JoinShape) -> Option<Plan> {
        let Node::Join { ttl, .. } = plan.node else { return None };
        if shape.has_safe_key() {
            return None;
        }

        let key = shape.key(shape.conditions.first()?)?;
        let side = (0..2).find(|side| self.needs_own_column(key[*side], &inputs[*side]))?;

        let mut inputs = inputs.clone().map(PlanRef::into_plan);
        inputs[side].replace(|input| input.with_columns(&[shape.on_input(key[side], side)]).0);

        let added = shape.start(side) + shape.widths[side];
        let shift = |expr: &ScalarExpr| expr.remap_columns(&|at| at + usize::from(at >= added));
        let key_column = column(&inputs[side].schema, shape.widths[side]).remap_columns(&|_| added);
        let mut conditions = Vec::from_iter(shape.conditions.iter().map(shift));
        let (equality, ..) = split_equality(&conditions[0])?;
        conditions[0] = call(equality, vec![key_column, shift(key[1 - side])]).ok()?;

        let [left, right] = inputs;
        let input = PlanRef::new(join(left, right, shape.kind, conditions, ttl));
        let projection = all_columns(&plan.schema).iter().map(shift).collect();
        Some(Plan { node: Node::Calc { input, filter: None, projection }, schema: plan.schema.clone() })
    }

    /// Captures the errors of an input, and diverts those that the join cannot forward.
    fn capture_join_input(
        &mut self,
        input: &PlanRef,
        shape: &JoinShape,
        side: usize,
        demand: &Demand,
    ) -> CapturedPlan {
        let columns = shape.input_columns(demand.columns.iter().copied(), side).into_iter().collect();
        let mut captured = self.capture(input, &Demand { columns, ..*demand });

        let read = shape.input_columns(shape.conditions.iter().flat_map(ScalarExpr::columns), side);
        let forwarded_error = captured.rows.row_error.take_if(|_| shape.emits_rows_of(side));
        if !self.divert(&mut captured, &read) && captured.rows.row_error.is_some() {
            return without_checks(Plan::clone(input)).into();
        }
        captured.rows.row_error = forwarded_error;
        captured
    }

    /// Finds the pairs of rows on which a condition fails with a second join, and makes the first ignore them.
    fn divert_failed_pairs(
        &self,
        plan: &Plan,
        inputs: &[UncheckedPlan],
        shape: &mut JoinShape,
    ) -> Option<FailedRows> {
        let Node::Join { left, right, ttl, .. } = &plan.node else { return None };
        let (fallible, others): (Vec<_>, Vec<_>) = shape.conditions.iter().cloned().partition(is_capturable);
        if fallible.is_empty() || others.iter().any(can_raise) {
            return None;
        }

        let pairs = join(Plan::clone(left), Plan::clone(right), JoinKind::Inner, others, *ttl);
        let mut pairs = UncheckedPlan::forward(pairs, inputs.to_vec());
        if contains_volatile(&pairs.plan) || !self.can_divert(&pairs.plan) {
            return None;
        }

        for condition in shape.conditions.iter_mut().filter(|condition| is_capturable(condition)) {
            *condition = value_of(condition.clone());
        }
        Some(FailedRows::of(&mut pairs, error_of(and_all(fallible))))
    }

    /// Diverts the rows on which the join's first key fails.
    fn divert_failed_join_keys(&self, inputs: &mut [CapturedPlan; 2], shape: &mut JoinShape) {
        let mut conditions = shape.conditions.iter().enumerate();
        let Some((at, key)) = conditions.find_map(|(at, part)| Some((at, shape.key(part)?))) else { return };

        let mut diverted = Vec::new();
        for (side, input) in inputs.iter_mut().enumerate() {
            // The preceding conditions on the same input guard the key.
            let guards = shape.conditions[..at].iter().filter(|guard| shape.side_of(guard) == Some(side));
            let evaluation = and_all(guards.cloned().chain([is_null(key[side].clone())]).collect());
            if is_capturable(&evaluation) && self.can_divert(&input.rows.plan) {
                let error = error_of(shape.on_input(&evaluation, side));
                input.failed.push(FailedRows::take(&mut input.rows, error));
                diverted.push(key[side].clone());
            }
        }

        let equality = shape.conditions[at].clone();
        shape.conditions[at] = with_unchecked_operands(equality, |operand| diverted.contains(operand));
    }
}
