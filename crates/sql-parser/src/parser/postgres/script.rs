//! Tokenizes a script in which some statements are in the PostgreSQL dialect. Such a statement yields the
//! tokens of its [canonical form](super), so the rest of the parser sees only Flink's grammar.
//!
//! `SET 'table.sql-dialect' = …` and `RESET` take effect at the next statement.

use sqlparser::tokenizer::{Location, Span, Token, TokenWithSpan};

use super::lexer::{Kind, Lexeme, lexemes};
use super::statement::{CanonicalStatement, Spelling, rewrite};
use super::{DIALECT_KEY, DIALECT_KEYWORD, Dialect, absolute_span};
use crate::error::SqlError;
use crate::parser::parameters::{ParameterValues, bind};
use crate::parser::tokens::{raw_word, tokenize};
use crate::parser::{Result, Statement, quote};

/// Whether a script that starts in `dialect` can have a statement in the PostgreSQL dialect.
pub(in crate::parser) fn is_needed(text: &str, dialect: Dialect) -> bool {
    let stays_flink =
        |statement: &[Lexeme<'_>]| next_dialect(text, statement, dialect) != Some(Dialect::Postgres);
    dialect == Dialect::Postgres
        || text.contains(DIALECT_KEY) && !lexemes(text).split(|lexeme| lexeme.is(";")).all(stays_flink)
}

/// Converts ascending byte offsets to locations.
pub(super) struct Locator<'a> {
    text: &'a str,
    offset: usize,
    location: Location,
}

impl<'a> Locator<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, offset: 0, location: Location::new(1, 1) }
    }

    pub(super) fn advance(&mut self, offset: usize) -> Location {
        for character in self.text[self.offset..offset].chars() {
            let Location { line, column } = self.location;
            self.location =
                if character == '\n' { Location::new(line + 1, 1) } else { Location::new(line, column + 1) };
        }
        self.offset = offset;
        self.location
    }
}

pub(in crate::parser) fn tokens(text: &str, initial: Dialect) -> Result<Vec<TokenWithSpan>> {
    let mut tokens = Vec::new();
    let mut dialect = initial;
    let mut locator = Locator::new(text);
    for statement in lexemes(text).split(|lexeme| lexeme.is(";")) {
        let (Some(first), Some(last)) = (statement.first(), statement.last()) else { continue };
        let start = locator.advance(first.start);
        let CanonicalStatement { head, query, tail } = match dialect {
            Dialect::Postgres => {
                rewrite(text, statement, Spelling::AS_WRITTEN).map_err(|e| e.at(Span::new(start, start)))?
            }
            Dialect::Flink => CanonicalStatement {
                head: text[first.start..last.end()].to_owned(),
                query: None,
                tail: String::new(),
            },
        };
        tokens.extend(tokens_at(&head, start)?);
        let query = query.map(|(source, offset)| (source, locator.advance(offset)));
        let end = locator.advance(last.end());
        if let Some((source, origin)) = query {
            tokens.push(raw_word(DIALECT_KEYWORD.to_owned(), Span::new(origin, origin)));
            tokens.push(TokenWithSpan::new(Token::SingleQuotedString(source), Span::new(origin, end)));
        }
        tokens.extend(tokens_at(&tail, end)?);
        if let Some(last) = tokens.last_mut() {
            last.span = Span::new(last.span.start.min(end), end);
        }
        tokens.push(TokenWithSpan::new(Token::SemiColon, Span::new(end, end)));
        dialect = next_dialect(text, statement, initial).unwrap_or(dialect);
    }
    Ok(tokens)
}

fn tokens_at(text: &str, origin: Location) -> Result<Vec<TokenWithSpan>> {
    let mut tokens = tokenize(text).map_err(|mut error: SqlError| {
        let span = error.location.take().map_or(Span::empty(), |location| location.span);
        error.at(absolute_span(span, origin))
    })?;
    for token in &mut tokens {
        token.span = absolute_span(token.span, origin);
    }
    Ok(tokens)
}

/// The dialect that a SET or RESET statement switches to, if any.
fn next_dialect(text: &str, statement: &[Lexeme<'_>], initial: Dialect) -> Option<Dialect> {
    let first = statement.first()?;
    let last = statement.last()?;
    if !first.is("set") && !first.is("reset") {
        return None;
    }
    let mut cursor = crate::parser::cursor::Cursor::new(tokenize(&text[first.start..last.end()]).ok()?);
    // A syntax error is ignored here, and reported when the statement itself is parsed.
    match crate::parser::statement::parse(&mut cursor).ok()? {
        Statement::Set(Some((key, value))) if key == DIALECT_KEY => Some(Dialect::named(&value)),
        Statement::Reset(None) => Some(initial),
        Statement::Reset(Some(key)) if key == DIALECT_KEY => Some(initial),
        _ => None,
    }
}

/// Replaces the script's placeholders with literals. A query in the PostgreSQL dialect is stored as text, so
/// that text must contain the values.
pub(in crate::parser) fn with_values(text: &str, values: &ParameterValues) -> Result<String> {
    let script_lexemes = lexemes(text);
    let mut locator = Locator::new(text);
    let token = |lexeme: &Lexeme<'_>| {
        let span = Span::new(locator.advance(lexeme.start), locator.advance(lexeme.end()));
        match lexeme.text {
            "?" => TokenWithSpan::new(Token::Placeholder("?".to_owned()), span),
            "(" => TokenWithSpan::new(Token::LParen, span),
            ")" => TokenWithSpan::new(Token::RParen, span),
            word if lexeme.kind == Kind::Word => raw_word(word.to_owned(), span),
            other => TokenWithSpan::new(Token::Placeholder(other.to_owned()), span),
        }
    };
    let bound = bind(script_lexemes.iter().map(token).collect(), values)?;
    let mut out = String::new();
    let mut end = 0;
    // Group the tokens by span, because the tokens of a value share the span of its placeholder.
    for (lexeme, tokens) in script_lexemes.iter().zip(bound.chunk_by(|a, b| a.span == b.span)) {
        let printed = tokens.iter().map(|token| match &token.token {
            Token::SingleQuotedString(text) => quote(text),
            other => other.to_string(),
        });
        let printed = printed.collect::<Vec<_>>().join(" ");
        let padding = if printed == lexeme.text { "" } else { " " };
        out.extend([&text[end..lexeme.start], padding, &printed, padding]);
        end = lexeme.end();
    }
    Ok(out)
}
