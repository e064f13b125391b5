//! Traverses and rewrites bound expressions, and prints them for EXPLAIN.

use std::fmt;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray};
use arrow::datatypes::Float64Type;
use streamkeeper_sql_parser::planning::spend;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::call_site::split_label;
use super::capabilities::call_can_fail;
use super::functions::lookup;
use super::functions::signature::Volatility;
use super::infallible::{marked_operand, never_fails};
use super::infer::typed_call;
use super::membership::{self, MAX_COMPARISON_CHAIN_LENGTH};
use super::subset::unnamed_batch;
use super::{ColumnarValue, EvalContext, ScalarExpr, cast_text, compile, literal_boolean, types};

impl ScalarExpr {
    pub fn children(&self) -> &[ScalarExpr] {
        match self {
            Self::Column { .. } | Self::Outer { .. } | Self::Literal { .. } => &[],
            Self::Call { args, .. } | Self::User { args, .. } => args,
            Self::Cast { input, .. } => std::slice::from_ref(input),
        }
    }

    /// The distinct positions of the columns that the expression reads, in ascending order.
    pub fn columns(&self) -> Vec<usize> {
        fn visit(expr: &ScalarExpr, into: &mut Vec<usize>) {
            if let ScalarExpr::Column { index, .. } = expr {
                into.push(*index);
            }
            for child in expr.children() {
                visit(child, into);
            }
        }
        let mut columns = Vec::new();
        visit(self, &mut columns);
        columns.sort_unstable();
        columns.dedup();
        columns
    }

    /// Returns a copy in which each column position `i` is replaced with `map(i)`.
    #[must_use]
    pub fn remap_columns(&self, map: &dyn Fn(usize) -> usize) -> Self {
        self.rewrite(&|expr| match expr {
            Self::Column { index, name, data_type } => Self::Column { index: map(index), name, data_type },
            other => other,
        })
    }

    /// Returns a copy in which each reference to column `i` is replaced with `columns[i]`.
    #[must_use]
    pub fn inline_columns(&self, columns: &[ScalarExpr]) -> Self {
        self.rewrite(&|expr| match &expr {
            Self::Column { index, .. } => columns.get(*index).cloned().unwrap_or(expr),
            _ => expr,
        })
    }

    /// Applies `change` to every node, children first.
    #[must_use]
    pub fn rewrite(&self, change: &dyn Fn(ScalarExpr) -> ScalarExpr) -> Self {
        spend(1);
        change(match self {
            Self::Column { .. } | Self::Outer { .. } | Self::Literal { .. } => self.clone(),
            Self::Call { function, args, data_type } => Self::Call {
                function,
                args: args.iter().map(|arg| arg.rewrite(change)).collect(),
                data_type: data_type.clone(),
            },
            Self::User { function, args, data_type } => Self::User {
                function: Arc::clone(function),
                args: args.iter().map(|arg| arg.rewrite(change)).collect(),
                data_type: data_type.clone(),
            },
            Self::Cast { input, data_type, try_cast } => Self::Cast {
                input: Box::new(input.rewrite(change)),
                data_type: data_type.clone(),
                try_cast: *try_cast,
            },
        })
    }

    /// Whether the expression always returns the same result for the same row.
    pub fn is_deterministic(&self) -> bool {
        let is_node_deterministic = match self {
            // UNIX_TIMESTAMP without arguments returns the current time.
            Self::Call { function: "UNIX_TIMESTAMP", args, .. } => !args.is_empty(),
            Self::Call { function, .. } => {
                lookup(function).is_none_or(|function| function.varies == Volatility::Never)
            }
            Self::User { function, .. } => function.deterministic,
            _ => true,
        };
        is_node_deterministic && self.children().iter().all(Self::is_deterministic)
    }

    /// Whether the expression can be evaluated at planning time: it reads no column, is deterministic, and
    /// calls no UDF.
    pub fn is_constant(&self) -> bool {
        !self.varies_with_rows() && self.is_deterministic()
    }

    /// Whether the expression reads a column or calls a UDF. Long chains are left-deep, so the right operand
    /// is checked first.
    fn varies_with_rows(&self) -> bool {
        matches!(self, Self::Column { .. } | Self::Outer { .. } | Self::User { .. })
            || self.children().iter().rev().any(Self::varies_with_rows)
    }

    /// Whether the expression reads a column of an enclosing query.
    pub fn reads_outer(&self) -> bool {
        matches!(self, Self::Outer { .. }) || self.children().iter().rev().any(Self::reads_outer)
    }

    /// The recursion depth of the evaluation. A chain of AND or OR is evaluated iteratively, and counts as
    /// one level.
    pub fn depth(&self) -> usize {
        match self {
            Self::Call { function: function @ ("AND" | "OR"), .. } => {
                1 + operands(function, self).into_iter().map(Self::depth).max().unwrap_or(0)
            }
            _ => 1 + self.children().iter().map(Self::depth).max().unwrap_or(0),
        }
    }

    /// Whether evaluation can fail for some row, other than by an [overflow](super::overflow). Such an expression must run only on the rows that the query
    /// requires.
    pub fn can_fail(&self) -> bool {
        if let Some(operand) = marked_operand(self) {
            return !never_fails(operand);
        }
        self.node_can_fail() || self.children().iter().any(Self::can_fail)
    }

    /// Like [`can_fail`](Self::can_fail), but also true for any expression that contains a CASE. The result
    /// must not change between releases, because it determines the keys of stored join state.
    pub fn is_guarded_as_join_key(&self) -> bool {
        if let Some(operand) = marked_operand(self) {
            return !never_fails(operand);
        }
        matches!(self, Self::Call { function: "CASE", .. })
            || self.node_can_fail()
            || self.children().iter().any(Self::is_guarded_as_join_key)
    }

    pub(super) fn node_can_fail(&self) -> bool {
        match self {
            Self::Column { .. } | Self::Outer { .. } | Self::Literal { .. } => false,
            Self::User { .. } => true,
            Self::Cast { input, data_type, try_cast } => {
                !*try_cast
                    && input.data_type().kind != data_type.kind
                    && !(types::is_numeric(&input.data_type().kind)
                        && (types::is_numeric(&data_type.kind) || types::is_string(&data_type.kind)))
            }
            Self::Call { function, data_type, args } => call_can_fail(function, args, data_type),
        }
    }
}

/// Splits `expr` into its conjuncts, the operands of its AND chain.
pub fn conjuncts(expr: &ScalarExpr) -> Vec<ScalarExpr> {
    operands("AND", expr).into_iter().cloned().collect()
}

/// Flattens a chain of `function` calls into its operands, in order. Any other expression is its own only
/// operand.
pub fn operands<'a>(function: &str, expr: &'a ScalarExpr) -> Vec<&'a ScalarExpr> {
    let mut pending = vec![expr];
    let mut found = Vec::new();
    while let Some(expr) = pending.pop() {
        match expr {
            ScalarExpr::Call { function: joined, args, .. } if *joined == function => {
                pending.extend(args.iter().rev());
            }
            other => found.push(other),
        }
    }
    found
}

/// Joins the conditions with `function`, which is AND or OR. Returns `None` if there are none. A very long
/// list becomes a balanced tree, to limit its depth.
pub(super) fn join_conditions(function: &'static str, mut conditions: Vec<ScalarExpr>) -> Option<ScalarExpr> {
    let combine = |a: ScalarExpr, b: ScalarExpr| {
        let nullable = a.data_type().nullable || b.data_type().nullable;
        typed_call(function, vec![a, b], DataType::from(TypeKind::Boolean).with_nullable(nullable))
    };
    if conditions.len() <= MAX_COMPARISON_CHAIN_LENGTH {
        return conditions.into_iter().reduce(combine);
    }
    while conditions.len() > 1 {
        let mut rest = conditions.into_iter();
        let pair = || rest.next().map(|a| (a, rest.next()));
        let pairs = std::iter::from_fn(pair).map(|(a, b)| match b {
            Some(b) => combine(a, b),
            None => a,
        });
        conditions = pairs.collect();
    }
    conditions.pop()
}

/// Joins the conditions with AND. Returns TRUE if there are none.
pub fn and_all(conditions: Vec<ScalarExpr>) -> ScalarExpr {
    join_conditions("AND", conditions).unwrap_or_else(|| literal_boolean(true))
}

/// Joins the conditions with OR. Returns FALSE if there are none.
pub fn or_all(conditions: Vec<ScalarExpr>) -> ScalarExpr {
    join_conditions("OR", conditions).unwrap_or_else(|| literal_boolean(false))
}

/// Replaces constant subexpressions with their values. A subexpression whose evaluation fails is left
/// unchanged, so that it fails at run time.
#[must_use]
pub fn fold(expr: &ScalarExpr, ctx: &EvalContext) -> ScalarExpr {
    expr.rewrite(&|node| {
        if matches!(node, ScalarExpr::Column { .. } | ScalarExpr::Literal { .. }) || !node.is_constant() {
            return simplify(node);
        }
        match evaluate_constant(&node, ctx) {
            Some(value) => ScalarExpr::Literal { value, data_type: node.data_type().clone() },
            None => node,
        }
    })
}

/// Simplifies `TRUE AND x` and `FALSE OR x` to `x`, and packs the literals of a long IN list into one array.
fn simplify(node: ScalarExpr) -> ScalarExpr {
    if let ScalarExpr::Call { function: function @ "IN", args, data_type } = node {
        let args = membership::pack_list(&args).unwrap_or(args);
        return ScalarExpr::Call { function, args, data_type };
    }
    let ScalarExpr::Call { function: function @ ("AND" | "OR"), args, .. } = &node else { return node };
    let neutral = *function == "AND";
    let is_neutral = |arg: &ScalarExpr| match arg {
        ScalarExpr::Literal { value, .. } => value
            .as_any()
            .downcast_ref::<BooleanArray>()
            .is_some_and(|v| v.is_valid(0) && v.value(0) == neutral),
        _ => false,
    };
    match args.as_slice() {
        [a, b] if is_neutral(a) => b.clone(),
        [a, b] if is_neutral(b) => a.clone(),
        _ => node,
    }
}

/// Normalizes a constant -0.0 to 0.0, as Flink does.
fn positive_zero(value: ArrayRef) -> ArrayRef {
    match value.as_primitive_opt::<Float64Type>() {
        Some(value) => Arc::new(value.unary::<_, Float64Type>(|v| v + 0.0)),
        None => value,
    }
}

/// Evaluates an expression that reads no column. It may read the clock.
pub fn evaluate_constant(expr: &ScalarExpr, ctx: &EvalContext) -> Option<arrow::array::ArrayRef> {
    let compiled = compile(expr, ctx).ok()?;
    let batch = unnamed_batch(Vec::new(), 1).ok()?;
    match compiled.eval(&batch).ok()? {
        ColumnarValue::Array(mut value) | ColumnarValue::Scalar(mut value) => {
            value.shrink_to_fit();
            (value.len() == 1).then(|| positive_zero(value))
        }
    }
}

/// Formats the expression as Flink's EXPLAIN does: `(price > 10:INT)`, `CAST(a AS BIGINT)`.
impl fmt::Display for ScalarExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((call, _)) = split_label(self) {
            return write!(f, "{call}");
        }
        if let Some(operand) = marked_operand(self) {
            return write!(f, "{operand}");
        }

        match self {
            Self::Column { name, .. } | Self::Outer { name, .. } => f.write_str(name),
            Self::Literal { value, data_type } => {
                if value.is_null(0) {
                    return write!(f, "null:{}", data_type.kind);
                }
                let text = cast_text::display_literal(value, data_type);
                match data_type.kind {
                    TypeKind::Char(_) => write!(f, "'{}'", text.replace('\'', "''")),
                    TypeKind::Varchar(_) => write!(f, "'{}':{}", text.replace('\'', "''"), data_type.kind),
                    TypeKind::Int | TypeKind::Boolean => f.write_str(&text),
                    _ => write!(f, "{text}:{}", data_type.kind),
                }
            }
            Self::Cast { input, data_type, try_cast } => {
                write!(f, "{}({input} AS {})", if *try_cast { "TRY_CAST" } else { "CAST" }, data_type.kind)
            }
            Self::User { function, args, .. } => write_call(f, &function.name, args),
            Self::Call { function, args, .. } => match (*function, args.as_slice()) {
                (
                    "+"
                    | "-"
                    | "*"
                    | "/"
                    | "="
                    | "<>"
                    | "<"
                    | "<="
                    | ">"
                    | ">="
                    | "AND"
                    | "OR"
                    | "LIKE"
                    | "NOT LIKE"
                    | "SIMILAR TO"
                    | "||"
                    | "IS DISTINCT FROM"
                    | "IS NOT DISTINCT FROM",
                    [a, b],
                ) => {
                    write!(f, "({a} {function} {b})")
                }
                ("%", [a, b]) => write!(f, "MOD({a}, {b})"),
                ("-", [a]) => write!(f, "-({a})"),
                (postfix, [a]) if postfix.starts_with("IS ") => write!(f, "{a} {postfix}"),
                ("ITEM", [a, b]) => write!(f, "ITEM({a}, {b})"),
                ("FIELD", [a, Self::Literal { value, data_type }]) => {
                    write!(f, "{a}.{}", cast_text::display_literal(value, data_type))
                }
                (name, args) => write_call(f, name, args),
            },
        }
    }
}

fn write_call(f: &mut fmt::Formatter<'_>, name: &str, args: &[ScalarExpr]) -> fmt::Result {
    write!(f, "{name}(")?;
    for (i, arg) in args.iter().enumerate() {
        write!(f, "{}{arg}", if i == 0 { "" } else { ", " })?;
    }
    f.write_str(")")
}
