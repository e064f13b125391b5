//! Evaluates `LIKE` without an escape character.
//!
//! Invariant: a pattern is recompiled only when it differs from that of the previous row.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, BooleanArray};
use arrow::buffer::BooleanBuffer;
use memchr::memmem::Finder;
use regex::Regex;

use super::eval::Args;
use super::functions::pattern::require_compilation;
use super::{EvalError, budget};

/// A compiled LIKE pattern.
enum LikeMatcher {
    /// A pattern without wildcards.
    Equal,
    /// A pattern with only `%` wildcards: a prefix, substrings that must occur in order, and a suffix.
    Parts { prefix: String, substrings: Vec<Finder<'static>>, suffix: String },
    /// A pattern that contains `_`, which matches any one character.
    Regex(Regex),
}

impl LikeMatcher {
    fn new(pattern: &str) -> Result<Self, EvalError> {
        if pattern.contains('_') {
            require_compilation(pattern)?;
            let mut regex = String::from("(?s)^");
            for c in pattern.chars() {
                match c {
                    '%' => regex.push_str(".*"),
                    '_' => regex.push('.'),
                    c => regex.push_str(&regex::escape(c.encode_utf8(&mut [0; 4]))),
                }
            }
            regex.push('$');
            let regex = Regex::new(&regex);
            return regex
                .map(Self::Regex)
                .map_err(|e| EvalError::new(format!("invalid pattern '{pattern}': {e}")));
        }
        let Some((prefix, rest)) = pattern.split_once('%') else { return Ok(Self::Equal) };
        let (substrings, suffix) = rest.rsplit_once('%').unwrap_or(("", rest));
        let substrings = substrings.split('%').filter(|part| !part.is_empty());
        budget::require(substrings.clone().count() * size_of::<Finder<'_>>())?;
        let substrings = substrings.map(|part| Finder::new(part).into_owned()).collect();
        Ok(Self::Parts { prefix: prefix.to_owned(), substrings, suffix: suffix.to_owned() })
    }

    fn matches(&self, text: &str, pattern: &str) -> bool {
        match self {
            Self::Equal => text == pattern,
            Self::Regex(regex) => regex.is_match(text),
            Self::Parts { prefix, substrings, suffix } => {
                // Skip an empty prefix or suffix, because comparing with it would still call `memcmp`.
                let mut rest = Some(text.as_bytes());
                if !prefix.is_empty() {
                    rest = rest.and_then(|rest| rest.strip_prefix(prefix.as_bytes()));
                }
                if !suffix.is_empty() {
                    rest = rest.and_then(|rest| rest.strip_suffix(suffix.as_bytes()));
                }
                let Some(mut rest) = rest else { return false };
                substrings.iter().all(|part| {
                    let found = part.find(rest);
                    found.is_some_and(|at| {
                        rest = &rest[at + part.needle().len()..];
                        true
                    })
                })
            }
        }
    }
}

/// `text LIKE pattern`, for patterns without an escape character.
pub(crate) fn like(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let pattern = args.str(1);
    if pattern.is_constant()
        && !text.is_constant()
        && let Some(pattern) = pattern.get(0)
    {
        let like = LikeMatcher::new(pattern)?;
        let matches =
            BooleanBuffer::collect_bool(args.rows, |row| like.matches(text.array.value(row), pattern));
        return Ok(Arc::new(BooleanArray::new(matches, text.array.nulls().cloned())));
    }
    let mut last: Option<(&str, LikeMatcher)> = None;
    let rows = (0..args.rows).map(|row| {
        let (Some(text), Some(pattern)) = (text.get(row), pattern.get(row)) else { return Ok(None) };
        let like = match last.take() {
            Some((last_pattern, like)) if last_pattern == pattern => like,
            _ => LikeMatcher::new(pattern)?,
        };
        let matches = like.matches(text, pattern);
        last = Some((pattern, like));
        Ok(Some(matches))
    });
    Ok(Arc::new(rows.collect::<Result<BooleanArray, EvalError>>()?))
}

#[cfg(test)]
mod tests {
    use super::LikeMatcher;

    #[test]
    fn wildcards_match_substrings_in_order_and_single_characters() {
        let like = |text: &str, pattern: &str| LikeMatcher::new(pattern).unwrap().matches(text, pattern);
        for (text, pattern) in [
            ("", ""),
            ("", "%"),
            ("ab", "ab"),
            ("ab", "a%"),
            ("ab", "%b"),
            ("ab", "a%b"),
            ("axb", "a%b"),
            ("abcd", "%b%d"),
            ("a.c\nd", "a.%d"),
            ("äb", "_b"),
            ("a\nb", "a_b"),
            ("aXbYc", "a%b_c"),
            ("a+b", "_+_"),
            ("abab", "ab%ab"),
        ] {
            assert!(like(text, pattern), "{text:?} is like {pattern:?}");
        }

        for (text, pattern) in [
            ("a", ""),
            ("", "_"),
            ("ab", "b%"),
            ("ab", "%a"),
            ("ab", "ab%ab"),
            ("abcd", "%d%b%"),
            ("abc", "a_"),
            ("aab", "a+b"),
        ] {
            assert!(!like(text, pattern), "{text:?} is not like {pattern:?}");
        }
    }
}
