//! Splits text into lexemes by the union of PostgreSQL's and Flink's quoting rules. That is enough to find
//! the end of a statement and the start of its query before its dialect is known.

/// Flink's hints that change a query's meaning or plan. Any other `/*+ … */` is a comment.
const HINTS: [&str; 3] = ["OPTIONS", "STATE_TTL", "LOOKUP"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Word,
    /// An identifier in double quotes.
    Quoted,
    /// An identifier in backticks, or a hint.
    FlinkOnly,
    /// A string, number or punctuation character.
    Other,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Lexeme<'a> {
    pub(super) kind: Kind,
    pub(super) text: &'a str,
    /// The byte offset of its start.
    pub(super) start: usize,
}

impl Lexeme<'_> {
    /// Whether it is this keyword or punctuation character.
    pub(super) fn is(&self, text: &str) -> bool {
        self.text.eq_ignore_ascii_case(text)
    }

    pub(super) fn end(&self) -> usize {
        self.start + self.text.len()
    }
}

/// The lexemes of a text, without white space and comments. An unterminated one extends to the end.
pub(super) fn lexemes(text: &str) -> Vec<Lexeme<'_>> {
    let mut all = Vec::new();
    let mut start = 0;
    while start < text.len() {
        let rest = &text[start..];
        let (kind, length) = first_lexeme(rest).unwrap_or((Some(Kind::Other), rest.len()));
        all.extend(kind.map(|kind| Lexeme { kind, text: &rest[..length], start }));
        start += length;
    }
    all
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte >= 0x80
}

/// The kind and length of the first lexeme; no kind for white space and comments.
fn first_lexeme(text: &str) -> Option<(Option<Kind>, usize)> {
    let bytes = text.as_bytes();
    let run = |from: usize, is: fn(u8) -> bool| from + bytes[from..].iter().take_while(|b| is(**b)).count();
    Some(match bytes {
        [b'-', b'-', ..] => (None, run(0, |byte| byte != b'\n')),
        [b'/', b'*', ..] => {
            let length = comment_length(bytes)?;
            (is_hint(&text[..length]).then_some(Kind::FlinkOnly), length)
        }
        [b'\'', ..] => (Some(Kind::Other), quoted_length(bytes, false)?),
        [b'"', ..] => (Some(Kind::Quoted), quoted_length(bytes, false)?),
        [b'`', ..] => (Some(Kind::FlinkOnly), quoted_length(bytes, false)?),
        [b'e' | b'E', b'\'', ..] => (Some(Kind::Other), 1 + quoted_length(&bytes[1..], true)?),
        [b'$', ..] if bytes.get(run(1, is_word_byte)) == Some(&b'$') => {
            let (tag, body) = text.split_at(run(1, is_word_byte) + 1);
            (Some(Kind::Other), body.find(tag)? + 2 * tag.len())
        }
        [byte, ..] if is_word_byte(*byte) || *byte == b'$' => {
            (Some(Kind::Word), run(0, |byte| is_word_byte(byte) || byte == b'$'))
        }
        [byte, ..] if byte.is_ascii_whitespace() => (None, 1),
        _ => (Some(Kind::Other), 1),
    })
}

/// Whether a comment is one of Flink's hints.
fn is_hint(comment: &str) -> bool {
    let Some(body) = comment.strip_prefix("/*+") else { return false };
    let calls = body.rsplit_once('(').map_or("", |(calls, _)| calls);
    let names = calls.split('(').filter_map(|before| before.trim_end().rsplit([' ', ',', '\n']).next());
    names.into_iter().any(|name| HINTS.iter().any(|hint| name.eq_ignore_ascii_case(hint)))
}

fn quoted_length(bytes: &[u8], has_escapes: bool) -> Option<usize> {
    let mut at = 1;
    loop {
        match (*bytes.get(at)?, bytes.get(at + 1)) {
            (byte, Some(next)) if byte == bytes[0] && *next == byte => at += 2,
            (byte, _) if byte == bytes[0] => return Some(at + 1),
            (b'\\', _) if has_escapes => at += 2,
            _ => at += 1,
        }
    }
}

/// The length of a block comment, which may contain nested comments.
fn comment_length(bytes: &[u8]) -> Option<usize> {
    let mut at = 2;
    let mut depth = 1;
    while depth > 0 {
        (at, depth) = match bytes.get(at..at + 2)? {
            b"/*" => (at + 2, depth + 1),
            b"*/" => (at + 2, depth - 1),
            _ => (at + 1, depth),
        };
    }
    Some(at)
}
