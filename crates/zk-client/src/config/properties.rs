//! Java properties files, the syntax of `zoo.cfg`: as `java.util.Properties.load` documents it.

/// A key and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key, trimmed.
    pub key: String,
    /// The value, trimmed.
    pub value: String,
    /// The line on which the entry begins, from 1.
    pub line: usize,
}

/// A malformed entry, with its first line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadEntry {
    /// A `\u` lacks its four hexadecimal digits.
    Escape(usize),
    /// The entry is not UTF-8 text.
    NotUtf8(usize),
}

/// Parses a properties file into its entries, in file order. Entries must be UTF-8; comments may be in any
/// charset.
pub fn parse(bytes: &[u8]) -> Result<Vec<Entry>, BadEntry> {
    let text = String::from_utf8_lossy(bytes);
    let text = text.replace("\r\n", "\n").replace('\r', "\n");

    let mut entries = Vec::new();
    let mut lines = text.split('\n').enumerate();
    while let Some((at, line)) = lines.next() {
        let mut logical_line = line.trim_start_matches(is_blank).to_owned();
        if logical_line.is_empty() || logical_line.starts_with(['#', '!']) {
            continue;
        }
        while is_continued(&logical_line) {
            logical_line.pop();
            match lines.next() {
                Some((_, next)) => logical_line.push_str(next.trim_start_matches(is_blank)),
                None => break,
            }
        }

        if logical_line.contains([char::REPLACEMENT_CHARACTER, '\0']) {
            return Err(BadEntry::NotUtf8(at + 1));
        }
        let (key, value) = split(&logical_line);
        let unescaped = |text| unescape(text).ok_or(BadEntry::Escape(at + 1));
        entries.push(Entry {
            key: unescaped(key)?.trim().to_owned(),
            value: unescaped(value)?.trim().to_owned(),
            line: at + 1,
        });
    }
    Ok(entries)
}

/// The replacement for a redacted secret.
pub const HIDDEN: &str = "***";

/// Returns the file's text with the values of secret keys redacted.
pub fn without_secrets(text: &str, is_secret: impl Fn(&str) -> bool) -> String {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut redacted = String::with_capacity(text.len());
    let mut lines = text.split_inclusive('\n');
    while let Some(line) = lines.next() {
        let mut original = line.to_owned();
        let mut logical_line = line.trim_matches(|c| is_blank(c) || c == '\n').to_owned();
        let is_entry = !logical_line.starts_with(['#', '!']);
        while is_entry && is_continued(&logical_line) {
            logical_line.pop();
            let Some(next) = lines.next() else { break };
            original.push_str(next);
            logical_line.push_str(next.trim_start_matches(is_blank).trim_end_matches('\n'));
        }
        let key = split(&logical_line).0;
        match is_entry && is_secret(unescape(key).as_deref().unwrap_or(key)) {
            true => redacted.push_str(&format!("{key}={HIDDEN}\n")),
            false => redacted.push_str(&original),
        }
    }
    redacted
}

fn is_blank(char: char) -> bool {
    matches!(char, ' ' | '\t' | '\x0c')
}

fn is_continued(line: &str) -> bool {
    line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

/// Splits a line into key and value at the first unescaped `=`, `:` or blank.
fn split(line: &str) -> (&str, &str) {
    let mut escaped = false;
    for (at, char) in line.char_indices() {
        if escaped {
            escaped = false;
        } else if char == '\\' {
            escaped = true;
        } else if is_blank(char) || char == '=' || char == ':' {
            let rest = line[at..].trim_start_matches(is_blank);
            let rest = rest.strip_prefix(['=', ':']).unwrap_or(rest);
            return (&line[..at], rest.trim_start_matches(is_blank));
        }
    }
    (line, "")
}

fn unescape(text: &str) -> Option<String> {
    // Java escapes UTF-16 code units, so one character may be written as two escapes.
    let mut units: Vec<u16> = Vec::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(char) = chars.next() {
        let unescaped = match char {
            '\\' => match chars.next() {
                Some('t') => '\t',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('f') => '\x0c',
                Some('u') => {
                    let digits = chars.as_str().get(..4)?;
                    if !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                        return None;
                    }
                    chars = chars.as_str()[4..].chars();
                    units.push(u16::from_str_radix(digits, 16).ok()?);
                    continue;
                }
                Some(other) => other,
                None => break,
            },
            char => char,
        };
        units.extend_from_slice(unescaped.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted() {
        let text = "a=1\n# password=kept\n  my.password : x\\\n  yz\nb=2\\\n password=3\r\npass\\u0077ord=x\npass\\\nword=x";
        let redacted = without_secrets(text, |key| key.ends_with("password"));
        let expected =
            "a=1\n# password=kept\nmy.password=***\nb=2\\\n password=3\npass\\u0077ord=***\npassword=***\n";
        assert_eq!(redacted, expected);
    }

    #[test]
    fn entries_are_read_as_java_reads_them() {
        type ExpectedEntries<'a> = &'a [(&'a str, &'a str, usize)];
        let cases: &[(&str, ExpectedEntries)] = &[
            ("dataDir=/var/zk\nclientPort = 2181\n", &[("dataDir", "/var/zk", 1), ("clientPort", "2181", 2)]),
            ("# no\n! no\n\n \t# no\n a:b", &[("a", "b", 5)]),
            ("key value with blanks", &[("key", "value with blanks", 1)]),
            ("key", &[("key", "", 1)]),
            ("a=b=c:d", &[("a", "b=c:d", 1)]),
            ("a = = b", &[("a", "= b", 1)]),
            ("a\\ b\\=c=d", &[("a b=c", "d", 1)]),
            ("a=1\\\n   2\\\n#3\nb=4", &[("a", "12#3", 1), ("b", "4", 4)]),
            ("a=x\\\\\nb=y", &[("a", "x\\", 1), ("b", "y", 2)]),
            ("a=\\u0041\\tb\\q", &[("a", "A\tbq", 1)]),
            ("a=\\ud83d\\ude00\\ud83d", &[("a", "\u{1f600}\u{fffd}", 1)]),
            ("a=1\r\nb=2\rc=3", &[("a", "1", 1), ("b", "2", 2), ("c", "3", 3)]),
            ("a=b\\", &[("a", "b", 1)]),
            ("# comment \\\na=b", &[("a", "b", 2)]),
        ];
        for (text, expected) in cases {
            let entries = parse(text.as_bytes()).unwrap();
            let got: Vec<_> = entries.iter().map(|entry| (&*entry.key, &*entry.value, entry.line)).collect();
            assert_eq!(got, *expected, "{text:?}");
        }
        assert_eq!(parse(b"a=1\nb=\\u12"), Err(BadEntry::Escape(2)));
        assert_eq!(parse(b"a=\\u00g0"), Err(BadEntry::Escape(1)));
        assert_eq!(parse(b"# \xe9\na=\xe9"), Err(BadEntry::NotUtf8(2)));
        assert_eq!(parse("a=é".as_bytes()).unwrap()[0].value, "é");
    }
}
