//! Compiles and evaluates AND, OR, IN and CASE.
//!
//! Invariant: an operand that can fail is evaluated only on the rows that need it. Overflows are rare, so an
//! operand that can only overflow is evaluated on all rows until that fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::{Array, AsArray, BooleanArray, BooleanBuilder, RecordBatch, new_empty_array};
use arrow::compute::{and_kleene, interleave, or_kleene};
use streamkeeper_types::schema::DataType;

use super::budget::Frame;
use super::infer::{FunctionError, typed_call};
use super::subset::ExprWithColumns;
use super::{ColumnarValue, EvalContext, EvalError, Expr, ExprRef, ScalarExpr, choice, compile, membership};
use crate::batch_size::array_bytes;

/// Compiles a chain of AND or OR into one flat expression, so that its length does not add to the recursion
/// depth.
pub(super) fn compile_and_or(
    function: &str,
    conditions: &[&ScalarExpr],
    data_type: &DataType,
    ctx: &EvalContext,
) -> Result<ExprRef, FunctionError> {
    let mut terms: Vec<Term> = Vec::new();
    let mut at = 0;
    while at < conditions.len() {
        let equalities =
            if function == "OR" { membership::leading_equalities(&conditions[at..]) } else { None };
        if let Some((count, x, values)) = equalities
            && let Some(test) = membership::compile_set_test(compile(x, ctx)?, &values, data_type.clone())
        {
            terms.push(Term::new(test, x));
            at += count;
            continue;
        }
        let condition = compile(conditions[at], ctx)?;
        terms.push(Term::new(condition, conditions[at]));
        at += 1;
    }
    Ok(match terms.pop() {
        Some(only) if terms.is_empty() => only.condition.expr,
        last => {
            terms.extend(last);
            Arc::new(LogicExpr { and: function == "AND", terms, data_type: data_type.clone() })
        }
    })
}

/// Compiles `x IN (…)`, whose list elements have the type of `x`.
pub(super) fn compile_in(
    args: &[ScalarExpr],
    data_type: &DataType,
    ctx: &EvalContext,
) -> Result<ExprRef, FunctionError> {
    let packed = membership::pack_list(args);
    if let Some(values) = membership::packed_values(packed.as_deref().unwrap_or(args))
        && let Some(test) = membership::compile_set_test(compile(&args[0], ctx)?, &values, data_type.clone())
    {
        return Ok(test);
    }
    // Fall back to an OR of equalities, so that a list element that cannot be evaluated fails at run time, as
    // it would outside the list.
    let equal = |value: &ScalarExpr| typed_call("=", vec![args[0].clone(), value.clone()], data_type.clone());
    let tests: Vec<ScalarExpr> = args[1..].iter().map(equal).collect();
    compile_and_or("OR", &tests.iter().collect::<Vec<_>>(), data_type, ctx)
}

/// Compiles a CASE. `args` are `when1, then1, when2, then2, …, else`.
pub(super) fn compile_case(
    args: &[ScalarExpr],
    data_type: &DataType,
    ctx: &EvalContext,
) -> Result<ExprRef, FunctionError> {
    let compiled = args.iter().map(|arg| compile(arg, ctx)).collect::<Result<Vec<_>, _>>()?;
    let laziness = Laziness::of(args);
    let operand = |(expr, arg): (&ExprRef, &ScalarExpr)| ExprWithColumns {
        expr: Arc::clone(expr),
        columns: if laziness.is_needed { arg.columns() } else { Vec::new() },
    };
    let operands = compiled.iter().zip(args).map(operand).collect();
    Ok(Arc::new(Case { args: compiled, operands, laziness, data_type: data_type.clone() }))
}

/// Whether operands are evaluated only on the rows that need them.
#[derive(Debug)]
struct Laziness {
    /// Whether another row can make them fail.
    is_needed: bool,
    /// It stays set, so that nested expressions are not evaluated twice at each level.
    is_lazy: AtomicBool,
}

impl Laziness {
    fn of(operands: &[ScalarExpr]) -> Self {
        let can_fail = operands.iter().any(ScalarExpr::can_fail);
        let is_needed = can_fail || operands.iter().any(ScalarExpr::can_overflow);
        Self { is_needed, is_lazy: AtomicBool::new(can_fail) }
    }

    fn evaluate<T>(
        &self,
        on_all_rows: impl FnOnce() -> Result<T, EvalError>,
        on_needed_rows: impl FnOnce() -> Result<T, EvalError>,
    ) -> Result<T, EvalError> {
        if !self.is_lazy.load(Ordering::Relaxed) {
            match on_all_rows() {
                Err(_) if self.is_needed => self.is_lazy.store(true, Ordering::Relaxed),
                result => return result,
            }
        }
        on_needed_rows()
    }
}

/// An operand of an AND or OR chain. It is needed on the rows that earlier operands have not decided.
#[derive(Debug)]
struct Term {
    condition: ExprWithColumns,
    laziness: Laziness,
}

impl Term {
    fn new(expr: ExprRef, source: &ScalarExpr) -> Self {
        let laziness = Laziness::of(std::slice::from_ref(source));
        let columns = if laziness.is_needed { source.columns() } else { Vec::new() };
        Self { condition: ExprWithColumns { expr, columns }, laziness }
    }

    fn eval_all(&self, batch: &RecordBatch) -> Result<BooleanArray, EvalError> {
        Ok(self.condition.expr.eval(batch)?.into_array(batch.num_rows())?.as_boolean().clone())
    }
}

#[derive(Debug)]
struct LogicExpr {
    /// True for a chain of AND, false for a chain of OR.
    and: bool,
    terms: Vec<Term>,
    data_type: DataType,
}

impl LogicExpr {
    /// Evaluates `left AND term` or `left OR term`.
    fn combine_with_term(
        &self,
        left: &BooleanArray,
        term: &Term,
        batch: &RecordBatch,
    ) -> Result<BooleanArray, EvalError> {
        let right =
            term.laziness.evaluate(|| term.eval_all(batch), || self.eval_undecided(left, term, batch))?;
        let kernel = if self.and { and_kleene } else { or_kleene };
        Ok(kernel(left, &right)?)
    }

    /// Evaluates the term on the rows that `left` has not decided. The result for other rows is arbitrary.
    fn eval_undecided(
        &self,
        left: &BooleanArray,
        term: &Term,
        batch: &RecordBatch,
    ) -> Result<BooleanArray, EvalError> {
        let mut undecided = if self.and { left.values().clone() } else { !left.values() };
        if let Some(nulls) = left.nulls() {
            undecided = &undecided | &!nulls.inner();
        }

        let rows: Vec<u32> = undecided.set_indices_u32().collect();
        let values = term.condition.eval_rows(batch, &rows)?;

        let mut results = BooleanBuilder::with_capacity(left.len());
        let mut next_row = 0;
        for (row, value) in rows.into_iter().zip(values.as_boolean()) {
            results.append_n(row as usize - next_row, false);
            results.append_option(value);
            next_row = row as usize + 1;
        }
        results.append_n(left.len() - next_row, false);
        Ok(results.finish())
    }
}

impl Expr for LogicExpr {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let Some((first, rest)) = self.terms.split_first() else {
            return Err(EvalError::new("an AND or OR expression has no operands"));
        };
        let frame = Frame::open();
        let mut combined = first.eval_all(batch)?;
        for term in rest {
            combined = self.combine_with_term(&combined, term, batch)?;
            frame.retain(combined.len())?;
        }
        Ok(ColumnarValue::Array(Arc::new(combined)))
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
}

#[derive(Debug)]
struct Case {
    args: Vec<ExprRef>,
    /// The same expressions, for an evaluation on some rows.
    operands: Vec<ExprWithColumns>,
    laziness: Laziness,
    data_type: DataType,
}

impl Expr for Case {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        self.laziness.evaluate(|| self.eval_eagerly(batch), || self.eval_lazily(batch))
    }

    fn data_type(&self) -> &DataType {
        &self.data_type
    }
}

impl Case {
    fn eval_eagerly(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let (last, branches) = self.args.split_last().expect("CASE always has an ELSE");
        choice::evaluate(branches, last, batch, &Frame::open()).map(ColumnarValue::Array)
    }

    /// Evaluates each operand only on the rows that reach it.
    fn eval_lazily(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        let (last, branches) = self.operands.split_last().expect("CASE always has an ELSE");
        let frame = Frame::open();
        // For each row, the index of the array in `parts` that holds its result, and its position in that
        // array.
        let mut sources = vec![(0, 0); batch.num_rows()];
        let mut parts = Vec::new();
        let mut retained_bytes = 0;
        let mut add_branch = |value: &ExprWithColumns, rows: &[u32]| {
            if !rows.is_empty() {
                rows.iter().enumerate().for_each(|(at, row)| sources[*row as usize] = (parts.len(), at));
                let values = value.eval_rows(batch, rows)?;
                retained_bytes += array_bytes(&values);
                parts.push(values);
            }
            frame.retain(retained_bytes)
        };

        let mut undecided: Vec<u32> = (0..batch.num_rows() as u32).collect();
        for pair in branches.as_chunks::<2>().0 {
            let conditions = pair[0].eval_rows(batch, &undecided)?;
            let mut conditions = conditions.as_boolean().iter();
            let matched = undecided.extract_if(.., |_| conditions.next() == Some(Some(true)));
            add_branch(&pair[1], &matched.collect::<Vec<_>>())?;
        }
        add_branch(last, &undecided)?;
        if parts.is_empty() {
            return Ok(ColumnarValue::Array(new_empty_array(&self.data_type.to_arrow())));
        }
        let parts: Vec<&dyn Array> = parts.iter().map(AsRef::as_ref).collect();
        Ok(ColumnarValue::Array(interleave(&parts, &sources)?))
    }
}
