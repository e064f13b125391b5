//! Parses queries and expressions with PostgreSQL's grammar.

use sqlparser::ast::{Expr, Query};
use sqlparser::dialect::PostgreSqlDialect;
use sqlparser::keywords::Keyword;
use sqlparser::parser::{Parser, ParserError};
use sqlparser::tokenizer::{Token, Tokenizer};

use crate::{Error, error};

/// The nesting limit of the SQL engine's parser. A deeply nested query must hit that limit before any limit
/// of this crate's parser.
const MAX_NESTING: usize = 60;

/// Maximum number of UNIONs in a query. Each deepens its tree, which is bound and run recursively.
const MAX_UNIONS: usize = 350;

/// Parses one query as PostgreSQL does.
pub fn parse(text: &str) -> Result<Box<Query>, Error> {
    let dialect = PostgreSqlDialect {};
    let mut tokens = Tokenizer::new(&dialect, text)
        .tokenize()
        .map_err(|cause| error("42601", format!("syntax error: {}", cause.message)))?;
    tokens.retain(|token| !matches!(token, Token::Whitespace(_)));
    let is_union = |token: &&Token| matches!(token, Token::Word(word) if word.keyword == Keyword::UNION);
    if tokens.iter().filter(is_union).count() > MAX_UNIONS {
        return Err(error("54001", format!("a catalog query can have at most {MAX_UNIONS} UNIONs")));
    }

    let mut parser =
        Parser::new(&dialect).with_recursion_limit(MAX_NESTING).with_tokens(unqualify_operators(&tokens));
    let query = parser.parse_query().map_err(|cause| match cause {
        ParserError::RecursionLimitExceeded => error("54001", "the statement is nested too deeply"),
        ParserError::ParserError(message) | ParserError::TokenizerError(message) => message
            .rsplit_once("found: ")
            .map_or(error("42601", format!("syntax error: {message}")), |(_, at)| syntax_error_near(at)),
    })?;
    while parser.consume_token(&Token::SemiColon) {}
    match parser.peek_token().token {
        Token::EOF => Ok(query),
        token => Err(syntax_error_near(&token.to_string())),
    }
}

pub(crate) fn parse_expression(text: &str) -> Result<Expr, Error> {
    let parsed =
        Parser::new(&PostgreSqlDialect {}).try_with_sql(text).and_then(|mut parser| parser.parse_expr());
    parsed.map_err(|cause| error("42601", cause.to_string()))
}

fn syntax_error_near(token: &str) -> Error {
    match token {
        "EOF" => error("42601", "syntax error at end of input"),
        _ => error("42601", format!("syntax error at or near \"{token}\"")),
    }
}

/// Rewrites `OPERATOR(pg_catalog.=)` as `=`, because the parser does not accept `ANY` after the long form.
fn unqualify_operators(mut tokens: &[Token]) -> Vec<Token> {
    let mut rewritten = Vec::with_capacity(tokens.len());
    loop {
        let (token, rest) = match tokens {
            [
                Token::Word(word),
                Token::LParen,
                Token::Word(schema),
                Token::Period,
                operator,
                Token::RParen,
                rest @ ..,
            ] if word.keyword == Keyword::OPERATOR && schema.value.eq_ignore_ascii_case("pg_catalog") => {
                (operator, rest)
            }
            [token, rest @ ..] => (token, rest),
            [] => return rewritten,
        };
        rewritten.push(token.clone());
        tokens = rest;
    }
}
