//! Splits the output of `COPY` into values.

/// Calls `take` with each value of a line of `COPY`'s text format.
pub(crate) fn for_each_copy_value<E>(
    line: &[u8],
    text: &mut Vec<u8>,
    mut take: impl FnMut(usize, Option<&[u8]>) -> Result<(), E>,
) -> Result<(), E> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let has_escapes = memchr::memchr(b'\\', line).is_some();
    let mut start = 0;
    for (at, end) in memchr::memchr_iter(b'\t', line).chain([line.len()]).enumerate() {
        let field = &line[start..end];
        start = end + 1;
        if field == b"\\N" {
            take(at, None)?;
        } else if !has_escapes || !field.contains(&b'\\') {
            take(at, Some(field))?;
        } else {
            unescape_copy_value(field, text);
            take(at, Some(text))?;
        }
    }
    Ok(())
}

/// Replaces the contents of `text` with the unescaped form of a `COPY` value.
fn unescape_copy_value(field: &[u8], text: &mut Vec<u8>) {
    text.clear();
    let mut bytes = field.iter().copied();
    while let Some(byte) = bytes.next() {
        text.push(match byte {
            b'\\' => match bytes.next().unwrap_or(b'\\') {
                b'b' => 8,
                b'f' => 12,
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'v' => 11,
                other => other,
            },
            byte => byte,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_line_is_split_and_unescaped() {
        let mut found = Vec::new();
        let split = for_each_copy_value::<()>(b"1\t\\N\ta\\tb\\\\\t\n", &mut Vec::new(), |at, value| {
            found.push((at, value.map(|text| String::from_utf8_lossy(text).into_owned())));
            Ok(())
        });
        let expected = [(0, Some("1")), (1, None), (2, Some("a\tb\\")), (3, Some(""))];
        assert_eq!(split, Ok(()));
        assert_eq!(found, expected.map(|(at, text)| (at, text.map(str::to_owned))));
    }
}
