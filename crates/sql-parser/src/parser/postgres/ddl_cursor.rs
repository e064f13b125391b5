//! A cursor over the lexemes of a DDL statement in the PostgreSQL dialect.

use sqlparser::ast::{Ident, ObjectName};
use sqlparser::dialect::PostgreSqlDialect;
use sqlparser::tokenizer::{Token, Tokenizer};

use super::lexer::{Kind, Lexeme};
use super::statement::{identifier, slice};
use crate::error::{ErrorKind, SqlError};
use crate::parser::DropBehavior;
use crate::parser::Result;

pub(super) fn unsupported(construct: &str) -> SqlError {
    SqlError::new(ErrorKind::Unsupported, format!("{construct} is not supported"))
}

/// The unread lexemes of a statement. A `keywords` argument holds one or more lexemes, separated by spaces.
#[derive(Clone)]
pub(super) struct DdlCursor<'a> {
    text: &'a str,
    rest: &'a [Lexeme<'a>],
}

impl<'a> DdlCursor<'a> {
    pub(super) fn new(text: &'a str, rest: &'a [Lexeme<'a>]) -> Self {
        Self { text, rest }
    }

    pub(super) fn is_end(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn peek(&self, keywords: &str) -> bool {
        keywords
            .split(' ')
            .enumerate()
            .all(|(at, word)| self.rest.get(at).is_some_and(|lexeme| lexeme.is(word)))
    }

    pub(super) fn take(&mut self, keywords: &str) -> bool {
        let is_next = self.peek(keywords);
        if is_next {
            self.rest = &self.rest[keywords.split(' ').count()..];
        }
        is_next
    }

    /// Takes the first of the `alternatives` that comes next.
    pub(super) fn take_any<'k>(&mut self, alternatives: &[&'k str]) -> Option<&'k str> {
        alternatives.iter().copied().find(|keywords| self.take(keywords))
    }

    pub(super) fn expect(&mut self, keywords: &str) -> Result<()> {
        if self.take(keywords) { Ok(()) } else { Err(self.syntax_error()) }
    }

    /// Fails if one of the unsupported `clauses` of `statement` comes next.
    pub(super) fn reject(&self, statement: &str, clauses: &[&str]) -> Result<()> {
        match self.clone().take_any(clauses) {
            Some(clause) => Err(unsupported(&format!("{statement} {}", clause.replace(" (", " (…)")))),
            None => Ok(()),
        }
    }

    pub(super) fn syntax_error(&self) -> SqlError {
        let message = match self.rest.first() {
            Some(next) => format!("syntax error at or near \"{}\"", next.text),
            None => "syntax error at end of input".to_owned(),
        };
        SqlError::new(ErrorKind::Parse, message)
    }

    pub(super) fn identifier(&mut self) -> Result<Ident> {
        let is_value = |text: &str| text.starts_with(|first: char| first.is_ascii_digit() || first == '$');
        let name = match self.rest.first() {
            Some(next) if next.kind == Kind::Quoted && next.text.len() > 2 => {
                Ident::with_quote('"', identifier(next))
            }
            Some(next) if next.kind == Kind::Word && !is_value(next.text) => Ident::new(next.text),
            _ => return Err(self.syntax_error()),
        };
        self.rest = &self.rest[1..];
        Ok(name)
    }

    pub(super) fn name(&mut self) -> Result<ObjectName> {
        let mut parts = vec![self.identifier()?];
        while self.take(".") {
            parts.push(self.identifier()?);
        }
        Ok(ObjectName::from(parts))
    }

    pub(super) fn string(&mut self) -> Result<String> {
        let literal = self.rest.first().map_or("", |next| next.text);
        let value = match Tokenizer::new(&PostgreSqlDialect {}, literal).tokenize().as_deref() {
            Ok([Token::SingleQuotedString(value) | Token::EscapedStringLiteral(value)]) => value.clone(),
            Ok([Token::DollarQuotedString(quoted)]) => quoted.value.clone(),
            _ => return Err(self.syntax_error()),
        };
        self.rest = &self.rest[1..];
        Ok(value)
    }

    pub(super) fn list<T>(&mut self, mut parse_item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![parse_item(self)?];
        while self.take(",") {
            items.push(parse_item(self)?);
        }
        Ok(items)
    }

    pub(super) fn drop_behavior(&mut self) -> Option<DropBehavior> {
        if self.take("CASCADE") {
            Some(DropBehavior::Cascade)
        } else if self.take("RESTRICT") {
            Some(DropBehavior::Restrict)
        } else {
            None
        }
    }

    /// Takes the text up to the first of `terminators` outside of parentheses and brackets.
    pub(super) fn skip_to(&mut self, terminators: &[&str]) -> &'a str {
        let start = self.rest;
        let mut depth = 0;
        while let [next, rest @ ..] = self.rest {
            let is_closing = next.is(")") || next.is("]");
            if depth == 0 && (is_closing || terminators.iter().any(|keywords| self.peek(keywords))) {
                break;
            }
            depth += i32::from(next.is("(") || next.is("[")) - i32::from(is_closing);
            self.rest = rest;
        }
        slice(self.text, &start[..start.len() - self.rest.len()])
    }

    /// Like [`Self::skip_to`], for a text that must not be empty.
    pub(super) fn text_before(&mut self, terminators: &[&str]) -> Result<&'a str> {
        let text = self.skip_to(terminators);
        if text.is_empty() { Err(self.syntax_error()) } else { Ok(text) }
    }
}
