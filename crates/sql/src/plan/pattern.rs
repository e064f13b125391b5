//! What MATCH_RECOGNIZE looks for, and what it tells of it. Columns are those of the node's input.

use crate::expr::ScalarExpr;
use crate::operators::match_recognize::pattern::{Element, Skip};
use crate::operators::match_recognize::values::{Read, Reference};

#[derive(Debug, Clone)]
pub(crate) struct Pattern {
    pub(crate) elements: Vec<Element>,
    /// Of each element; `None`: it accepts all rows.
    pub(crate) conditions: Vec<Option<Condition>>,
    pub(crate) skip: Skip,
    pub(crate) within_ms: Option<i64>,
    pub(crate) measures: Vec<Expression>,
}

#[derive(Debug, Clone)]
pub(crate) enum Condition {
    /// A column that says it of the row alone.
    Column(usize),
    Of(Expression),
}

/// An expression whose columns are references.
#[derive(Debug, Clone)]
pub(crate) struct Expression {
    pub(crate) expr: ScalarExpr,
    pub(crate) reads: Vec<Reference>,
}

impl Pattern {
    /// All columns that are read.
    pub(super) fn columns_mut(&mut self) -> Vec<&mut usize> {
        let mut columns = Vec::new();
        let mut reads: Vec<&mut Reference> = Vec::new();
        for condition in self.conditions.iter_mut().flatten() {
            match condition {
                Condition::Column(column) => columns.push(column),
                Condition::Of(expression) => reads.extend(&mut expression.reads),
            }
        }
        reads.extend(self.measures.iter_mut().flat_map(|measure| &mut measure.reads));
        for reference in reads {
            match &mut reference.what {
                Read::First { column, .. } | Read::Last { column, .. } => columns.push(column),
                Read::Aggregate(call) => columns.extend(call.args.iter_mut().chain(&mut call.filter)),
                Read::Time(_) => {}
            }
        }
        columns
    }
}
