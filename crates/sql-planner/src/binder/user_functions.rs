//! Binds user-defined table functions and aggregate functions.
//!
//! `FROM a, LATERAL TABLE(f(a.x))` unnests the array of rows that `f` returns. An aggregate call `f(x)` is
//! rewritten to `$group.f(ARRAY_AGG(ROW(x)))`, so it works wherever ARRAY_AGG does, including windows and
//! retractions.

use std::ops::ControlFlow;
use std::sync::Arc;

use sqlparser::ast::{
    self, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, ObjectName, Spanned, TableAlias,
    TableFactor,
};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::aggregate::aggregate;
use streamkeeper_sql_expr::expr::functions::lookup;
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_expr::udf::{UdfKind, UserFunction};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{is_json_function, plain_call, walk};

use super::Binder;
use super::from::UnnestCall;
use super::scope::Scope;
use crate::plan::Plan;

/// Flink's error for an unknown function.
pub(super) fn unknown_function(name: &str, span: Span) -> SqlError {
    streamkeeper_sql_expr::expr::equivalents::unknown_function(name).at(span)
}

/// Qualifier that marks an aggregate UDF call whose arguments are collected with ARRAY_AGG.
const GROUP_QUALIFIER: &str = "$group";

/// A call of a user-defined table function in FROM, with its alias.
pub(super) type TableCall<'a> = (Arc<UserFunction>, &'a ast::Function, Option<&'a TableAlias>);

impl Binder<'_> {
    /// Recognizes `[LATERAL] TABLE(f(…))`, where `f` is a UDF.
    pub(super) fn user_function<'f>(
        &self,
        factor: &'f TableFactor,
    ) -> Result<Option<TableCall<'f>>, SqlError> {
        let (call, alias) = match factor {
            TableFactor::TableFunction { expr, alias } => (expr, alias),
            TableFactor::Function { lateral: true, args, alias, .. } => match args.as_slice() {
                [FunctionArg::Unnamed(FunctionArgExpr::Expr(expr))] => (expr, alias),
                _ => return Ok(None),
            },
            _ => return Ok(None),
        };
        let Expr::Function(function) = call else { return Ok(None) };
        let udf = self.ctx.functions.find_own(&function.name)?;
        Ok(udf.map(|udf| (udf, function, alias.as_ref())))
    }

    /// Whether a function of any kind has this name.
    pub(super) fn is_function(&self, name: &ObjectName) -> Result<bool, SqlError> {
        let text = name.to_string().to_ascii_uppercase();
        let built_in = lookup(&text).is_some() || is_json_function(&text) || aggregate(&text).is_some();
        Ok(built_in || self.ctx.find_udf(name)?.is_some())
    }

    /// The error for a function in FROM that is not a supported table function.
    pub(super) fn table_function_error(&self, name: &ObjectName) -> SqlError {
        let upper = name.to_string().to_ascii_uppercase();
        match self.is_function(name) {
            _ if matches!(upper.as_str(), "ML_EVALUATE" | "VECTOR_SEARCH") => {
                SqlError::unsupported(format!("The table function {upper}"), name.span())
            }
            Ok(true) => SqlError::validation(format!("{name} is not a table function"), name.span()),
            Ok(false) => unknown_function(&name.to_string(), name.span()),
            Err(error) => error,
        }
    }

    pub(super) fn table_function(
        &self,
        (left, scope): (Plan, &Scope),
        (udf, function, alias): TableCall<'_>,
        kind: JoinKind,
        condition: Option<&ast::Expr>,
    ) -> Result<(Plan, Scope), SqlError> {
        let name = function.name.to_string();
        let span = function.name.span();
        if udf.shape != UdfKind::Table {
            return Err(SqlError::validation(format!("{name} is not a table function"), span));
        }

        let FunctionArguments::List(list) = &function.args else {
            return Err(SqlError::unsupported(format!("`{function}` in FROM"), span));
        };

        let args = list.args.iter().map(|arg| match arg {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(arg)) => self.scalar(arg, scope),
            other => Err(SqlError::unsupported(format!("the argument `{other}` of {name}"), span)),
        });
        let call = udf.call(args.collect::<Result<_, _>>()?);
        let collection = call.map_err(|error| error.at(span))?;

        let elements = UnnestCall { function_name: &name, collection, with_ordinality: false, alias, span };
        self.join_unnested((left, scope), elements, kind, condition)
    }

    /// Rewrites the query's aggregate UDF calls with [`collect_group`]. Returns `None` if there are none.
    pub(super) fn with_collected_groups(&self, query: &ast::Query) -> Result<Option<ast::Query>, SqlError> {
        if self.ctx.functions.names().next().is_none() {
            return Ok(None);
        }
        let is_aggregate = |expr: &Expr| match expr {
            Expr::Function(function) if !is_collected(function) => {
                let udf = self.ctx.find_udf(&function.name)?;
                Ok(udf.is_some_and(|udf| udf.shape == UdfKind::Aggregate))
            }
            _ => Ok(false),
        };
        let found = walk::expressions(query, |expr: &Expr| match is_aggregate(expr) {
            Ok(false) => ControlFlow::Continue(()),
            other => ControlFlow::Break(other),
        });
        match found {
            ControlFlow::Continue(()) => return Ok(None),
            ControlFlow::Break(found) => found?,
        };

        let mut query = query.clone();
        let rewritten = walk::expressions_mut(&mut query, |expr: &mut Expr| {
            match is_aggregate(expr) {
                Ok(true) => collect_group(expr),
                Ok(false) => {}
                Err(error) => return ControlFlow::Break(error),
            }
            ControlFlow::Continue(())
        });
        match rewritten {
            ControlFlow::Continue(()) => Ok(Some(query)),
            ControlFlow::Break(error) => Err(error),
        }
    }
}

/// Whether [`collect_group`] has already rewritten this call.
fn is_collected(function: &ast::Function) -> bool {
    let first = function.name.0.first().and_then(|part| part.as_ident());
    first.is_some_and(|first| first.value == GROUP_QUALIFIER)
}

/// Rewrites `f(x) FILTER (…) OVER …` to `$group.f(ARRAY_AGG(ROW(x)) FILTER (…) OVER …)`.
fn collect_group(expr: &mut Expr) {
    let Expr::Function(call) = expr else { return };
    let span = call.name.span();
    let named = |name: &str| ObjectName::from(vec![Ident::with_span(span, name)]);
    let mut name = ObjectName::from(vec![Ident::with_span(span, GROUP_QUALIFIER)]);
    name.0.append(&mut call.name.0);
    let single_argument = |expr| vec![FunctionArg::Unnamed(FunctionArgExpr::Expr(expr))];
    let mut group = call.clone();
    group.name = named("ARRAY_AGG");
    if let FunctionArguments::List(list) = &mut group.args {
        let row = plain_call(named("ROW"), std::mem::take(&mut list.args));
        list.args = single_argument(Expr::Function(row));
    }
    *call = plain_call(name, single_argument(Expr::Function(group)));
}
