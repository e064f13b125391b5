//! Splits a client's SQL text into tokens and statements without building a syntax tree. That is enough to
//! recognize commands and cached queries, and to measure the size of a query. Performs no I/O.

use std::borrow::Cow;

use streamkeeper_pg_catalog::Error;
pub(crate) use streamkeeper_sql_parser::parser::TokenKind;
use streamkeeper_sql_parser::parser::scan_tokens;

use crate::error::syntax_error;

#[derive(Debug, Clone, Copy)]
pub struct Token<'a> {
    pub(crate) kind: TokenKind,
    pub(crate) text: &'a str,
    /// The token's byte offset in the text.
    pub(crate) offset: usize,
}

impl<'a> Token<'a> {
    /// Whether the token is this keyword or symbol, ignoring case.
    pub(crate) fn is(&self, word: &str) -> bool {
        matches!(self.kind, TokenKind::Word | TokenKind::Symbol) && self.text.eq_ignore_ascii_case(word)
    }

    /// The token's value: quotes are removed, and an unquoted word is folded to lower case.
    pub(crate) fn value(&self) -> Cow<'a, str> {
        let inner = || &self.text[1..self.text.len() - 1];
        match self.kind {
            TokenKind::Quoted => inner().replace("\"\"", "\"").into(),
            TokenKind::Text => inner().replace("''", "'").into(),
            TokenKind::Word if self.text.bytes().any(|byte| byte.is_ascii_uppercase()) => {
                self.text.to_ascii_lowercase().into()
            }
            _ => self.text.into(),
        }
    }
}

pub fn tokens(text: &str) -> impl Iterator<Item = Token<'_>> {
    scan_tokens(text).map(|(kind, range)| Token { kind, offset: range.start, text: &text[range] })
}

/// Splits a text into its non-empty statements. Flink's `EXECUTE STATEMENT SET BEGIN …; END` counts as one
/// statement.
pub fn statements(text: &str) -> Vec<&str> {
    let mut statements = Vec::new();
    let mut span = None;
    let mut in_statement_set = false;
    let mut previous = [None::<Token<'_>>; 2];
    for token in tokens(text) {
        let follows = |words: [&str; 2]| {
            previous
                .iter()
                .zip(words)
                .all(|(token, word)| word.is_empty() || token.is_some_and(|token| token.is(word)))
        };
        in_statement_set = if in_statement_set {
            !(token.is("end") && follows(["", ";"]))
        } else {
            token.is("begin") && follows(["statement", "set"])
        };
        if token.is(";") && !in_statement_set {
            statements.extend(span.take().map(|(from, to)| &text[from..to]));
        } else {
            span = Some((span.map_or(token.offset, |(from, _)| from), token.offset + token.text.len()));
        }
        previous = [previous[1], Some(token)];
    }
    statements.extend(span.map(|(from, to)| &text[from..to]));
    statements
}

/// A cursor over tokens.
#[derive(Clone)]
pub struct Cursor<'t, 'a>(pub &'t [Token<'a>]);

impl<'a> Cursor<'_, 'a> {
    /// Consumes this sequence of keywords and symbols, if it comes next.
    pub(crate) fn take(&mut self, words: &[&str]) -> bool {
        let is_match =
            self.0.len() >= words.len() && self.0.iter().zip(words).all(|(token, word)| token.is(word));
        self.0 = &self.0[if is_match { words.len() } else { 0 }..];
        is_match
    }

    /// Consumes the next token if it is one of `words`, and returns that word.
    pub(crate) fn take_any<'w>(&mut self, words: &[&'w str]) -> Option<&'w str> {
        words.iter().copied().find(|word| self.take(&[word]))
    }

    /// Takes the next token, if it is of one of these kinds.
    pub(crate) fn take_kind(&mut self, kinds: &[TokenKind]) -> Option<Token<'a>> {
        let (token, rest) = self.0.split_first().filter(|(token, _)| kinds.contains(&token.kind))?;
        self.0 = rest;
        Some(*token)
    }

    pub(crate) fn take_name(&mut self) -> Option<Token<'a>> {
        self.take_kind(&[TokenKind::Word, TokenKind::Quoted])
    }

    /// Takes a name such as `schema."table"`, and returns its part of `text`.
    pub(crate) fn take_qualified_name<'s>(&mut self, text: &'s str) -> Option<&'s str> {
        let kinds = [TokenKind::Word, TokenKind::Quoted, TokenKind::Flink];
        let first = self.take_kind(&kinds)?;
        let mut last = first;
        while self.take(&["."]) {
            last = self.take_kind(&kinds)?;
        }
        Some(&text[first.offset..last.offset + last.text.len()])
    }

    /// Takes balanced parentheses, and returns the part of `text` that they enclose.
    pub(crate) fn take_parenthesized<'s>(&mut self, text: &'s str) -> Option<&'s str> {
        self.0.first().filter(|first| first.is("("))?;
        let mut depth = 0;
        let close = self.0.iter().position(|token| {
            depth += i32::from(token.is("(")) - i32::from(token.is(")"));
            depth == 0
        })?;
        let inner = &self.0[1..close];
        let first = inner.first()?;
        let last = inner.last()?;
        self.0 = &self.0[close + 1..];
        Some(&text[first.offset..last.offset + last.text.len()])
    }

    /// Takes the Boolean value of an option, if one comes next.
    pub(crate) fn take_boolean(&mut self) -> Option<bool> {
        let value = match &*self.0.first()?.value().to_lowercase() {
            "true" | "on" | "1" => true,
            "false" | "off" | "0" => false,
            _ => return None,
        };
        self.0 = &self.0[1..];
        Some(value)
    }

    /// The syntax error for the next token.
    pub(crate) fn unexpected_token_error(&self) -> Error {
        syntax_error(self.0.first().map(|token| token.text))
    }
}
