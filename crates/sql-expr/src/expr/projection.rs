//! The filter and the projection of a Calc, compiled together so that they share common subexpressions.
//!
//! A view or a subquery that names an expression, and then filters by it, repeats that expression once it is
//! inlined. Each repeated subexpression is computed once and appended to the batch as a column: before the
//! filter if the filter needs it, and otherwise on the rows that pass.
//!
//! Invariant: a subexpression is shared only if it is deterministic and one of its occurrences is evaluated
//! on every row anyway. Sharing therefore adds no work, and no error that a CASE, AND or OR would have
//! avoided.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::error_values::captures_errors;
use super::infer::FunctionError;
use super::subset::batch_of;
use super::tree::operands;
use super::{EvalContext, EvalError, ExprRef, ScalarExpr, compile};

/// A compiled filter and projection. Their expressions read the input batch with the [`SharedColumns`]
/// appended.
#[derive(Debug, Clone, Default)]
pub struct FilteredProjection {
    pub before_filter: SharedColumns,
    pub filter: Option<ExprRef>,
    /// The columns that are read after the filter, ascending. `None` if they are unknown.
    pub read_after_filter: Option<Vec<usize>>,
    pub after_filter: SharedColumns,
    /// The output expressions. `None` forwards all input columns unchanged.
    pub outputs: Option<Vec<ExprRef>>,
}

impl FilteredProjection {
    /// Wraps expressions that are already compiled, without sharing subexpressions.
    pub fn unshared(filter: Option<ExprRef>, outputs: Option<Vec<ExprRef>>) -> Self {
        Self { filter, outputs, ..Self::default() }
    }

    pub fn compile(
        filter: Option<&ScalarExpr>,
        outputs: Option<&[ScalarExpr]>,
        ctx: &EvalContext,
    ) -> Result<Self, FunctionError> {
        let mut eliminator =
            SubexpressionEliminator::new(filter.into_iter().chain(outputs.into_iter().flatten()));
        let before_filter = eliminator.assign_shared_columns(filter, ctx)?;
        let filter = filter.map(|filter| compile(&eliminator.rewrite(filter), ctx)).transpose()?;

        let filtered_width = eliminator.width;
        eliminator.read.clear();
        let after_filter = eliminator.assign_shared_columns(outputs.into_iter().flatten(), ctx)?;
        let outputs = outputs
            .map(|outputs| outputs.iter().map(|output| compile(&eliminator.rewrite(output), ctx)).collect())
            .transpose()?;

        let mut read = eliminator.read;
        read.retain(|column| *column < filtered_width);
        read.sort_unstable();
        read.dedup();
        Ok(Self { before_filter, filter, read_after_filter: Some(read), after_filter, outputs })
    }
}

/// Common subexpressions, which are computed once and appended to a batch as columns.
#[derive(Debug, Clone, Default)]
pub struct SharedColumns {
    /// The index of the first shared column. Input columns at or after this index are unused, and are
    /// dropped.
    first: usize,
    /// The expressions, grouped into layers in evaluation order. An expression can read the input columns and
    /// the results of earlier layers.
    layers: Vec<Vec<ExprRef>>,
}

impl SharedColumns {
    pub fn append_to(&self, mut batch: RecordBatch) -> Result<RecordBatch, EvalError> {
        let rows = batch.num_rows();
        let mut width = self.first;
        for layer in &self.layers {
            let mut columns: Vec<_> = batch.columns().iter().take(width).cloned().map(Some).collect();
            columns.resize(width, None);
            for expr in layer {
                columns.push(Some(expr.eval(&batch)?.into_array(rows)?));
            }
            width = columns.len();
            batch = batch_of(columns, rows)?;
        }
        Ok(batch)
    }
}

/// The operation of an expression node, without its operands.
#[derive(PartialEq, Eq, Hash)]
enum Operation<'a> {
    Column(usize),
    /// A literal, identified by its text and a number that separates different values with the same text.
    Literal(String, usize),
    Call(&'a str),
    /// A UDF call, identified by the function's address.
    User(usize),
    /// A cast. The flag is true for TRY_CAST.
    Cast(bool),
}

/// A distinct subexpression, which stands for all of its occurrences.
struct Value<'a> {
    expr: &'a ScalarExpr,
    operands: Vec<usize>,
    /// The number of distinct parent expressions and top-level expressions that use this value.
    uses: usize,
    /// The shared column that holds this value, once one is assigned.
    column: Option<usize>,
}

/// Common subexpression elimination by value numbering. Repeated subexpressions are replaced with column
/// references.
#[derive(Default)]
struct SubexpressionEliminator<'a> {
    /// The distinct subexpressions, with operands before their parents.
    values: Vec<Value<'a>>,
    by_content: HashMap<(Operation<'a>, &'a DataType, Vec<usize>), usize>,
    by_address: HashMap<*const ScalarExpr, usize>,
    /// The index of the next shared column.
    width: usize,
    /// The columns that rewritten expressions read.
    read: Vec<usize>,
}

impl<'a> SubexpressionEliminator<'a> {
    fn new(roots: impl Iterator<Item = &'a ScalarExpr>) -> Self {
        let mut eliminator = Self::default();
        for root in roots {
            let id = eliminator.assign_value_id(root);
            eliminator.values[id].uses += 1;
        }
        eliminator
    }

    fn assign_value_id(&mut self, expr: &'a ScalarExpr) -> usize {
        let children = match expr {
            ScalarExpr::Call { function: function @ ("AND" | "OR"), .. } => operands(function, expr),
            _ => expr.children().iter().collect(),
        };
        let operands: Vec<usize> = children.into_iter().map(|child| self.assign_value_id(child)).collect();
        let operation = match expr {
            ScalarExpr::Column { index, .. } | ScalarExpr::Outer { index, .. } => {
                self.width = self.width.max(index + 1);
                Operation::Column(*index)
            }
            ScalarExpr::Literal { .. } => Operation::Literal(expr.to_string(), 0),
            ScalarExpr::Call { function, .. } => Operation::Call(function),
            ScalarExpr::User { function, .. } => Operation::User(Arc::as_ptr(function).addr()),
            ScalarExpr::Cast { try_cast, .. } => Operation::Cast(*try_cast),
        };

        let mut content = (operation, expr.data_type(), operands);
        let id = loop {
            match (self.by_content.get(&content), &mut content.0) {
                (Some(id), Operation::Literal(_, variant)) if self.values[*id].expr != expr => *variant += 1,
                (Some(id), _) => break *id,
                (None, _) => {
                    content.2.iter().for_each(|operand| self.values[*operand].uses += 1);
                    self.values.push(Value { expr, operands: content.2.clone(), uses: 0, column: None });
                    self.by_content.insert(content, self.values.len() - 1);
                    break self.values.len() - 1;
                }
            }
        };
        self.by_address.insert(expr, id);
        id
    }

    /// Assigns a shared column to each repeated subexpression that `roots` evaluate on every row.
    fn assign_shared_columns(
        &mut self,
        roots: impl IntoIterator<Item = &'a ScalarExpr>,
        ctx: &EvalContext,
    ) -> Result<SharedColumns, FunctionError> {
        let mut is_unconditional = vec![false; self.values.len()];
        for root in roots {
            is_unconditional[self.by_address[&std::ptr::from_ref(root)]] = true;
        }

        for id in (0..self.values.len()).rev() {
            if is_unconditional[id] && self.values[id].column.is_none() {
                self.unconditional_operands(id).for_each(|operand| is_unconditional[operand] = true);
            }
        }
        let mut shared = SharedColumns { first: self.width, layers: Vec::new() };
        let mut layer_start = 0;
        for id in (0..self.values.len()).filter(|id| is_unconditional[*id]) {
            let Value { expr, uses: 2.., column: None, .. } = self.values[id] else { continue };
            if !can_be_shared(expr) {
                continue;
            }
            let read_before = self.read.len();
            let compiled = compile(&self.rewrite(expr), ctx)?;
            match shared.layers.last_mut() {
                Some(layer) if self.read[read_before..].iter().all(|column| *column < layer_start) => {
                    layer.push(compiled);
                }
                _ => {
                    layer_start = self.width;
                    shared.layers.push(vec![compiled]);
                }
            }
            self.values[id].column = Some(self.width);
            self.width += 1;
        }
        Ok(shared)
    }

    /// The operands of the value `id` that are evaluated whenever the value is. This mirrors [`compile`].
    fn unconditional_operands(&self, id: usize) -> impl Iterator<Item = usize> {
        let Value { expr, operands, .. } = &self.values[id];
        let function = if let ScalarExpr::Call { function, .. } = expr { *function } else { "" };
        let only_first = function == "IN"
            || (function == "CASE" && expr.children().iter().any(ScalarExpr::can_fail_or_overflow));
        let is_conditional = move |operand: usize| {
            only_first
                || (matches!(function, "AND" | "OR") && self.values[operand].expr.can_fail_or_overflow())
        };
        let operands = if captures_errors(function) { &[] } else { operands.as_slice() };
        let numbered = operands.iter().copied().enumerate();
        numbered
            .filter(move |(at, operand)| *at == 0 || !is_conditional(*operand))
            .map(|(_, operand)| operand)
    }

    fn rewrite(&mut self, expr: &ScalarExpr) -> ScalarExpr {
        let id = self.by_address.get(&std::ptr::from_ref(expr));
        let data_type = expr.data_type().clone();
        if let Some(index) = id.and_then(|id| self.values[*id].column) {
            self.read.push(index);
            return ScalarExpr::Column { index, name: String::new(), data_type };
        }

        let mut rewrite_all = |args: &[ScalarExpr]| args.iter().map(|arg| self.rewrite(arg)).collect();
        match expr {
            ScalarExpr::Call { function: function @ ("AND" | "OR"), .. } => {
                // Flatten the chain, so that a long one needs no deep recursion.
                let args = operands(function, expr).into_iter().map(|arg| self.rewrite(arg)).collect();
                ScalarExpr::Call { function, args, data_type }
            }
            ScalarExpr::Call { function, args, .. } => {
                ScalarExpr::Call { function, args: rewrite_all(args), data_type }
            }
            ScalarExpr::User { function, args, .. } => {
                ScalarExpr::User { function: Arc::clone(function), args: rewrite_all(args), data_type }
            }
            ScalarExpr::Cast { input, try_cast, .. } => {
                ScalarExpr::Cast { input: Box::new(self.rewrite(input)), data_type, try_cast: *try_cast }
            }
            ScalarExpr::Column { index, .. } => {
                self.read.push(*index);
                expr.clone()
            }
            ScalarExpr::Literal { .. } | ScalarExpr::Outer { .. } => expr.clone(),
        }
    }
}

fn can_be_shared(expr: &ScalarExpr) -> bool {
    match expr {
        ScalarExpr::Column { .. } | ScalarExpr::Outer { .. } | ScalarExpr::Literal { .. } => false,
        // Do not share a cast to a nanosecond timestamp: whether it saturates or fails depends on its parent.
        ScalarExpr::Cast { data_type, .. }
            if matches!(data_type.kind, TypeKind::Timestamp(7..) | TypeKind::TimestampLtz(7..)) =>
        {
            false
        }
        _ => expr.is_deterministic() && !expr.is_constant(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expr::{call, literal_int};

    fn column(index: usize) -> ScalarExpr {
        ScalarExpr::Column { index, name: format!("c{index}"), data_type: TypeKind::Int.into() }
    }

    fn apply<const N: usize>(function: &str, args: [&ScalarExpr; N]) -> ScalarExpr {
        call(function, args.map(Clone::clone).into()).unwrap()
    }

    /// The number of shared columns before and after the filter, and the columns that are read after it.
    fn sharing_summary(filter: &ScalarExpr, outputs: &[ScalarExpr]) -> (usize, usize, Vec<usize>) {
        let program =
            FilteredProjection::compile(Some(filter), Some(outputs), &EvalContext::default()).unwrap();
        let [before, after] =
            [program.before_filter, program.after_filter].map(|shared| shared.layers.concat().len());
        (before, after, program.read_after_filter.unwrap())
    }

    #[test]
    fn repeated_subexpressions_are_computed_once() {
        let sum = apply("+", [&column(0), &column(1)]);
        let product = apply("*", [&column(2), &column(2)]);
        let filter = apply(">", [&sum, &literal_int(0)]);
        assert_eq!(sharing_summary(&filter, &[apply("-", [&sum, &product]), product]), (1, 1, vec![2, 3]));
    }

    #[test]
    fn random_values_are_not_shared() {
        let random = apply("RAND_INTEGER", [&column(0)]);
        assert_eq!(
            sharing_summary(&apply(">", [&random, &literal_int(0)]), &[random.clone(), random]),
            (0, 0, vec![0])
        );
    }
}
