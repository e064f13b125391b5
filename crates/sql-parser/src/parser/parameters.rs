//! Binds values to the placeholders of a script: `?` in order, `$1` by position, and `$name` by name.
//!
//! Invariant: values are bound after tokenizing, and a value's content only ever becomes a single literal
//! token. It therefore cannot change the structure of a statement.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use sqlparser::tokenizer::{Span, Token, TokenWithSpan, Word};
use streamkeeper_diagnostics::CodedError;

use super::Result;
use super::tokens::{is_word, tokenize};
use super::types::parse_type;
use crate::error::{ErrorKind, SqlError};

/// The values for the placeholders of a script.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub struct ParameterValues(Values);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Values {
    Positional(Vec<Parameter>),
    Named(BTreeMap<String, Parameter>),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Parameter {
    Null,
    Boolean(bool),
    Integer(i64),
    String(String),
    /// Bytes, as hexadecimal digits.
    Binary(String),
    /// A TIMESTAMP_LTZ, in nanoseconds (9) or microseconds (6) since the epoch.
    Instant {
        value: i64,
        precision: u8,
    },
    /// A day-time interval, in milliseconds.
    Interval(i64),
    /// A string that is cast to the SQL type `data_type`.
    Typed {
        data_type: String,
        text: String,
    },
    /// An ARRAY, or the list of an IN.
    List(Vec<Parameter>),
}

/// Keywords after which the grammar requires a literal, not an expression.
const BEFORE_BARE_LITERAL: [&str; 5] = ["LIMIT", "OFFSET", "FIRST", "NEXT", "INTERVAL"];

/// Replaces each placeholder with the tokens of its value. These tokens get the placeholder's source
/// location.
pub(super) fn bind(tokens: Vec<TokenWithSpan>, values: &ParameterValues) -> Result<Vec<TokenWithSpan>> {
    let mut lookup = Lookup { values: &values.0, question_marks: 0, used: BTreeSet::new() };
    let mut out: Vec<TokenWithSpan> = Vec::with_capacity(tokens.len());
    // Track the PATTERN of MATCH_RECOGNIZE, where `?` is a quantifier rather than a placeholder.
    let mut pattern_depth = 0usize;
    for token in tokens {
        let follows = |word: &str| out.last().is_some_and(|last| is_word(last, word));
        match token.token {
            Token::LParen if pattern_depth > 0 || follows("PATTERN") => pattern_depth += 1,
            Token::RParen => pattern_depth = pattern_depth.saturating_sub(1),
            _ => {}
        }
        let value = if pattern_depth == 0 { lookup.value(&token)? } else { None };
        let Some(value) = value else {
            out.push(token);
            continue;
        };
        let literal = match value {
            Parameter::Integer(number) if BEFORE_BARE_LITERAL.into_iter().any(follows) => {
                Ok(integer_tokens(*number))
            }
            Parameter::List(items) if follows("IN") => {
                list_tokens(items).map(|items| parenthesized(&[], items))
            }
            value => value.tokens(),
        };
        let literal = literal.map_err(|error| SqlError::validation(error, token.span))?;
        out.extend(literal.into_iter().map(|part| TokenWithSpan::new(part, token.span)));
    }
    lookup.check_all_used().map(|()| out)
}

/// Finds the value of each placeholder.
struct Lookup<'a> {
    values: &'a Values,
    /// The number of `?` placeholders read so far.
    question_marks: usize,
    /// The 1-based positions of the values that have been bound.
    used: BTreeSet<usize>,
}

impl<'a> Lookup<'a> {
    /// The value for a placeholder token. Returns `None` for any other token.
    fn value(&mut self, token: &TokenWithSpan) -> Result<Option<&'a Parameter>> {
        let name = match &token.token {
            Token::Placeholder(text) if text == "?" => {
                self.question_marks += 1;
                return self.positional_value(self.question_marks, token.span).map(Some);
            }
            Token::Word(Word { value, quote_style: None, .. }) if value.starts_with('$') => &value[1..],
            _ => return Ok(None),
        };
        match (name.parse(), self.values) {
            (Ok(position), _) => self.positional_value(position, token.span).map(Some),
            // Any other name that begins with `$` is an identifier.
            (Err(_), Values::Named(values)) => Ok(values.get(name)),
            (Err(_), Values::Positional(_)) => Ok(None),
        }
    }

    fn positional_value(&mut self, position: usize, span: Span) -> Result<&'a Parameter> {
        let Values::Positional(values) = self.values else {
            return Err(SqlError::validation("the parameters have names: write $name here", span));
        };
        self.used.insert(position);
        position.checked_sub(1).and_then(|at| values.get(at)).ok_or_else(|| {
            let message = format!("parameter {position} has no value: {} given", values.len());
            SqlError::validation(message, span)
        })
    }

    fn check_all_used(&self) -> Result<()> {
        let Values::Positional(values) = self.values else { return Ok(()) };
        match (1..=values.len()).find(|position| !self.used.contains(position)) {
            None => Ok(()),
            Some(position) => Err(invalid(format!(
                "parameter {position} of {} has no placeholder: write ? or ${position} for it, outside of quotes",
                values.len()
            ))),
        }
    }
}

impl Parameter {
    /// The tokens of the value, as a complete expression.
    fn tokens(&self) -> Result<Vec<Token>> {
        let word = Token::make_keyword;
        let string = |text: &str| Token::SingleQuotedString(text.to_owned());
        Ok(match self {
            Self::Null => vec![word("NULL")],
            Self::Boolean(value) => vec![word(if *value { "TRUE" } else { "FALSE" })],
            // The parentheses keep ORDER BY from reading the integer as a column position.
            Self::Integer(value) => parenthesized(&[], integer_tokens(*value)),
            Self::String(text) => vec![string(text)],
            Self::Binary(digits) if digits.bytes().all(|digit| digit.is_ascii_hexdigit()) => {
                vec![Token::HexStringLiteral(digits.clone())]
            }
            Self::Binary(_) => return Err(invalid("a binary parameter must consist of hexadecimal digits")),
            Self::Instant { value, precision } => {
                let args =
                    [integer_tokens(*value), integer_tokens(i64::from(*precision))].join(&Token::Comma);
                parenthesized(&[word("TO_TIMESTAMP_LTZ")], args)
            }
            Self::Interval(millis) => {
                let sign = if *millis < 0 { "-" } else { "" };
                let millis = millis.unsigned_abs();
                let seconds = format!("{sign}{}.{:03}", millis / 1000, millis % 1000);
                parenthesized(&[], vec![word("INTERVAL"), string(&seconds), word("SECOND")])
            }
            Self::Typed { data_type, text } => {
                let cast = [vec![string(text), word("AS")], type_tokens(data_type)?].concat();
                parenthesized(&[word("CAST")], cast)
            }
            Self::List(items) => {
                [vec![word("ARRAY"), Token::LBracket], list_tokens(items)?, vec![Token::RBracket]].concat()
            }
        })
    }
}

fn invalid(message: impl Into<CodedError>) -> SqlError {
    SqlError::new(ErrorKind::Validation, message)
}

fn integer_tokens(value: i64) -> Vec<Token> {
    let digits = Token::Number(value.unsigned_abs().to_string(), false);
    (value < 0).then_some(Token::Minus).into_iter().chain([digits]).collect()
}

/// Builds the tokens `prefix(inner)`.
fn parenthesized(prefix: &[Token], inner: Vec<Token>) -> Vec<Token> {
    prefix.iter().cloned().chain([Token::LParen]).chain(inner).chain([Token::RParen]).collect()
}

fn list_tokens(items: &[Parameter]) -> Result<Vec<Token>> {
    if items.is_empty() {
        return Err(invalid("the parameter is an empty list, but IN and ARRAY require at least one value"));
    }
    Ok(items.iter().map(Parameter::tokens).collect::<Result<Vec<_>>>()?.join(&Token::Comma))
}

/// Tokenizes `text`, which must be exactly one data type.
fn type_tokens(text: &str) -> Result<Vec<Token>> {
    let tokens = tokenize(text)?;
    if parse_type(&tokens, 0)?.1 != tokens.len() {
        return Err(invalid(format!("the type of a parameter is invalid: {text}")));
    }
    Ok(tokens.into_iter().map(|token| token.token).collect())
}
