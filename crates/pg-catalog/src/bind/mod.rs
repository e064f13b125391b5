//! The binder: turns the syntax tree into a [plan](crate::plan). This file implements name scopes and type
//! coercion.

mod call;
mod expr;
mod from;
mod joins;
mod query;

use std::sync::Arc;

use sqlparser::ast;

use crate::plan::{Columns, Expr, ExprKind, PrecomputedCalls, Query};
use crate::{PreparedQuery, Result, Type, Value, error, parse, unsupported};

const MAX_DEPTH: usize = 1_000;
/// Maximum number of nodes that binding may copy: `*`, `BETWEEN` and `CASE x` can expand a short query into a
/// huge tree.
const MAX_COPIED_NODES: usize = 500_000;

/// A table in `FROM`, with the columns that it brings into scope.
struct ScopeTable {
    name: String,
    columns: Vec<(String, Expr)>,
    /// The names of the columns that `USING` has merged with the columns of an earlier table.
    using_columns: Vec<String>,
}

#[derive(Default)]
struct Scope {
    tables: Vec<ScopeTable>,
    /// The calls that are computed before the output expressions. Set while binding the clauses that may
    /// contain aggregates.
    precomputed_calls: Option<PrecomputedCalls>,
}

/// What the name of a common table expression resolves to.
#[derive(Clone)]
enum CteBinding {
    Query(Arc<Query>),
    WorkingTable(usize),
}

#[derive(Default)]
struct Binder {
    id_count: usize,
    depth: usize,
    copied_nodes: usize,
    parameters: Vec<Type>,
    scopes: Vec<Scope>,
    ctes: Vec<(String, Columns, CteBinding)>,
    /// The [registers](crate::plan) read so far, from which the outer references of a subquery are derived.
    registers_read: Vec<usize>,
    reads_table: bool,
    /// Whether the query uses date/time values, JSON or `char`, which only the SQL engine implements in full. Such
    /// a query is rejected unless it also reads a system table.
    needs_system_table: bool,
}

pub(crate) fn prepare(query: &ast::Query, declared: &[Type]) -> Result<PreparedQuery> {
    let parameters =
        declared.iter().map(|declared| if declared.0 == 0 { Type::UNKNOWN } else { *declared }).collect();
    let mut binder = Binder { parameters, ..Binder::default() };
    let query = binder.bind_query(query)?;
    if binder.needs_system_table && !binder.reads_table {
        return Err(unsupported("a value of this type without a system table"));
    }
    let parameters = binder.parameters.into_iter().map(unknown_as_text).collect();
    Ok(PreparedQuery { columns: query.columns.clone(), parameters, query, id_count: binder.id_count })
}

/// Binds the column definitions of a [system table](crate::tables). `stored` lists the columns of the table's
/// row store, which the formulas in `columns` can read.
pub(crate) fn system_table_columns(stored: &str, columns: &str) -> Result<Vec<(String, Expr)>> {
    let parse_column = |text: &str| {
        let (name, data_type) = text.trim().split_once(' ').unwrap_or_default();
        Type::from_sql_name(data_type)
            .map(|data_type| (name.to_owned(), data_type))
            .ok_or_else(|| unsupported(text))
    };
    let mut binder = Binder { scopes: vec![Scope::default()], ..Binder::default() };
    let stored = stored.split(';').map(parse_column).collect::<Result<Vec<_>>>()?;
    binder.add_table_to_scope("", &None, columns_of(0, &stored))?;
    let column = |text: &str| {
        let (head, formula) = text.split_once('=').unwrap_or((text, ""));
        let (name, data_type) = parse_column(head)?;
        let expr = match formula {
            "" => binder.resolve_column(None, &name).unwrap_or(Expr::constant(Value::Null, Type::UNKNOWN)),
            _ => binder.bind_expr(&parse::parse_expression(formula)?)?,
        };
        Ok((name, binder.cast(expr, data_type)?))
    };
    columns.split(';').map(column).collect()
}

fn columns_of(id: usize, columns: &[(String, Type)]) -> Vec<(String, Expr)> {
    columns
        .iter()
        .enumerate()
        .map(|(position, (name, data_type))| (name.clone(), Expr::column(id, position, *data_type)))
        .collect()
}

fn unknown_as_text(data_type: Type) -> Type {
    if data_type == Type::UNKNOWN { Type::TEXT } else { data_type }
}

fn common_type(context: &str, types: impl IntoIterator<Item = Type>) -> Result<Type> {
    let widen = |a: Type, b: Type| {
        a.common_type(b).ok_or_else(|| {
            error("42804", format!("{context} types {} and {} cannot be matched", a.name(), b.name()))
        })
    };
    types.into_iter().try_fold(Type::UNKNOWN, widen)
}

impl Binder {
    /// Allocates an id for a [register](crate::plan) or a query.
    fn next_id(&mut self) -> usize {
        self.id_count += 1;
        self.id_count - 1
    }

    fn with_depth_limit<T>(&mut self, bind: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth >= MAX_DEPTH {
            return Err(error("54001", "stack depth limit exceeded"));
        }
        self.depth += 1;
        let bound = bind(self);
        self.depth -= 1;
        bound
    }

    /// Counts copied nodes against [`MAX_COPIED_NODES`].
    fn charge_nodes(&mut self, nodes: usize) -> Result<()> {
        self.copied_nodes += nodes;
        if self.copied_nodes > MAX_COPIED_NODES {
            Err(error("54001", "the statement is too complex"))
        } else {
            Ok(())
        }
    }

    fn copy_expr(&mut self, expr: &Expr) -> Result<Expr> {
        self.charge_nodes(expr.node_count())?;
        self.registers_read.extend(expr.registers_read());
        Ok(expr.clone())
    }

    fn tables(&self) -> &[ScopeTable] {
        self.scopes.last().map_or(&[], |scope| &scope.tables)
    }

    fn resolve_column(&mut self, table: Option<&str>, name: &str) -> Result<Expr> {
        for scope in self.scopes.iter().rev() {
            let tables = || scope.tables.iter().filter(|entry| table.is_none_or(|table| entry.name == table));
            let mut found = tables()
                .filter(|entry| table.is_some() || !entry.using_columns.iter().any(|merged| merged == name))
                .flat_map(|entry| &entry.columns)
                .filter(|(column, _)| column == name);
            match (found.next(), found.next(), table) {
                (Some((_, expr)), None, _) => return self.copy_expr(&expr.clone()),
                (Some(_), Some(_), _) => {
                    return Err(error("42702", format!("column reference \"{name}\" is ambiguous")));
                }
                (None, _, Some(table)) if tables().next().is_some() => {
                    return Err(error("42703", format!("column {table}.{name} does not exist")));
                }
                _ => {}
            }
        }
        Err(table
            .map_or_else(|| error("42703", format!("column \"{name}\" does not exist")), missing_table_error))
    }

    /// Converts as `CAST` does. An untyped literal or parameter takes the type `to`.
    fn cast(&mut self, mut expr: Expr, to: Type) -> Result<Expr> {
        if let (ExprKind::Parameter(position), Type::UNKNOWN) = (&expr.kind, expr.data_type) {
            let parameter = &mut self.parameters[*position];
            if *parameter == Type::UNKNOWN {
                *parameter = to;
            }
            expr.data_type = check_supported(*parameter)?;
        }
        let from = expr.data_type;
        match &expr.kind {
            _ if from == to => Ok(expr),
            ExprKind::Constant(Value::Null) => Ok(Expr::constant(Value::Null, to)),
            ExprKind::Constant(Value::Text(text))
                if from == Type::UNKNOWN && !to.is_reg() && to.element().is_none() =>
            {
                self.needs_system_table |= to == Type::INTERVAL;
                Ok(Expr::constant(Value::parse(text, to)?, to))
            }
            _ if can_cast(from, check_supported(to)?) => Ok(Expr::new(ExprKind::Cast, [expr], to)),
            _ => Err(error("42846", format!("cannot cast type {} to {}", from.name(), to.name()))),
        }
    }

    /// Resolves an untyped expression to `text`.
    fn resolve_unknown(&mut self, expr: Expr) -> Result<Expr> {
        let data_type = unknown_as_text(expr.data_type);
        self.cast(expr, data_type)
    }

    /// Casts the expressions to their common type.
    fn unify(&mut self, context: &str, exprs: Vec<Expr>) -> Result<(Vec<Expr>, Type)> {
        let to = unknown_as_text(common_type(context, exprs.iter().map(|expr| expr.data_type))?);
        Ok((exprs.into_iter().map(|expr| self.cast(expr, to)).collect::<Result<_>>()?, to))
    }

    /// Binds the argument of a clause that requires the type `to`.
    fn expr_of_type(&mut self, clause: &str, expr: &ast::Expr, to: Type) -> Result<Expr> {
        let expr = self.bind_expr(expr)?;
        if !expr.data_type.coerces_to(to) {
            let to = to.name();
            let from = expr.data_type.name();
            return Err(error("42804", format!("argument of {clause} must be type {to}, not type {from}")));
        }
        self.cast(expr, to)
    }
}

fn missing_table_error(name: &str) -> crate::Error {
    error("42P01", format!("missing FROM-clause entry for table \"{name}\""))
}

fn check_supported(data_type: Type) -> Result<Type> {
    let is_supported = data_type.is_supported() || data_type == Type::UNKNOWN;
    if is_supported {
        Ok(data_type)
    } else {
        Err(unsupported(format_args!("a value of type {}", data_type.name())))
    }
}

fn can_cast(from: Type, to: Type) -> bool {
    let is_number = |data_type: Type| data_type.is_integer() || data_type.is_float();
    match (from.element(), to.element()) {
        (Some(from), Some(to)) => can_cast(from, to),
        _ if from.coerces_to(to) || from.is_string() || to.is_string() => true,
        _ if is_number(from) && is_number(to) || from.is_oid() && to.is_integer() => true,
        _ => matches!((from, to), (Type::BOOL, Type::INT4) | (Type::INT4, Type::BOOL)),
    }
}
