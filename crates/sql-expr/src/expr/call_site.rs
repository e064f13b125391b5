//! Labels the calls of volatile functions with the query that they are written in.
//!
//! A volatile function, such as `RAND` or a non-deterministic UDF, has a new result for each call. Two queries
//! with the same text therefore have different rows, and the label makes their plans unequal.
//!
//! Invariant: a label affects neither the value of an expression, nor its text in `EXPLAIN`.

use super::functions::lookup;
use super::functions::signature::{Function, Volatility, internal};
use super::infer::typed_call;
use super::{ScalarExpr, literal_bigint, literal_string};
use crate::udf::UdfKind;

/// The arguments are the labelled expression, the owner and the query's number.
const LABEL: &str = "$CALL_SITE";

pub(crate) const TABLE: &[Function] =
    &[internal(LABEL, "the first argument", |args| args.values[0].clone().into_array(args.rows)).total()];

/// The query that a call is written in.
#[derive(Debug, Clone, Copy)]
pub struct CallSite<'a> {
    /// The view or table whose definition has the call. It is empty for a call in the statement itself.
    pub owner: &'a str,
    /// The number of the query within its owner.
    pub query: usize,
}

impl CallSite<'_> {
    /// Labels the volatile calls in `expr` that have no label yet.
    pub fn label(self, expr: &ScalarExpr) -> ScalarExpr {
        let mut labelled = expr.clone();
        self.label_in_place(&mut labelled);
        labelled
    }

    fn label_in_place(self, expr: &mut ScalarExpr) {
        if split_label(expr).is_some() {
            return;
        }

        let needs_label = needs_label(expr);
        match expr {
            // Operators expect a table function at the root of its expression, so an argument gets the label.
            ScalarExpr::User { function, args, .. } if needs_label && function.shape == UdfKind::Table => {
                args[0] = self.wrap(&args[0]);
            }
            _ if needs_label => *expr = self.wrap(expr),
            ScalarExpr::Call { args, .. } | ScalarExpr::User { args, .. } => {
                args.iter_mut().for_each(|arg| self.label_in_place(arg));
            }
            ScalarExpr::Cast { input, .. } => self.label_in_place(input),
            ScalarExpr::Column { .. } | ScalarExpr::Outer { .. } | ScalarExpr::Literal { .. } => {}
        }
    }

    fn wrap(self, expr: &ScalarExpr) -> ScalarExpr {
        let args = vec![expr.clone(), literal_string(self.owner), literal_bigint(self.query as i64)];
        typed_call(LABEL, args, expr.data_type().clone())
    }
}

/// Splits a labelled expression into the original expression and the literals of its label.
pub fn split_label(expr: &ScalarExpr) -> Option<(&ScalarExpr, &[ScalarExpr])> {
    let ScalarExpr::Call { function: LABEL, args, .. } = expr else { return None };
    args.split_first()
}

/// Whether the expression contains a labelled call.
pub fn has_label(expr: &ScalarExpr) -> bool {
    split_label(expr).is_some() || expr.children().iter().any(has_label)
}

/// Whether the expression contains a volatile call without a label.
pub fn lacks_label(expr: &ScalarExpr) -> bool {
    split_label(expr).is_none() && (needs_label(expr) || expr.children().iter().any(lacks_label))
}

/// Sets the owner of the labels whose owner is empty.
pub fn with_default_owner(expr: &ScalarExpr, owner: &str) -> ScalarExpr {
    expr.rewrite(&|mut node| {
        if let ScalarExpr::Call { function: LABEL, args, .. } = &mut node
            && args[1] == literal_string("")
        {
            args[1] = literal_string(owner);
        }
        node
    })
}

fn needs_label(expr: &ScalarExpr) -> bool {
    match expr {
        ScalarExpr::Call { function, .. } => {
            lookup(function).is_some_and(|function| function.varies == Volatility::ByRow)
        }
        ScalarExpr::User { function, args, .. } if !function.deterministic => match function.shape {
            UdfKind::Scalar | UdfKind::Aggregate => true,
            UdfKind::Table => args.first().is_some_and(|first| split_label(first).is_none()),
        },
        _ => false,
    }
}
