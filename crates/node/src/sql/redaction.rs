//! Finds the secrets of a script that may be incomplete, before a browser stores it.

use std::ops::Range;

use streamkeeper_diagnostics::secret::{HIDDEN, secrets};

use super::scan::{Kind, pieces};

/// The secrets in literals and comments. A comparison of columns, such as `a.token = b.token`, has none.
fn secret_ranges(script: &str) -> Vec<Range<usize>> {
    let is_text = |kind: Kind| matches!(kind, Kind::Quoted('\'' | '"') | Kind::Comment);
    let texts = pieces(script).filter(|token| is_text(token.kind) || token.text.contains('\''));
    let texts: Vec<_> = texts.map(|token| token.start..token.end()).collect();

    let mut ranges = secrets(script);
    ranges.retain(|secret| {
        let next_text = texts.get(texts.partition_point(|text| text.end <= secret.start));
        next_text.is_some_and(|text| text.start < secret.end)
    });
    ranges
}

/// Replaces each secret of a script with [`HIDDEN`].
pub(super) fn redacted(script: &str) -> String {
    let mut redacted = script.to_owned();
    for secret in secret_ranges(script).into_iter().rev() {
        redacted.replace_range(secret, HIDDEN);
    }
    redacted
}

/// The byte offset of the first [`HIDDEN`] that replaces a secret.
pub(super) fn first_redacted_secret(script: &str) -> Option<usize> {
    // The search for secrets skips redacted values, so disguise them without moving anything.
    let disguised = script.replace(HIDDEN, &"x".repeat(HIDDEN.len()));
    let mut starts = secret_ranges(&disguised).into_iter().map(|secret| secret.start);
    starts.find(|start| script[*start..].starts_with(HIDDEN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted_and_their_masks_are_found() {
        for (script, expected) in [
            ("SET 's3.secret-key' = 'x'", "SET 's3.secret-key' = '******'"),
            ("WITH ('password' = 'unfinish", "WITH ('password' = '******"),
            ("-- password=x\nSELECT 'é'", "-- password=******\nSELECT 'é'"),
            ("WITH ('url' = 'jdbc:mysql://al:x@h/d')", "WITH ('url' = 'jdbc:mysql://al:******@h/d')"),
        ] {
            assert_eq!(redacted(script), expected);
            assert_eq!(
                (first_redacted_secret(script), first_redacted_secret(expected)),
                (None, expected.find(HIDDEN))
            );
        }
    }

    #[test]
    fn queries_without_secrets_are_unchanged() {
        for script in ["SELECT 'a' FROM a JOIN b ON a.token = b.token AND a.c = 'd'", "SELECT '******'"] {
            assert_eq!((redacted(script).as_str(), first_redacted_secret(script)), (script, None));
        }
    }
}
