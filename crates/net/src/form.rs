//! Percent-encoding of form values (`application/x-www-form-urlencoded`) and other URL components.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The characters that Java's `URLEncoder` escapes.
const ESCAPED_CHARACTERS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'*');

/// Encodes a form value, in which a space becomes `+`.
pub fn encoded(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    encode_into(text, &mut out);
    out
}

/// Appends an encoded form value to `out`.
pub fn encode_into(text: &str, out: &mut String) {
    out.extend(
        utf8_percent_encode(text, ESCAPED_CHARACTERS).map(|part| if part == "%20" { "+" } else { part }),
    );
}

/// Decodes a form value. Invalid escapes stay unchanged, and invalid UTF-8 becomes U+FFFD.
pub fn decoded(text: &str) -> String {
    percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}

/// Encodes a URL component, such as a path segment, in which a space becomes `%20`.
pub fn encode_component(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED_CHARACTERS).to_string()
}

/// Decodes a URL component. Invalid escapes and `+` stay unchanged.
pub fn decode_component(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

/// Whether two hexadecimal digits follow each `%`.
pub fn has_valid_escapes(text: &str) -> bool {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    text.split('%').skip(1).all(is_escape)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_encoded_as_plus_in_forms_and_as_percent_20_in_url_components() {
        assert_eq!(encoded("a b&c=é*%20+"), "a+b%26c%3D%C3%A9*%2520%2B");
        assert_eq!(encode_component("a b/é+"), "a%20b%2F%C3%A9%2B");
        let text: String = ('\0'..='\u{ff}').collect();
        assert_eq!(decoded(&encoded(&text)), text);
        assert_eq!(decode_component(&encode_component(&text)), text.as_bytes());
    }

    #[test]
    fn invalid_escapes_are_detected_and_stay_unchanged() {
        for text in ["%", "a%4", "%zz", "%+1", "%%", "%é"] {
            assert!(!has_valid_escapes(text), "{text}");
            assert_eq!(decode_component(text), text.as_bytes());
        }
        assert!(has_valid_escapes("") && has_valid_escapes("%2f%25x"));
    }
}
