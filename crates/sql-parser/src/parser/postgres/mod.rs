//! Parses queries in the PostgreSQL dialect.
//!
//! The dialect is a property of a query. Its canonical form is `POSTGRES 'text'`, which Flink's grammar
//! accepts wherever a statement takes a query. Stored definitions and job specs use that form, so their
//! meaning does not depend on a setting, and a release without the dialect fails to parse them.
//!
//! - `scanner`, `lexer`: split text into tokens, before its dialect is known
//! - `names`: derives the names of result columns
//! - `statement`: rewrites a statement to its canonical form
//! - `ddl`, `ddl_actions`, `ddl_grants`, `ddl_index`, `ddl_cursor`: parse the DDL that has rules of its own;
//!   `unsupported`: rejects the rest
//! - `table_references`: edits a stored query after a change of its tables
//! - `script`: rewrites each statement of a script to which `table.sql-dialect` applies
//! - `rewrite`: rewrites the syntax that `sqlparser` lacks
//! - `columns`: translates the types and constraints of `CREATE TABLE`; `rules`: the defaults and constraints of
//!   a plain table; `text_types`: `uuid`, `json` and `jsonb`
//!
//! Invariant: only the root of a query is marked as PostgreSQL. The mark is an entry in `Query::settings`
//! that holds the query's source text.

mod columns;
mod ddl;
mod ddl_actions;
mod ddl_cursor;
mod ddl_grants;
mod ddl_index;
mod lexer;
mod names;
mod rewrite;
pub mod rules;
mod scanner;
pub(super) mod script;
pub mod statement;
mod table_references;
mod text_types;
mod unsupported;

use sqlparser::ast::{Expr, Ident, Query, Setting, Value};
use sqlparser::dialect::PostgreSqlDialect;
use sqlparser::keywords::Keyword;
use sqlparser::parser::Parser;
use sqlparser::tokenizer::{Location, Span, Token, TokenWithSpan, Tokenizer};

pub use self::names::{column_name, folded};
pub use self::rewrite::clause_marker;
pub use self::scanner::{TokenKind, scan_tokens};
pub use self::statement::{canonical_statement, canonical_statement_in};
pub use self::table_references::{ColumnChanges, QueryText, double_quoted};
pub use self::text_types::TextType;
pub use self::unsupported::check_supported;
use super::balance::balance;
use super::quoting::quote;
use super::{Result, depth, field_access};
use crate::error::{MAX_NESTING, SqlError};

/// The keyword before the text of a query in the PostgreSQL dialect.
pub(super) const DIALECT_KEYWORD: &str = "POSTGRES";

/// The configuration key that selects the dialect.
pub const DIALECT_KEY: &str = "table.sql-dialect";

/// The SQL dialect in which queries are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Dialect {
    /// Flink SQL.
    #[default]
    Flink,
    /// PostgreSQL's syntax, functions and type rules.
    Postgres,
}

impl Dialect {
    /// The dialect that a value of `table.sql-dialect` selects.
    pub fn named(name: &str) -> Self {
        let is_postgres = ["postgres", "postgresql"].iter().any(|known| name.eq_ignore_ascii_case(known));
        if is_postgres { Self::Postgres } else { Self::Flink }
    }
}

/// The text of a query in the PostgreSQL dialect; `None` for Flink SQL.
pub fn postgres_source(query: &Query) -> Option<&str> {
    let Expr::Value(text) = &query.settings.as_ref()?.first()?.value else { return None };
    if let Value::SingleQuotedString(text) = &text.value { Some(text) } else { None }
}

/// The canonical form of a query in the PostgreSQL dialect.
pub fn canonical_query(text: &str) -> String {
    format!("{DIALECT_KEYWORD} {}", quote(text))
}

/// The location of `at` in a script, where `at` is relative to a text that starts at `origin`.
fn absolute_location(at: Location, origin: Location) -> Location {
    match at.line {
        0 => at,
        1 => Location::new(origin.line, origin.column + at.column - 1),
        line => Location::new(origin.line + line - 1, at.column),
    }
}

fn absolute_span(span: Span, origin: Location) -> Span {
    Span::new(absolute_location(span.start, origin), absolute_location(span.end, origin))
}

/// Parses a query whose text starts at `origin`, and marks it as being in the PostgreSQL dialect.
pub(super) fn parse(text: &str, origin: Location) -> Result<Box<Query>> {
    let dialect = PostgreSqlDialect {};
    let mut tokens = Tokenizer::new(&dialect, text).tokenize_with_location().map_err(|error| {
        let at = absolute_location(error.location, origin);
        SqlError::parse(error.message, Span::new(at, at))
    })?;

    tokens.retain(|token| !matches!(token.token, Token::Whitespace(_) | Token::EOF));
    for token in &mut tokens {
        token.span = absolute_span(token.span, origin);
    }

    depth::check(&tokens)?;
    check_table_names(&tokens)?;

    let mut parser = Parser::new(&dialect)
        .with_recursion_limit(MAX_NESTING)
        .with_tokens_with_locations(rewrite::rewrite_tokens(&with_short_operators(&tokens)));
    let mut query = parser.parse_query()?;
    let rest = parser.peek_token();
    if rest.token != Token::EOF {
        return Err(SqlError::parse(format!("syntax error at or near \"{}\"", rest.token), rest.span));
    }

    balance(&mut *query);
    field_access::normalize(&mut *query);

    let value = Expr::value(Value::SingleQuotedString(text.to_owned()));
    query.settings = Some(vec![Setting { key: Ident::new(DIALECT_KEYWORD), value }]);
    Ok(query)
}

/// Rejects a clause keyword where a table name is expected. `sqlparser` would parse the keyword as a table
/// name.
fn check_table_names(tokens: &[TokenWithSpan]) -> Result<()> {
    use Keyword::{FROM, GROUP, HAVING, JOIN, LIMIT, ON, ORDER, WHERE};
    let keyword = |token: &TokenWithSpan| match &token.token {
        Token::Word(word) => word.keyword,
        _ => Keyword::NoKeyword,
    };
    // After `AS` or a period, any keyword is a name.
    let is_missing_table = |tokens: &&[TokenWithSpan]| {
        keyword(&tokens[0]) != Keyword::AS
            && tokens[0].token != Token::Period
            && matches!(keyword(&tokens[1]), FROM | JOIN)
            && matches!(keyword(&tokens[2]), WHERE | GROUP | HAVING | ORDER | LIMIT | ON)
    };
    match tokens.windows(3).find(is_missing_table) {
        Some([.., at]) => Err(SqlError::parse(format!("syntax error at or near \"{}\"", at.token), at.span)),
        _ => Ok(()),
    }
}

/// Replaces `OPERATOR(pg_catalog.=)` with `=`.
fn with_short_operators(mut tokens: &[TokenWithSpan]) -> Vec<TokenWithSpan> {
    let mut rewritten = Vec::with_capacity(tokens.len());
    loop {
        let (token, rest) = match tokens {
            [word, open, _, period, operator, close, rest @ ..]
                if matches!(&word.token, Token::Word(word) if word.keyword == Keyword::OPERATOR)
                    && [&open.token, &period.token, &close.token]
                        == [&Token::LParen, &Token::Period, &Token::RParen] =>
            {
                (operator, rest)
            }
            [token, rest @ ..] => (token, rest),
            [] => return rewritten,
        };
        rewritten.push(token.clone());
        tokens = rest;
    }
}
