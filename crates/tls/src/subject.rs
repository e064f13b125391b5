//! Formats a certificate's subject like Java's `X500Principal.getName()` (RFC 2253).

use streamkeeper_net::certificates::der::{Der, dotted};
use streamkeeper_net::certificates::x509::{Attribute, Certificate, Name};

/// The name of a certificate's subject.
pub fn subject_name(certificate: &[u8]) -> Option<String> {
    format_name(Certificate::parse(certificate)?.subject())
}

/// Formats a name as in RFC 2253, which puts the last component first.
fn format_name(name: Name<'_>) -> Option<String> {
    let component = |attributes: Vec<Attribute<'_>>| {
        Some(attributes.into_iter().map(format_attribute).collect::<Option<Vec<_>>>()?.join("+"))
    };
    Some(name.attributes()?.into_iter().rev().map(component).collect::<Option<Vec<_>>>()?.join(","))
}

fn format_attribute(attribute: Attribute<'_>) -> Option<String> {
    let keyword = keyword(attribute.oid);
    let mut text = keyword.map(str::to_owned).or_else(|| dotted(attribute.oid))?;
    text.push('=');
    match keyword.and(attribute.text()) {
        Some(value) => write_escaped(&mut text, &value),
        None => {
            text.push('#');
            text.push_str(&hex::encode(attribute.value));
        }
    }
    Some(text)
}

fn write_escaped(text: &mut String, value: &str) {
    let blank = |char: char| char == ' ' || char == '\r';
    let inner = value.trim_start_matches(blank);
    let content_start = value.len() - inner.len();
    let content_end = content_start + inner.trim_end_matches(blank).len();
    for (at, char) in value.char_indices() {
        if at < content_start || at >= content_end || ",=+<>#;\"\\".contains(char) {
            text.push('\\');
        }
        match char {
            '\0' => text.push_str("\\00"),
            char => text.push(char),
        }
    }
}

/// The RFC 2253 keyword of an attribute type. Types without one are written as numeric OIDs.
fn keyword(oid: &[u8]) -> Option<&'static str> {
    Some(match oid {
        [0x55, 4, 3] => "CN",
        [0x55, 4, 6] => "C",
        [0x55, 4, 7] => "L",
        [0x55, 4, 8] => "ST",
        [0x55, 4, 9] => "STREET",
        [0x55, 4, 10] => "O",
        [0x55, 4, 11] => "OU",
        [0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 1, 25] => "DC",
        [0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 1, 1] => "UID",
        _ => return None,
    })
}

/// Whether Java's `X500Principal` accepts this distinguished name, so that it can appear in an ACL.
pub fn is_name(text: &str) -> bool {
    const KEYWORDS: &[&str] = &[
        "CN",
        "C",
        "L",
        "S",
        "ST",
        "O",
        "OU",
        "T",
        "IP",
        "STREET",
        "DC",
        "DNQUALIFIER",
        "DNQ",
        "SURNAME",
        "GIVENNAME",
        "INITIALS",
        "GENERATION",
        "EMAIL",
        "EMAILADDRESS",
        "UID",
        "SERIALNUMBER",
    ];
    let is_oid = |text: &str| {
        let number = |arc: &str| !arc.is_empty() && arc.bytes().all(|byte| byte.is_ascii_digit());
        text.contains('.') && text.split('.').all(number) && text.starts_with(['0', '1', '2'])
    };
    let is_part = |part: &str| {
        let Some((key, value)) = part.split_once('=') else { return false };
        let key = key.trim().to_ascii_uppercase();
        let is_known_key = KEYWORDS.contains(&&*key) || is_oid(key.strip_prefix("OID.").unwrap_or(&key));
        is_known_key && is_valid_value(value.trim_start())
    };
    text.is_empty() || split_components(text).is_some_and(|parts| parts.into_iter().all(is_part))
}

fn is_valid_value(value: &str) -> bool {
    if let Some(digits) = value.strip_prefix('#') {
        return hex::decode(digits.trim_end()).is_ok_and(|bytes| Der(&bytes).value().is_some());
    }
    let (quoted, rest) = match value.strip_prefix('"') {
        Some(rest) => (true, rest),
        None => (false, value),
    };
    let mut chars = rest.chars();
    while let Some(char) = chars.next() {
        match char {
            '\\' => match chars.next() {
                Some(first) if first.is_ascii_hexdigit() => {
                    if !chars.next().is_some_and(|second| second.is_ascii_hexdigit()) {
                        return false;
                    }
                }
                Some(first) if ",=+<>#;\"\\ ".contains(first) => {}
                _ => return false,
            },
            '"' if quoted => return chars.as_str().trim().is_empty(),
            '"' | '<' | '>' if !quoted => return false,
            _ => {}
        }
    }
    !quoted
}

/// Splits a name at each `,`, `;` and `+` that is neither escaped nor quoted.
fn split_components(text: &str) -> Option<Vec<&str>> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut quoted = false;
    let mut escaped = false;
    for (at, char) in text.char_indices() {
        match char {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => quoted = !quoted,
            ',' | ';' | '+' if !quoted => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    (!quoted && !escaped).then_some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_written_as_java_writes_them() {
        // The encodings and their expected texts come from `X500Principal` in Java 17.
        for (encoded, text) in [
            (
                "3037310b3009060355040613024445310d300b060355040a1304782c2079310b3009060355040b0c02c3b6310c300a06035504031303612062",
                "CN=a b,OU=ö,O=x\\, y,C=DE",
            ),
            (
                "30343111300f060a0992268993f22c6401191601783111300f060a0992268993f22c640101130175310c300a06035504031303206120",
                "CN=\\ a\\ ,UID=u,DC=x",
            ),
            (
                "303031183008060355040b130171300c06035504030c057823793d7a3114301206092a864886f70d01090116056140622e63",
                "1.2.840.113549.1.9.1=#16056140622e63,OU=q+CN=x\\#y\\=z",
            ),
            (
                "304c310a30080603550403130168310a30080603550405130135310e300c060355040c13057469746c65310a3008060355040713016c310a30080603550408130174310a30080603550409130173",
                "STREET=s,ST=t,L=l,2.5.4.12=#13057469746c65,2.5.4.5=#130135,CN=h",
            ),
            ("30163114301206035504030c0b613c623e633b645c652266", "CN=a\\<b\\>c\\;d\\\\e\\\"f"),
            ("300f310d300b06035504031e0400610062", "CN=ab"),
            ("300e310c300a06035504031403e96162", "CN=éab"),
            ("300d310b3009060355040316026162", "CN=ab"),
            ("300d310b300906035504030c026100", "CN=a\\00"),
            ("300d310b3009060355040304026162", "CN=#04026162"),
            ("300f310d300b06035504031c0400000061", "CN=#1c0400000061"),
            ("3000", ""),
        ] {
            let bytes = hex::decode(encoded).unwrap();
            assert_eq!(format_name(Name(&bytes)).as_deref(), Some(text));
            for cut in 0..bytes.len() {
                assert_eq!(format_name(Name(&bytes[..cut])), None);
            }
        }
        assert_eq!(subject_name(b"\x30\x84\xff\xff\xff\xff"), None);
    }

    #[test]
    fn name_validation_matches_java() {
        for (text, valid) in [
            ("", true),
            (" ", false),
            ("CN=a", true),
            ("CN = a", true),
            ("CN=", true),
            ("cn=a, O=b;C=de", true),
            ("CN=a+OU=b,1.2.3=#040161", true),
            ("CN=\"a,b\"", true),
            ("CN=\"a<b\"", true),
            ("CN=\"a\"b", false),
            ("CN=\"a", false),
            ("CN=a\\,b", true),
            ("CN=\\ a", true),
            ("CN=a\\41", true),
            ("CN=a\\4", false),
            ("CN=a\\zb", false),
            ("CN=\"a\\zb\"", false),
            ("CN=a\\", false),
            ("CN=a=b", true),
            ("CN=a#b", true),
            ("CN=a<b", false),
            ("CN=a>b", false),
            ("CN=a\"b", false),
            ("CN=#zz", false),
            ("CN=#", false),
            ("CN=#04", false),
            ("a", false),
            ("=a", false),
            ("XY=a", false),
            ("CN=a,", false),
            ("CN=a;", false),
            ("CN=a,,O=b", false),
            (" , ", false),
            ("OID.1.2.3=x", true),
            ("OID.2=x", false),
            ("9.2.3=x", false),
            ("EMAIL=x@y", true),
        ] {
            assert_eq!(is_name(text), valid, "{text}");
        }
    }
}
