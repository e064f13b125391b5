//! A token cursor that wraps `sqlparser`'s parser, with helpers for parsing Flink's statements.

use sqlparser::ast::{Expr, Ident, ObjectName, Query};
use sqlparser::parser::Parser;
use sqlparser::tokenizer::{Span, Token, TokenWithSpan, Word};

use super::ast::{Options, PartitionValue, TypeName};
use super::balance::balance;
use super::dialect::FlinkDialect;
use super::types::parse_type;
use super::{Result, dialect_check, field_access, match_subquery, postgres};
use crate::error::{MAX_NESTING, SqlError};

/// A position in the tokens of one statement.
pub(crate) struct Cursor {
    pub(crate) parser: Parser<'static>,
    tokens: Vec<TokenWithSpan>,
}

impl Cursor {
    pub(crate) fn new(tokens: Vec<TokenWithSpan>) -> Self {
        let parser = Parser::new(&FlinkDialect)
            .with_recursion_limit(MAX_NESTING)
            .with_tokens_with_locations(tokens.clone());
        Self { parser, tokens }
    }

    /// The span of the next token, or the empty span at the end of the statement.
    pub(crate) fn span(&self) -> Span {
        let span = self.parser.peek_token_ref().span;
        if span == Span::empty() { self.end_span() } else { span }
    }

    /// The empty span after the last token.
    fn end_span(&self) -> Span {
        self.tokens.last().map_or(Span::empty(), |t| Span::new(t.span.end, t.span.end))
    }

    pub(crate) fn is_end(&self) -> bool {
        self.parser.peek_token_ref().token == Token::EOF
    }

    /// Whether the next tokens are these keywords, ignoring case.
    pub(crate) fn peek(&self, words: &[&str]) -> bool {
        words.iter().enumerate().all(|(i, word)| self.peek_at(i, word))
    }

    /// Whether the token at offset `ahead` is the keyword `word`, ignoring case.
    pub(crate) fn peek_at(&self, ahead: usize, word: &str) -> bool {
        matches!(&self.parser.peek_nth_token_ref(ahead).token,
            Token::Word(Word { value, quote_style: None, .. }) if value.eq_ignore_ascii_case(word))
    }

    /// Consumes the keywords if they are next.
    pub(crate) fn take(&mut self, words: &[&str]) -> bool {
        let found = self.peek(words);
        if found {
            for _ in words {
                self.parser.advance_token();
            }
        }
        found
    }

    pub(crate) fn expect(&mut self, words: &[&str]) -> Result<()> {
        for word in words {
            if !self.take(&[word]) {
                return Err(self.expected(word));
            }
        }
        Ok(())
    }

    pub(crate) fn take_token(&mut self, token: &Token) -> bool {
        self.parser.consume_token(token)
    }

    pub(crate) fn peek_token(&self, token: &Token) -> bool {
        self.parser.peek_token_ref().token == *token
    }

    pub(crate) fn expect_token(&mut self, token: &Token) -> Result<()> {
        if self.take_token(token) { Ok(()) } else { Err(self.expected(&format!("`{token}`"))) }
    }

    /// Builds the syntax error "expected `what`, found …" at the next token.
    pub(crate) fn expected(&self, what: &str) -> SqlError {
        let found = match &self.parser.peek_token_ref().token {
            Token::EOF => "the end of the statement".to_string(),
            token => token.to_string(),
        };
        SqlError::parse(format!("expected {what}, found {found}"), self.span())
    }

    pub(crate) fn name(&mut self) -> Result<ObjectName> {
        let span = self.span();
        let name = self.parser.parse_object_name(false)?;
        if name.0.len() > 3 {
            let message = format!("the name {name} has more than three parts: catalog.database.object");
            return Err(SqlError::parse(message, span));
        }
        Ok(name)
    }

    pub(crate) fn ident(&mut self) -> Result<Ident> {
        match &self.parser.peek_token_ref().token {
            Token::Word(_) => Ok(self.parser.parse_identifier()?),
            _ => Err(self.expected("a name")),
        }
    }

    /// Parses `(name, …)`.
    pub(crate) fn idents(&mut self) -> Result<Vec<Ident>> {
        self.parens(Self::ident)
    }

    pub(crate) fn string(&mut self) -> Result<String> {
        match self.parser.peek_token_ref().token.clone() {
            Token::SingleQuotedString(text) => {
                self.parser.advance_token();
                Ok(text)
            }
            _ => Err(self.expected("a 'string'")),
        }
    }

    pub(crate) fn number(&mut self) -> Result<u64> {
        if let Token::Number(digits, _) = &self.parser.peek_token_ref().token
            && let Ok(number) = digits.parse()
        {
            self.parser.advance_token();
            return Ok(number);
        }
        Err(self.expected("a non-negative integer"))
    }

    pub(crate) fn expr(&mut self) -> Result<Expr> {
        let mut expr = self.parser.parse_expr()?;
        balance(&mut expr);
        match_subquery::unwrap(&mut expr);
        field_access::normalize(&mut expr);
        dialect_check::check(&expr)?;
        Ok(expr)
    }

    /// Consumes `POSTGRES 'text'` if it is next, and returns the text with its source location.
    pub(crate) fn postgres_text(&mut self) -> Option<(String, Span)> {
        let literal = self.parser.peek_nth_token(1);
        let Token::SingleQuotedString(text) = literal.token else { return None };
        if !self.take(&[postgres::DIALECT_KEYWORD]) {
            return None;
        }
        self.parser.advance_token();
        Some((text, literal.span))
    }

    pub(crate) fn query(&mut self) -> Result<Box<Query>> {
        if self.take(&[postgres::DIALECT_KEYWORD]) {
            let origin = self.span().start;
            return postgres::parse(&self.string()?, origin);
        }
        let mut query = self.parser.parse_query()?;
        balance(&mut *query);
        match_subquery::unwrap(&mut *query);
        field_access::normalize(&mut *query);
        dialect_check::check(&*query)?;
        Ok(query)
    }

    /// Whether a data type starts at offset `ahead`.
    pub(crate) fn is_type_at(&self, ahead: usize) -> bool {
        let start = self.parser.index() + ahead;
        start < self.tokens.len() && parse_type(&self.tokens, start).is_ok()
    }

    pub(crate) fn data_type(&mut self) -> Result<TypeName> {
        let start = self.parser.index();
        let (data_type, end) = parse_type(&self.tokens, start)?;
        while self.parser.index() < end {
            self.parser.advance_token();
        }
        let span = self.tokens[start].span.union(&self.tokens[end - 1].span);
        Ok(TypeName { data_type, span })
    }

    /// Parses `(item, …)`.
    pub(crate) fn parens<T>(&mut self, item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        self.expect_token(&Token::LParen)?;
        let items = self.list(item)?;
        self.expect_token(&Token::RParen)?;
        Ok(items)
    }

    /// Parses `item, …`.
    pub(crate) fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.take_token(&Token::Comma) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    pub(crate) fn if_not_exists(&mut self) -> bool {
        self.take(&["IF", "NOT", "EXISTS"])
    }

    pub(crate) fn if_exists(&mut self) -> bool {
        self.take(&["IF", "EXISTS"])
    }

    pub(crate) fn comment(&mut self) -> Result<Option<String>> {
        if self.take(&["COMMENT"]) { Ok(Some(self.string()?)) } else { Ok(None) }
    }

    /// Parses an optional `WITH ('key' = 'value', …)`.
    pub(crate) fn with_options(&mut self) -> Result<Options> {
        if self.take(&["WITH"]) { self.options() } else { Ok(Vec::new()) }
    }

    /// Parses `('key' = 'value', …)`. For a duplicate key the last value wins, as in Flink.
    pub(crate) fn options(&mut self) -> Result<Options> {
        self.expect_token(&Token::LParen)?;
        let mut options: Options = Vec::new();
        if self.take_token(&Token::RParen) {
            return Ok(options);
        }
        for (key, value) in self.list(Self::key_value)? {
            options.retain(|(k, _)| *k != key);
            options.push((key, value));
        }
        self.expect_token(&Token::RParen)?;
        Ok(options)
    }

    /// Parses `'key' = 'value'`.
    pub(crate) fn key_value(&mut self) -> Result<(String, String)> {
        if matches!(self.parser.peek_token_ref().token, Token::Word(_)) {
            return Err(self.expected("a quoted key, as in 'key' = 'value'"));
        }
        let key = self.string()?;
        self.expect_token(&Token::Eq)?;
        Ok((key, self.string()?))
    }

    /// Parses the `'key' = 'value'` of SET. Quotes are optional. An unquoted value extends to the end of the
    /// statement, as in Flink's SQL client.
    pub(crate) fn setting(&mut self) -> Result<(String, String)> {
        let key = self.bare_text("a key")?;
        self.expect_token(&Token::Eq)?;
        if matches!(self.parser.peek_token_ref().token, Token::SingleQuotedString(_)) {
            return Ok((key, self.string()?));
        }
        let mut value = String::new();
        let mut end = None;
        while !self.is_end() {
            let TokenWithSpan { token, span } = self.parser.peek_token_ref();
            if end.is_some_and(|end| end != span.start) {
                value.push(' ');
            }
            value += &token.to_string();
            end = Some(span.end);
            self.parser.advance_token();
        }
        if value.is_empty() { Err(self.expected("a value")) } else { Ok((key, value)) }
    }

    /// Parses a quoted string, or unquoted text up to the next space or `=`.
    pub(crate) fn bare_text(&mut self, what: &str) -> Result<String> {
        if matches!(self.parser.peek_token_ref().token, Token::SingleQuotedString(_)) {
            return self.string();
        }
        let mut text = String::new();
        let mut end = None;
        loop {
            let TokenWithSpan { token, span } = self.parser.peek_token_ref();
            if matches!(token, Token::EOF | Token::Eq) || end.is_some_and(|end| end != span.start) {
                break;
            }
            text += &token.to_string();
            end = Some(span.end);
            self.parser.advance_token();
        }
        if text.is_empty() { Err(self.expected(what)) } else { Ok(text) }
    }

    /// Parses `('key', …)`.
    pub(crate) fn keys(&mut self) -> Result<Vec<String>> {
        self.parens(Self::string)
    }

    /// Parses `(column = literal, …)`.
    pub(crate) fn partition(&mut self) -> Result<Vec<PartitionValue>> {
        self.parens(|cursor| {
            let column = cursor.ident()?;
            let value = if cursor.take_token(&Token::Eq) { Some(cursor.expr()?) } else { None };
            Ok(PartitionValue { column, value })
        })
    }
}
