//! The SQL parser: Flink's statement grammar on top of `sqlparser`'s queries and expressions.
//!
//! A script passes through these stages:
//!
//! - `tokens`: tokenizes, and rewrites Flink-specific syntax to forms that `sqlparser` accepts; `depth`
//!   limits the nesting depth, and `balance` rebalances long operator chains;
//! - `keywords`: distinguishes non-reserved keywords from names;
//! - [`parse_script`] (`script`): splits the script into statements, each with its source location;
//!   `parameters` first binds the values of placeholders;
//! - `statement`, `create`, `alter`, `index`, `grants`, using `cursor`: parse Flink's statements into the
//!   types of `ast`;
//! - `dialect`: Flink's lexical rules, and expressions such as `MAP[…]`, `TABLE t PARTITION BY …`,
//!   `JSON_VALUE(…)`;
//! - `postgres`: queries in the PostgreSQL dialect, and the statements around them; `postgres_ast`: its DDL;
//! - `types`: parses data types into [`DataType`];
//! - `accessors`: accessors for constructs that are encoded in other nodes of `sqlparser`'s AST:
//!   [`map_elements`], [`clauses`];
//! - `display`: prints a statement as text that parses to an equal statement; [`to_sql`] prints queries and
//!   expressions; `quoting` quotes string literals;
//! - `walk`: traverses the AST; `effect`: classifies a statement by what it can change.
//!
//! AST conventions that the binder relies on:
//!
//! - the target type of a cast is `ast::DataType::Custom`, with the whole type as its text: always read it
//!   with [`data_type`];
//! - table hints are in `TableFactor::Table::with_hints`, one call each (`OPTIONS('k' = 'v')`);
//! - `FROM TABLE(TUMBLE(…))` is `TableFactor::TableFunction`, `FROM TUMBLE(…)` a `TableFactor::Table` with
//!   `args`, `LATERAL TABLE(f(x))` a `TableFactor::Function` named `TABLE`, and UNNEST a
//!   `TableFactor::UNNEST`;
//! - an element or field access has one step, and its root is the whole qualified column (`field_access`);
//! - `TABLE t` is `SELECT * FROM t`, and every row of VALUES has parentheses (`short_queries`);
//! - all string literals are `Value::SingleQuotedString`, and all binary literals `Value::HexStringLiteral`;
//! - clauses of other dialects that `sqlparser` accepts (TOP, PIVOT, LIMIT 1, 2, …) never reach the binder:
//!   `dialect_check` rejects them.
mod accessors;
mod alter;
mod ast;
mod balance;
mod create;
mod cursor;
mod depth;
mod dialect;
mod dialect_check;
mod display;
mod effect;
pub mod field_access;
mod grants;
mod index;
mod keywords;
mod match_subquery;
mod parameters;
pub mod postgres;
mod postgres_ast;
mod quoting;
mod script;
mod short_queries;
mod statement;
mod tokens;
mod types;
pub mod walk;

use sqlparser::ast::{DataType as AstType, Expr, Query, Spanned as _};
use streamkeeper_types::schema::DataType;

use crate::error::{ErrorKind, SqlError};
use crate::planning::bounded;
pub use accessors::quote_time_unit;
pub use accessors::{clauses, map_elements};
pub use ast::*;
pub use balance::union_all_branches;
pub use dialect::{BETWEEN_SYMMETRIC, NOT_BETWEEN_SYMMETRIC, is_json_function, plain_call, values_of_branch};
pub use display::to_sql;
pub use effect::Effect;
pub use field_access::{field_access, field_name};
pub use parameters::ParameterValues;
pub use postgres::{
    ColumnChanges, QueryText, TextType, TokenKind, check_supported, clause_marker, column_name,
    double_quoted, folded, scan_tokens,
};
pub use postgres::{
    DIALECT_KEY, Dialect, canonical_query, canonical_statement, canonical_statement_in, postgres_source,
};
pub use postgres_ast::*;
pub use quoting::quote;
pub use script::parse_script;
pub use script::{parse_script_in, portable_text};
pub use tokens::{WITHIN, is_word, tokenize};

type Result<T> = std::result::Result<T, SqlError>;

/// Converts a type in an expression, as in `CAST(x AS …)` or `TIMESTAMP '…'`, to a [`DataType`].
///
/// # Errors
/// When Flink has no such type.
pub fn data_type(ast: &AstType) -> Result<DataType> {
    let span = match ast {
        AstType::Custom(name, _) => name.span(),
        _ => sqlparser::tokenizer::Span::empty(),
    };
    let relocate = |mut error: SqlError| {
        error.location = None;
        error.at(span)
    };
    let tokens = tokens::tokenize(&ast.to_string()).map_err(relocate)?;
    let (data_type, end) = types::parse_type(&tokens, 0).map_err(relocate)?;
    if end == tokens.len() {
        Ok(data_type)
    } else {
        Err(SqlError::parse(format!("Flink SQL does not support the data type {ast}"), span))
    }
}

/// Parses one statement, with an optional trailing `;`.
///
/// # Errors
/// When the text is not exactly one statement.
pub fn parse_statement(text: &str) -> Result<Spanned<Statement>> {
    let mut statements = parse_script(text)?;
    match (statements.pop(), statements.len()) {
        (Some(statement), 0) => Ok(statement),
        (None, _) => Err(SqlError::new(ErrorKind::Parse, "there is no statement in the text")),
        (Some(_), other_count) => {
            Err(SqlError::new(ErrorKind::Parse, format!("expected one statement, found {}", other_count + 1)))
        }
    }
}

/// Parses a query, such as the stored text of a view.
///
/// # Errors
/// When the text is not exactly one query.
pub fn parse_query(text: &str) -> Result<Box<Query>> {
    match parse_statement(text)?.node {
        Statement::Query(query) => Ok(query),
        _ => Err(SqlError::new(ErrorKind::Parse, "expected a query (SELECT, WITH or VALUES)")),
    }
}

/// Applies the parser's nesting limit to a statement in PostgreSQL's syntax that another parser will read.
/// That parser must balance or limit UNION ALL chains.
///
/// # Errors
/// When the statement is nested too deeply. Syntax errors are left to that parser.
pub fn check_nesting(text: &str) -> Result<()> {
    use sqlparser::tokenizer::{Token, Tokenizer};
    let dialect = sqlparser::dialect::PostgreSqlDialect {};
    let Ok(mut tokens) = Tokenizer::new(&dialect, text).tokenize_with_location() else { return Ok(()) };
    tokens
        .retain(|token| !matches!(token.token, Token::Whitespace(_) | Token::Placeholder(_) | Token::Period));
    depth::check(&tokens)
}

/// Parses an expression, such as the stored text of a computed column.
///
/// # Errors
/// When the text is not exactly one expression.
pub fn parse_expression(text: &str) -> Result<Expr> {
    bounded(|| parse_expression_on_this_thread(text))?
}

fn parse_expression_on_this_thread(text: &str) -> Result<Expr> {
    let tokens = tokens::tokenize(text)?;
    depth::check(&tokens)?;
    let mut cursor = cursor::Cursor::new(tokens::rewrite(tokens)?);
    let expr = cursor.expr()?;
    if cursor.is_end() { Ok(expr) } else { Err(cursor.expected("the end of the expression")) }
}
