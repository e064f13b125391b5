//! Splits a statement whose dialect is not known yet into lexemes (coarse tokens). They suffice to find the
//! end of the statement and the start of its query.

use super::scanner::{TokenKind, scan_tokens};

/// Flink's hints that change a query's meaning or plan. Any other `/*+ … */` is a comment.
const HINTS: [&str; 3] = ["OPTIONS", "STATE_TTL", "LOOKUP"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A keyword, an unquoted name, a number or a parameter.
    Word,
    /// An identifier in double quotes.
    Quoted,
    /// An identifier in backticks, or a hint.
    FlinkOnly,
    /// A string or a punctuation character.
    Other,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Lexeme<'a> {
    pub(super) kind: Kind,
    pub(super) text: &'a str,
    /// The byte offset at which the lexeme starts.
    pub(super) start: usize,
}

impl Lexeme<'_> {
    /// Whether the lexeme is this keyword or punctuation character.
    pub(super) fn is(&self, text: &str) -> bool {
        self.text.eq_ignore_ascii_case(text)
    }

    pub(super) fn is_any(&self, texts: &[&str]) -> bool {
        texts.iter().any(|text| self.is(text))
    }

    /// The name that the lexeme spells, without its double quotes or backticks.
    pub(super) fn unquoted(&self) -> String {
        for quote in ["\"", "`"] {
            if let Some(inner) = self.text.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote)) {
                return inner.replace(&quote.repeat(2), quote);
            }
        }
        self.text.to_owned()
    }

    pub(super) fn end(&self) -> usize {
        self.start + self.text.len()
    }
}

/// Splits a text into lexemes, skipping white space and comments. An unterminated lexeme extends to the end
/// of the text.
pub(super) fn lexemes(text: &str) -> Vec<Lexeme<'_>> {
    let mut lexemes = Vec::new();
    for (kind, range) in scan_tokens(text) {
        let start = range.start;
        let text = &text[range];
        let kind = match kind {
            TokenKind::Flink if text.starts_with("/*") && !is_hint(text) => continue,
            TokenKind::Flink => Kind::FlinkOnly,
            TokenKind::Word | TokenKind::Number | TokenKind::Parameter => Kind::Word,
            TokenKind::Quoted => Kind::Quoted,
            TokenKind::Text | TokenKind::Symbol | TokenKind::Other => Kind::Other,
        };
        lexemes.push(Lexeme { kind, text, start });
    }
    lexemes
}

/// Whether a comment is one of Flink's hints.
fn is_hint(comment: &str) -> bool {
    let Some(body) = comment.strip_prefix("/*+") else { return false };
    let calls = body.rsplit_once('(').map_or("", |(calls, _)| calls);
    let names = calls.split('(').filter_map(|before| before.trim_end().rsplit([' ', ',', '\n']).next());
    names.into_iter().any(|name| HINTS.iter().any(|hint| name.eq_ignore_ascii_case(hint)))
}
