//! Quotes string literals, which have the same form in both dialects.

/// Quotes text as a SQL string literal.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
