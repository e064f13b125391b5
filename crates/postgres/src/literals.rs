//! Replaces the literals that a query compares with by parameters, so that queries that differ only in these values
//! share a plan. Performs no I/O.
//!
//! Invariant: a literal is replaced only if it is a whole operand. A parameter of the literal's type has the same
//! meaning there, unlike in `ORDER BY 1`, `numeric(10, 2)` or `date '2024-01-01'`.

use streamkeeper_pg_catalog::Type;

use crate::lexer::{Token, TokenKind};
use crate::read_cache::ReadKey;

/// Further literals remain in the text.
const MAX_LITERALS: usize = 1000;

/// A longer number may be bound as a float.
const MAX_DECIMAL_CHARS: usize = 20;

/// A query without its literals.
pub struct Parameterized {
    pub key: ReadKey,
    /// The values of the new parameters. Empty if the query has parameters of its own.
    pub literals: Vec<Option<String>>,
}

/// A string, or a number with its sign.
struct Literal {
    text: String,
    data_type: Type,
    token_count: usize,
}

impl Parameterized {
    pub fn of(text: &str, tokens: &[Token<'_>], declared_types: &[Type]) -> Self {
        let mut key =
            ReadKey { text: String::with_capacity(text.len()), declared_types: declared_types.to_vec() };
        let mut literals = Vec::new();
        let has_parameters =
            !declared_types.is_empty() || tokens.iter().any(|token| token.kind == TokenKind::Parameter);

        let mut copied_up_to = 0;
        // The position of the operand that continues a list or a BETWEEN.
        let mut next_operand = None;
        let mut at = 0;
        while at < tokens.len() && !has_parameters && literals.len() < MAX_LITERALS {
            let before = &tokens[..at];
            let is_in_list = starts_list(before) || next_operand == Some(at) && ends_with(before, &[","]);
            let is_operand = is_in_list || next_operand == Some(at) || follows_comparison(before);
            let Some(literal) = is_operand.then(|| take_literal(&tokens[at..])).flatten() else {
                at += 1;
                continue;
            };

            key.text += &text[copied_up_to..tokens[at].offset];
            key.text += &format!(" ${} ", literals.len() + 1);
            key.declared_types.push(literal.data_type);
            literals.push(Some(literal.text));

            at += literal.token_count;
            copied_up_to = tokens[at - 1].offset + tokens[at - 1].text.len();
            let is_continued = tokens.get(at).is_some_and(|next| {
                is_in_list && next.is(",") || ends_with(before, &["between"]) && next.is("and")
            });
            next_operand = is_continued.then_some(at + 1);
        }

        key.text += &text[copied_up_to..];
        Self { key, literals }
    }
}

fn ends_with(tokens: &[Token<'_>], words: &[&str]) -> bool {
    tokens.len() >= words.len()
        && tokens.iter().rev().zip(words.iter().rev()).all(|(token, word)| token.is(word))
}

fn follows_comparison(before: &[Token<'_>]) -> bool {
    let is_operator = |last: &Token<'_>| ["=", "<", ">", "between"].iter().any(|operator| last.is(operator));
    // In `->` and `=>`, a value can determine the type of a result.
    before.last().is_some_and(is_operator)
        && !ends_with(before, &["-", ">"])
        && !ends_with(before, &["=", ">"])
}

fn starts_list(before: &[Token<'_>]) -> bool {
    ends_with(before, &["in", "("])
        || ends_with(before, &["any", "("])
        || ends_with(before, &["any", "(", "array", "["])
}

/// The literal at the start of `tokens`, unless an operator follows it.
fn take_literal(tokens: &[Token<'_>]) -> Option<Literal> {
    let is_negative = tokens.first()?.is("-");
    let token_count = 1 + usize::from(is_negative);
    let token = tokens.get(token_count - 1)?;
    // A cast binds more tightly than a sign.
    let ends_operand = |next: &Token<'_>| {
        next.kind == TokenKind::Word
            || [")", "]", ","].iter().any(|end| next.is(end))
            || next.is(":") && !is_negative
    };
    if !tokens.get(token_count).is_none_or(ends_operand) {
        return None;
    }

    match token.kind {
        // Trailing blanks are insignificant in a literal that is compared with a `char(n)`.
        TokenKind::Text if !is_negative && !token.text.ends_with(" '") => {
            Some(Literal { text: token.value().into_owned(), data_type: Type::UNKNOWN, token_count })
        }
        TokenKind::Number => {
            let text = [if is_negative { "-" } else { "" }, token.text].concat();
            Some(Literal { data_type: number_type(&text)?, text, token_count })
        }
        _ => None,
    }
}

fn number_type(text: &str) -> Option<Type> {
    if let Ok(integer) = text.parse::<i64>() {
        return Some(if i32::try_from(integer).is_ok() { Type::INT4 } else { Type::INT8 });
    }
    let is_decimal =
        text.len() <= MAX_DECIMAL_CHARS && !text.contains(char::is_alphabetic) && text.parse::<f64>().is_ok();
    is_decimal.then_some(Type::NUMERIC)
}
