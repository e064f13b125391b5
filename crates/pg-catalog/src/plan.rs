//! The query plan, with names resolved and types derived.
//!
//! Each row source has an id that is unique within the statement and, at run time, a register that holds its
//! current row. A column reference reads a register, so correlated subqueries need no further mechanism. An
//! empty register reads as all NULL.

use std::collections::BTreeSet;
use std::sync::Arc;

use sqlparser::ast::SetOperator;

use crate::run::Function;
use crate::tables::Store;
use crate::{Type, Value};

pub(crate) type Row = Arc<[Value]>;
pub(crate) type Rows = Arc<[Row]>;
pub(crate) type Order = Vec<(Expr, Direction)>;
pub(crate) type Columns = Vec<(String, Type)>;
pub(crate) type Ids = BTreeSet<usize>;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Expr {
    pub(crate) kind: ExprKind,
    pub(crate) args: Vec<Expr>,
    pub(crate) data_type: Type,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ExprKind {
    Constant(Value),
    Parameter(usize),
    /// A register, and a place in its row.
    Column(usize, usize),
    /// The argument, or NULL where an outer join has found no row for the register.
    IfRow(usize),
    Cast,
    Call(&'static Function),
    And,
    Or,
    Not,
    IsNull,
    /// True if the left is less, equal or greater, in this order.
    Compare([bool; 3]),
    Arithmetic(char),
    /// Conditions and their results in turn, and last the result if none holds.
    Case,
    Coalesce,
    Array,
    /// Whether the second argument, an array, has the first. With an id the array never changes, and is hashed once.
    In(Option<usize>),
    /// Whether the second argument holds for any element of the first, which is put into this register.
    Any(usize),
    Scalar(Arc<Query>),
    Exists(Arc<Query>),
    Collect(Arc<Query>),
}

impl Expr {
    pub(crate) fn new(kind: ExprKind, args: impl Into<Vec<Expr>>, data_type: Type) -> Expr {
        Expr { kind, args: args.into(), data_type }
    }

    pub(crate) fn constant(value: impl Into<Value>, data_type: Type) -> Expr {
        Expr::new(ExprKind::Constant(value.into()), [], data_type)
    }

    pub(crate) fn column(id: usize, place: usize, data_type: Type) -> Expr {
        Expr::new(ExprKind::Column(id, place), [], data_type)
    }

    pub(crate) fn negated_if(self, is_negated: bool) -> Expr {
        if is_negated { Expr::new(ExprKind::Not, [self], Type::BOOL) } else { self }
    }

    pub(crate) fn size(&self) -> usize {
        1 + self.args.iter().map(Expr::size).sum::<usize>()
    }

    /// The registers that it reads.
    pub(crate) fn reads(&self) -> Ids {
        let mut ids: Ids = self.args.iter().flat_map(Expr::reads).collect();
        match &self.kind {
            ExprKind::Column(id, _) | ExprKind::IfRow(id) => ids.extend([*id]),
            ExprKind::Any(id) => ids.retain(|other| other != id),
            ExprKind::Scalar(query) | ExprKind::Exists(query) | ExprKind::Collect(query) => {
                ids.extend(&query.outer)
            }
            _ => {}
        }
        ids
    }
}

#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) id: usize,
    /// The registers of queries around it that it reads. Without any, its rows are computed once.
    pub(crate) outer: Ids,
    pub(crate) columns: Columns,
    pub(crate) body: QueryBody,
}

impl PartialEq for Query {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

#[derive(Debug)]
pub(crate) enum QueryBody {
    Select(Box<Select>),
    Values(Vec<Vec<Expr>>),
    /// With `work` it is recursive: the right side reads there what the last round has added.
    Set {
        operator: SetOperator,
        is_all: bool,
        left: Arc<Query>,
        right: Arc<Query>,
        work: Option<usize>,
    },
}

/// The clauses of a `SELECT`, in evaluation order.
#[derive(Debug, Default)]
pub(crate) struct Select {
    /// Conditions that read none of its tables.
    pub(crate) guards: Vec<Expr>,
    pub(crate) steps: Vec<JoinStep>,
    pub(crate) group_by: Option<Vec<Expr>>,
    pub(crate) computed: PrecomputedCalls,
    pub(crate) having: Option<Expr>,
    /// The result's columns, and after them what is only sorted by.
    pub(crate) outputs: Vec<Expr>,
    pub(crate) order: Vec<(usize, Direction)>,
    /// Of rows that are equal in these outputs, the first stays.
    pub(crate) distinct: Option<Vec<usize>>,
    pub(crate) offset: Option<Expr>,
    pub(crate) limit: Option<Expr>,
}

/// Aggregate, window and set-returning calls, which are evaluated before the output expressions. Each of the
/// three lists fills one register, starting at `id`.
#[derive(Debug, Default)]
pub(crate) struct PrecomputedCalls {
    pub(crate) id: usize,
    pub(crate) aggregates: Vec<Aggregate>,
    /// The partition and the order of each `row_number()`.
    pub(crate) windows: Vec<(Vec<Expr>, Order)>,
    /// Arrays, of which each row of the result gets one element.
    pub(crate) sets: Vec<Expr>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Direction {
    pub(crate) is_descending: bool,
    pub(crate) nulls_first: bool,
}

#[derive(Debug)]
pub(crate) struct Aggregate {
    pub(crate) name: String,
    pub(crate) args: Vec<Expr>,
    pub(crate) is_distinct: bool,
    pub(crate) filter: Option<Expr>,
    pub(crate) order: Order,
}

#[derive(Debug)]
pub(crate) enum Source {
    Store(Store),
    Query(Arc<Query>),
    /// The rows of a recursive query's last round.
    Work(usize),
    /// A row for each element of an array: its value or its fields, and its number.
    Elements(Expr),
}

/// One table of a nested-loop join.
#[derive(Debug)]
pub(crate) struct JoinStep {
    pub(crate) id: usize,
    pub(crate) source: Source,
    /// Whether its rows are the same each time, so that they are filtered and hashed once.
    pub(crate) is_stable: bool,
    pub(crate) is_outer: bool,
    /// Conditions on its row alone.
    pub(crate) filters: Vec<Expr>,
    /// Expressions of its row, each with one of earlier rows that it must equal.
    pub(crate) keys: Vec<(Expr, Expr)>,
    /// What else a row needs to match.
    pub(crate) conditions: Vec<Expr>,
    /// What is checked after an outer join has added its row of NULLs.
    pub(crate) afterwards: Vec<Expr>,
}
