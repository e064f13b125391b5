//! Splits a script into statements, each with its source location.
//!
//! `;` ends a statement, except inside `STATEMENT SET BEGIN … END`. `BEGIN STATEMENT SET; …; END;` becomes a
//! single statement set if the script contains its END.

use std::ops::Range;

use sqlparser::tokenizer::{Location, Span, Token, TokenWithSpan};

use super::ast::{Spanned, Statement};
use super::cursor::Cursor;
use super::parameters::{ParameterValues, bind};
use super::postgres::{self, Dialect};
use super::tokens::{is_word, rewrite, tokenize};
use super::{Result, depth, statement};
use crate::error::SqlError;
use crate::planning::bounded;

/// Splits a script at `;` and parses each statement. Empty statements are skipped.
///
/// # Errors
/// The first error in the text, with its source location.
pub fn parse_script(text: &str) -> Result<Vec<Spanned<Statement>>> {
    parse_script_in(text, Dialect::Flink, None)
}

/// Like [`parse_script`], for a script that starts in `dialect`, with `values` bound to its placeholders.
/// Source locations refer to `text`, which lacks the values. Use [`portable_text`] to store or submit a
/// statement, or print it if it has placeholders.
///
/// # Errors
/// The first error in the text, or a placeholder or positional value without a counterpart.
pub fn parse_script_in(
    text: &str,
    dialect: Dialect,
    values: Option<&ParameterValues>,
) -> Result<Vec<Spanned<Statement>>> {
    bounded(|| match (postgres::script::is_needed(text, dialect), values) {
        (false, None) => parse_statements(text, tokenize(text)?),
        (false, Some(values)) => parse_statements(text, bind(tokenize(text)?, values)?),
        (true, None) => parse_statements(text, postgres::script::tokens(text, dialect)?),
        (true, Some(values)) => parse_statements(
            text,
            postgres::script::tokens(&postgres::script::with_values(text, values)?, dialect)?,
        ),
    })?
}

/// Returns SQL text that parses to the same statement in any session. That is the original text `written`,
/// unless its meaning depends on `table.sql-dialect`.
pub fn portable_text(statement: &Statement, written: &str) -> String {
    let portable = || match tokenize(written).and_then(|tokens| parse_statements(written, tokens)).as_deref()
    {
        Ok([parsed]) if parsed.node == *statement => written.to_owned(),
        _ => statement.to_string(),
    };
    bounded(portable).unwrap_or_else(|_| statement.to_string())
}

fn parse_statements(text: &str, tokens: Vec<TokenWithSpan>) -> Result<Vec<Spanned<Statement>>> {
    let mut line_index = LineIndex::new(text);
    let mut statements = Vec::new();
    for range in split(&tokens) {
        let tokens = &tokens[range];
        let (Some(first), Some(last)) = (tokens.first(), tokens.last()) else { continue };
        let start = first.span.start;
        let node = parse_tokens(tokens)?;
        let span = line_index.offset(start)..line_index.offset(last.span.end);
        statements.push(Spanned { node, span, line: start.line, column: start.column });
    }
    Ok(statements)
}

fn parse_tokens(original: &[TokenWithSpan]) -> Result<Statement> {
    depth::check(original)?;
    let mut tokens = original.to_vec();
    let is_statement_set = starts_with_begin_statement_set(&tokens) && tokens.len() > 3;
    if is_statement_set {
        // Skip `BEGIN STATEMENT SET;`.
        tokens.drain(..4);
    }
    let tokens = rewrite(tokens)?;
    let mut cursor = Cursor::new(tokens.clone());
    let result = if is_statement_set {
        statement::parse_inserts_until_end(&mut cursor)
    } else {
        statement::parse(&mut cursor)
    };
    result.map_err(|error| locate_error(recover_subquery_error(error, &tokens), original))
}

/// Recovers the error inside a subquery. If a parenthesis after FROM or IN fails to parse as a subquery,
/// `sqlparser` retries it as a join or a list, and reports that less useful error.
fn recover_subquery_error(error: SqlError, tokens: &[TokenWithSpan]) -> SqlError {
    let masking_errors = [
        "expected joined table",
        "expected an expression, found SELECT",
        "expected an expression, found WITH",
    ];
    if !masking_errors.iter().any(|start| error.message.starts_with(start)) {
        return error;
    }

    let start = error.location.as_ref().map(|l| l.span.start);
    let at = tokens.iter().position(|t| Some(t.span.start) == start).unwrap_or(tokens.len());
    let opens_subquery = |i: &usize| {
        let next = tokens.get(i + 1);
        tokens[*i].token == Token::LParen && next.is_some_and(|t| is_word(t, "SELECT") || is_word(t, "WITH"))
    };
    let Some(open) = (0..at).rev().find(opens_subquery) else { return error };

    let inner = &tokens[open + 1..];
    let mut cursor = Cursor::new(inner.to_vec());
    match cursor.query() {
        Err(error) => recover_subquery_error(error, inner),
        Ok(_) if cursor.peek_token(&Token::RParen) => error,
        Ok(_) => cursor.expected("`)`"),
    }
}

/// Extends the location of a `sqlparser` error to the offending token. `sqlparser` reports only a start
/// position, sometimes that of the following token.
fn locate_error(mut error: SqlError, tokens: &[TokenWithSpan]) -> SqlError {
    let end = tokens.last().map_or(Span::empty(), |t| Span::new(t.span.end, t.span.end));
    let Some(location) = &mut error.location else { return error.at(end) };
    if location.span.start != location.span.end {
        return error;
    }
    let Some(at) = tokens.iter().position(|t| t.span.start == location.span.start) else { return error };
    let found = error.message.rsplit_once(", found ").map(|(_, found)| found);
    let is_found = |token: &TokenWithSpan| Some(token.token.to_string().as_str()) == found;
    let token = if at > 0 && !is_found(&tokens[at]) && is_found(&tokens[at - 1]) { at - 1 } else { at };
    if let Some(found) = crate::error::Location::of(tokens[token].span) {
        **location = found;
    }
    error
}

fn starts_with_begin_statement_set(tokens: &[TokenWithSpan]) -> bool {
    let words = ["BEGIN", "STATEMENT", "SET"];
    tokens.len() >= words.len() && tokens.iter().zip(words).all(|(token, word)| is_word(token, word))
}

/// The ranges of tokens that are one statement each, without the closing `;`.
fn split(tokens: &[TokenWithSpan]) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut start = 0;
    while start < tokens.len() {
        let end = statement_end(tokens, start);
        if end > start {
            ranges.push(start..end);
        }
        start = end + 1;
    }
    ranges
}

fn statement_end(tokens: &[TokenWithSpan], start: usize) -> usize {
    let semicolon = |from: usize| {
        (from..tokens.len()).find(|i| tokens[*i].token == Token::SemiColon).unwrap_or(tokens.len())
    };
    let first_semicolon = semicolon(start);
    if starts_with_begin_statement_set(&tokens[start..first_semicolon]) {
        return end_of_set(tokens, first_semicolon).unwrap_or(first_semicolon);
    }
    let is_set_begin = |i: usize| {
        is_word(&tokens[i], "BEGIN")
            && i >= start + 2
            && is_word(&tokens[i - 1], "SET")
            && is_word(&tokens[i - 2], "STATEMENT")
    };
    match (start..first_semicolon).find(|i| is_set_begin(*i)) {
        Some(begin) => end_of_set(tokens, begin).unwrap_or(tokens.len()),
        None => first_semicolon,
    }
}

/// The position after the END that closes a statement set, searching from `from`.
fn end_of_set(tokens: &[TokenWithSpan], from: usize) -> Option<usize> {
    let is_end = |i: &usize| {
        let begins = tokens[i - 1].token == Token::SemiColon || is_word(&tokens[i - 1], "BEGIN");
        let closes = tokens.get(i + 1).is_none_or(|t| t.token == Token::SemiColon);
        begins && closes && is_word(&tokens[*i], "END")
    };
    (from + 1..tokens.len()).find(is_end).map(|i| i + 1)
}

/// Converts lines and columns to byte offsets.
struct LineIndex<'a> {
    text: &'a str,
    line_starts: Vec<usize>,
    /// The latest location and its offset, so that a line with many statements is scanned once.
    latest: Option<(Location, usize)>,
}

impl<'a> LineIndex<'a> {
    fn new(text: &'a str) -> Self {
        let line_starts = std::iter::once(0).chain(text.match_indices('\n').map(|(i, _)| i + 1)).collect();
        Self { text, line_starts, latest: None }
    }

    fn offset(&mut self, at: Location) -> usize {
        let Some(line) = self.line_starts.get(at.line.saturating_sub(1) as usize) else {
            return self.text.len();
        };
        let (column, start) = match self.latest {
            Some((latest, offset)) if latest.line == at.line && latest.column <= at.column => {
                (latest.column.max(1), offset)
            }
            _ => (1, *line),
        };

        let found = self.text[start..].char_indices().nth(at.column.saturating_sub(column) as usize);
        let offset = found.map_or(self.text.len(), |(i, _)| start + i);
        self.latest = Some((at, offset));
        offset
    }
}
