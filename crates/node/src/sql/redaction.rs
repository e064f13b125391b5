//! Finds the secrets of a script that may be incomplete, before a browser stores it.

use std::ops::Range;

use streamkeeper_diagnostics::secret::{HIDDEN, secrets};

use super::scan::{InputToken, Kind, pieces};

/// The number of bytes after the name `pwd` that are searched for its value.
const MAX_PWD_BYTES: usize = 1024;

/// Replaces each secret of a script with [`HIDDEN`].
///
/// Returns `None` if a quote is unclosed. That quote may be anywhere, and swaps the literals after it with the code
/// between them, so that option lists are not recognized.
pub(super) fn redacted(script: &str) -> Option<String> {
    if has_unclosed_quote(script) {
        return None;
    }
    let mut redacted = script.to_owned();
    for secret in secret_ranges(script).into_iter().rev() {
        redacted.replace_range(secret, HIDDEN);
    }
    Some(redacted)
}

/// A later apostrophe, as in the comment `it's`, may close such a quote. A literal then ends in the middle of a word.
fn has_unclosed_quote(script: &str) -> bool {
    pieces(script).any(|token| match token.kind {
        Kind::Comment => false,
        Kind::Quoted('\'') => token.is_open || script[token.end()..].starts_with(char::is_alphanumeric),
        _ => token.is_open,
    })
}

/// The byte offset of the first [`HIDDEN`] that replaces a secret.
pub(super) fn first_redacted_secret(script: &str) -> Option<usize> {
    let mut starts = secret_ranges(script).into_iter().map(|secret| secret.start);
    starts.find(|start| script[*start..].starts_with(HIDDEN))
}

/// The sorted, disjoint ranges of a script's secrets, including those that are redacted.
fn secret_ranges(script: &str) -> Vec<Range<usize>> {
    // The search for secrets skips redacted values, so disguise them without moving anything.
    let script = &script.replace(HIDDEN, &"x".repeat(HIDDEN.len()));
    let tokens: Vec<_> = pieces(script).collect();

    let mut found = secrets(script);
    found.extend(pwd_values(script));
    found.extend(password_clauses(&tokens));
    let is_in_set = set_statement_flags(&tokens);
    found.retain(|secret| !secret.is_empty() && !is_column(script, &tokens, &is_in_set, secret));
    for secret in &mut found {
        // For `E'…'`, the search has found only the prefix.
        if let Some(token) = tokens.get(token_index(&tokens, secret.start))
            && token.start == secret.start
            && token.kind == Kind::Other
            && let Some(content) = literal_content(token)
        {
            *secret = content;
        }
    }

    found.sort_by_key(|secret| secret.start);
    found.dedup_by(|next, previous| {
        let overlaps = next.start < previous.end;
        if overlaps {
            previous.end = previous.end.max(next.end);
        }
        overlaps
    });
    found
}

/// The index of the first token that ends after `offset`.
fn token_index(tokens: &[InputToken<'_>], offset: usize) -> usize {
    tokens.partition_point(|token| token.end() <= offset)
}

/// The range between the quotes of a closed string literal.
fn literal_content(token: &InputToken<'_>) -> Option<Range<usize>> {
    if token.is_open || !matches!(token.kind, Kind::Quoted('\'') | Kind::Other) {
        return None;
    }
    let quote = token.text.find('\'')?;
    Some(token.start + quote + 1..token.end() - 1)
}

/// For each token, whether it belongs to a SET statement.
fn set_statement_flags(tokens: &[InputToken<'_>]) -> Vec<bool> {
    let mut flags = Vec::with_capacity(tokens.len());
    for statement in tokens.split_inclusive(|token| token.kind == Kind::Semicolon) {
        let first_word = statement.iter().find(|token| token.kind != Kind::Comment);
        flags.resize(flags.len() + statement.len(), first_word.is_some_and(|word| word.is("SET")));
    }
    flags
}

/// Whether a presumed secret is only the right side of a comparison of columns, such as `a.token = b.token`.
fn is_column(script: &str, tokens: &[InputToken<'_>], is_in_set: &[bool], secret: &Range<usize>) -> bool {
    let index = token_index(tokens, secret.start);
    let Some(token) = tokens.get(index) else { return false };
    match token.kind {
        Kind::Quoted('"') => script[secret.end..].starts_with("\"."),
        Kind::Quoted('\'') | Kind::Comment => false,
        _ if literal_content(token).is_some() => false,
        _ => {
            // An option's value may lack its quotes: `'password' = x`, or `SET s3.secret-key = x`.
            let name_end = script[..secret.start].trim_end_matches(|c: char| c == '=' || c.is_whitespace());
            !name_end.ends_with('\'') && !is_in_set[index]
        }
    }
}

/// The values of the name `pwd`, which [`secrets`] finds only in the options of a known kind of statement.
fn pwd_values(script: &str) -> Vec<Range<usize>> {
    const STAND_IN: &str = "password";
    let value_after = |name_end: usize| {
        let rest = &script[name_end..];
        let rest = &rest[..rest.floor_char_boundary(MAX_PWD_BYTES)];
        let value = secrets(&format!("{STAND_IN}{rest}")).into_iter().next()?;
        let start = value.start.checked_sub(STAND_IN.len())?;
        let is_adjacent = rest[..start].chars().all(|c| c.is_whitespace() || "'\"`=:".contains(c));
        is_adjacent.then(|| name_end + start..name_end + start + value.len())
    };
    let lowercase = script.to_ascii_lowercase();
    lowercase.match_indices("pwd").filter_map(|(at, name)| value_after(at + name.len())).collect()
}

/// The literals of `PASSWORD '…'` and `IDENTIFIED BY '…'`, which users paste from the scripts of their databases.
fn password_clauses(tokens: &[InputToken<'_>]) -> Vec<Range<usize>> {
    let password_of = |window: &[InputToken<'_>]| match window {
        [first, second, value] if second.is("PASSWORD") || first.is("IDENTIFIED") && second.is("BY") => {
            literal_content(value)
        }
        _ => None,
    };
    tokens.windows(3).filter_map(password_of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted_and_their_masks_are_found() {
        for (script, expected) in [
            ("SET 's3.secret-key' = 'x'", "SET 's3.secret-key' = '******'"),
            ("-- password=x\nSELECT 'é'", "-- password=******\nSELECT 'é'"),
            ("WITH ('url' = 'jdbc:mysql://al:x@h/d')", "WITH ('url' = 'jdbc:mysql://al:******@h/d')"),
        ] {
            assert_eq!(redacted(script).as_deref(), Some(expected));
            assert_eq!(
                (first_redacted_secret(script), first_redacted_secret(expected)),
                (None, expected.find(HIDDEN))
            );
        }
    }

    #[test]
    fn script_with_an_unclosed_quote_is_withheld() {
        assert_eq!(redacted("SELECT 'a; CREATE TABLE t WITH ('pin' = 'x')"), None);
    }

    #[test]
    fn queries_without_secrets_are_unchanged() {
        for script in ["SELECT 'a' FROM a JOIN b ON a.token = b.token AND a.c = 'd'", "SELECT '******'"] {
            assert_eq!((redacted(script).as_deref(), first_redacted_secret(script)), (Some(script), None));
        }
    }
}
