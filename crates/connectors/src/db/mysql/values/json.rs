//! Predicts how MySQL stores the numbers of a JSON document: as 64-bit integers, or else as doubles.

use std::io::{Cursor, Write as _};

use crate::db::values::{Fit, Number};

/// The worst fit of the document's numbers. The server validates its syntax.
pub(super) fn fit(document: &str) -> Option<Fit> {
    let mut worst_fit = Fit::Exact;
    let mut rest = document;
    while let Some(start) = rest.find(|c| matches!(c, '"' | '-' | '0'..='9')) {
        rest = &rest[start..];
        if let Some(string) = rest.strip_prefix('"') {
            rest = skip_string(string);
            continue;
        }

        let end = rest.find(|c| !matches!(c, '0'..='9' | '-' | '+' | '.' | 'e' | 'E')).unwrap_or(rest.len());
        worst_fit = worst_fit.max(number_fit(&rest[..end])?);
        rest = &rest[end..];
    }
    Some(worst_fit)
}

/// Returns the text after the closing quote.
fn skip_string(string: &str) -> &str {
    let mut chars = string.chars();
    loop {
        match chars.next() {
            Some('"') | None => return chars.as_str(),
            Some('\\') => _ = chars.next(),
            Some(_) => {}
        }
    }
}

/// A double is exact if its shortest text, which the server prints, has the original digits.
fn number_fit(text: &str) -> Option<Fit> {
    if text.parse::<i64>().is_ok() || text.parse::<u64>().is_ok() {
        return Some(Fit::Exact);
    }

    let number = Number::parse(text.as_bytes())?;
    let mut buffer = Cursor::new([0_u8; 32]);
    write!(buffer, "{:e}", number.to_double()?.0).ok()?;
    let printed = Number::parse(&buffer.get_ref()[..buffer.position() as usize])?;
    Some(Fit::exact_if(number.has_magnitude_of(printed)))
}
