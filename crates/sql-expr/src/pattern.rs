//! The pattern, conditions and measures of a MATCH_RECOGNIZE plan node. Column indices refer to the node's
//! input.

use streamkeeper_types::schema::DataType;

use super::spec::AggregateCall;
use crate::expr::ScalarExpr;

#[derive(Debug, Clone)]
pub struct Pattern {
    pub elements: Vec<PatternElement>,
    /// Of each element; `None`: it accepts all rows.
    pub conditions: Vec<Option<Condition>>,
    pub skip: SkipStrategy,
    pub within_ms: Option<i64>,
    pub measures: Vec<Expression>,
}

#[derive(Debug, Clone)]
pub enum Condition {
    /// A column that says it of the row alone.
    Column(usize),
    Of(Expression),
}

/// An expression whose columns are references to the rows of a match.
#[derive(Debug, Clone)]
pub struct Expression {
    pub expr: ScalarExpr,
    pub reads: Vec<MatchReference>,
}

impl Pattern {
    /// All columns that are read.
    pub fn columns_mut(&mut self) -> Vec<&mut usize> {
        let mut columns = Vec::new();
        let mut reads: Vec<&mut MatchReference> = Vec::new();
        for condition in self.conditions.iter_mut().flatten() {
            match condition {
                Condition::Column(column) => columns.push(column),
                Condition::Of(expression) => reads.extend(&mut expression.reads),
            }
        }
        reads.extend(self.measures.iter_mut().flat_map(|measure| &mut measure.reads));
        for reference in reads {
            match &mut reference.what {
                MatchValue::First { column, .. } | MatchValue::Last { column, .. } => columns.push(column),
                MatchValue::Aggregate(call) => columns.extend(call.args.iter_mut().chain(&mut call.filter)),
                MatchValue::Time(_) => {}
            }
        }
        columns
    }
}

/// A variable of a pattern with its quantifier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PatternElement {
    /// The variable's name.
    pub name: String,
    /// Rows at least.
    pub least: u32,
    /// Rows at most; `None`: any number.
    pub most: Option<u32>,
    /// As many as there are, which are never given back.
    pub greedy: bool,
}

/// The AFTER MATCH SKIP strategy: where matching resumes after a match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipStrategy {
    /// Behind its last row.
    PastLastRow,
    /// At the row behind its first.
    ToNextRow,
    /// At the first row of a variable.
    ToFirst(usize),
    /// At the last row of a variable.
    ToLast(usize),
}

/// A reference to the rows of a match. Column indices refer to the operator's input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MatchReference {
    /// Of the rows of this variable; `None`: of all.
    pub variable: Option<usize>,
    /// What.
    pub what: MatchValue,
}

/// The value that a reference reads from a match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MatchValue {
    /// A column of the first row, or so many behind it.
    First {
        /// Its position.
        column: usize,
        /// Rows behind the first.
        offset: u64,
    },
    /// A column of the last row, or so many before it.
    Last {
        /// Its position.
        column: usize,
        /// Rows before the last.
        offset: u64,
    },
    /// An aggregate.
    Aggregate(AggregateCall),
    /// When the match was found: MATCH_ROWTIME.
    Time(DataType),
}
