//! URL encoding of form values (`application/x-www-form-urlencoded`).

/// As in `application/x-www-form-urlencoded`.
pub fn encoded(text: &str) -> String {
    let one = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'*' => char::from(byte).to_string(),
        b' ' => "+".to_owned(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(one).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn texts_are_written_as_in_a_form() {
        assert_eq!(super::encoded("a b&c=é*"), "a+b%26c%3D%C3%A9*");
    }
}
