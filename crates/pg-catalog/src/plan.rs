//! The query plan, with names resolved and types derived.
//!
//! Each row source has an id that is unique within the statement and, at run time, a register that holds its
//! current row. A column reference reads a register, so correlated subqueries need no further mechanism. An
//! empty register reads as all NULL.

use std::collections::BTreeSet;
use std::sync::Arc;

use sqlparser::ast::SetOperator;

use crate::store::Store;
use crate::{Type, Value};

pub(crate) type Row = Arc<[Value]>;
pub(crate) type Rows = Arc<[Row]>;
pub(crate) type Order = Vec<(Expr, Direction)>;
pub(crate) type Columns = Vec<(String, Type)>;
pub(crate) type RegisterIds = BTreeSet<usize>;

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
    /// A column reference: a register id, and a column position in that register's row.
    Column(usize, usize),
    /// Evaluates to its argument, or to NULL if an outer join has found no row for this register.
    IfRow(usize),
    Cast,
    /// A call of the function at this position in [`functions`](crate::run::functions).
    Call(usize),
    And,
    Or,
    Not,
    IsNull,
    /// A comparison. The flags are its results if the left operand is less, equal or greater.
    Compare([bool; 3]),
    Arithmetic(char),
    /// The arguments are alternating conditions and results, followed by the ELSE result.
    Case,
    Coalesce,
    Array,
    /// Whether the array in the second argument contains the first argument. A constant array has an id,
    /// under which its hash set is cached.
    In(Option<usize>),
    /// Whether the second argument is true for any element of the array in the first argument. Each element
    /// is loaded into this register in turn.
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

    pub(crate) fn column(id: usize, position: usize, data_type: Type) -> Expr {
        Expr::new(ExprKind::Column(id, position), [], data_type)
    }

    pub(crate) fn negated_if(self, is_negated: bool) -> Expr {
        if is_negated { Expr::new(ExprKind::Not, [self], Type::BOOL) } else { self }
    }

    pub(crate) fn node_count(&self) -> usize {
        1 + self.args.iter().map(Expr::node_count).sum::<usize>()
    }

    /// The registers that the expression reads.
    pub(crate) fn registers_read(&self) -> RegisterIds {
        let mut ids: RegisterIds = self.args.iter().flat_map(Expr::registers_read).collect();
        match &self.kind {
            ExprKind::Column(id, _) | ExprKind::IfRow(id) => ids.extend([*id]),
            ExprKind::Any(id) => ids.retain(|other| other != id),
            ExprKind::Scalar(query) | ExprKind::Exists(query) | ExprKind::Collect(query) => {
                ids.extend(&query.outer_registers)
            }
            _ => {}
        }
        ids
    }
}

#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) id: usize,
    /// The registers of enclosing queries that this query reads. An uncorrelated query is evaluated once.
    pub(crate) outer_registers: RegisterIds,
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
    /// A set operation. It is recursive if `work`, the id of a working table, is set. The right side then
    /// reads the previous iteration's rows from that table.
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
    /// The conditions that read none of the query's tables.
    pub(crate) constant_conditions: Vec<Expr>,
    pub(crate) steps: Vec<JoinStep>,
    pub(crate) group_by: Option<Vec<Expr>>,
    pub(crate) precomputed_calls: PrecomputedCalls,
    pub(crate) having: Option<Expr>,
    /// The result columns, followed by the expressions that are needed only as sort keys.
    pub(crate) outputs: Vec<Expr>,
    pub(crate) order: Vec<(usize, Direction)>,
    /// The positions of the outputs by which rows are deduplicated. The first of equal rows is retained.
    pub(crate) distinct: Option<Vec<usize>>,
    pub(crate) offset: Option<Expr>,
    pub(crate) limit: Option<Expr>,
}

/// Aggregate, window and set-returning calls, which are evaluated before the output expressions. Their
/// results go to the registers `id`, `id + 1` and `id + 2` respectively.
#[derive(Debug, Default)]
pub(crate) struct PrecomputedCalls {
    pub(crate) id: usize,
    pub(crate) aggregates: Vec<Aggregate>,
    /// The partition and the order of each `row_number()`.
    pub(crate) windows: Vec<(Vec<Expr>, Order)>,
    /// The set-returning calls, as arrays. Each result row takes one element from each array.
    pub(crate) set_returning_calls: Vec<Expr>,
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
    /// The working table of a recursive query: the rows of its previous iteration.
    WorkingTable(usize),
    /// One row per array element, with the element's value (or a record's fields) and its ordinality.
    Elements(Expr),
}

/// One table of a nested-loop join.
#[derive(Debug)]
pub(crate) struct JoinStep {
    pub(crate) id: usize,
    pub(crate) source: Source,
    /// Whether the table's rows are uncorrelated, so that they are filtered and hashed only once.
    pub(crate) is_uncorrelated: bool,
    pub(crate) is_outer: bool,
    /// The conditions that read only this table.
    pub(crate) filters: Vec<Expr>,
    /// The equi-join keys: pairs of an expression over this table and one over the earlier tables.
    pub(crate) keys: Vec<(Expr, Expr)>,
    /// The remaining join conditions.
    pub(crate) conditions: Vec<Expr>,
    /// The conditions that are checked after an outer join has padded unmatched rows with NULLs.
    pub(crate) post_join_conditions: Vec<Expr>,
}
