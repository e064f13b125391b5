//! Parses PostgreSQL's text representation of arrays, such as `{{1,NULL},{"a b","\""}}`.

use streamkeeper_formats::column::Column;

/// Appends an array to a list column. Returns false if it is malformed, has another number of dimensions, or
/// `push_element` rejects an element.
pub(super) fn push_array(
    column: &mut Column,
    text: &[u8],
    push_element: &impl Fn(&mut Column, &[u8]) -> bool,
) -> bool {
    // Lower bounds other than 1 are written first, as in `[0:1]={7,8}`.
    let bounds = if text.starts_with(b"[") { text.iter().position(|byte| *byte == b'=') } else { None };
    let text = &text[bounds.map_or(0, |end| end + 1)..];
    push_dimension(column, text, &mut Vec::new(), push_element).is_some_and(<[u8]>::is_empty)
}

/// Appends one dimension of an array literal to `column`, and returns the text after its closing brace.
fn push_dimension<'a>(
    column: &mut Column,
    text: &'a [u8],
    unescaped: &mut Vec<u8>,
    push_element: &impl Fn(&mut Column, &[u8]) -> bool,
) -> Option<&'a [u8]> {
    let Column::List { item, .. } = column else { return None };
    let mut rest = text.strip_prefix(b"{")?;

    while *rest.first()? != b'}' {
        if rest[0] == b'{' || matches!(**item, Column::List { .. }) {
            rest = push_dimension(item, rest, unescaped, push_element)?;
        } else if let Some(quoted) = rest.strip_prefix(b"\"") {
            rest = unescape(quoted, unescaped)?;
            push_element(item, unescaped).then_some(())?;
        } else {
            let end = rest.iter().position(|byte| matches!(byte, b',' | b'}'))?;
            match &rest[..end] {
                b"NULL" => item.push_null(),
                element => push_element(item, element).then_some(())?,
            }
            rest = &rest[end..];
        }
        if !rest.starts_with(b"}") {
            rest = rest.strip_prefix(b",")?;
        }
    }

    column.close_row();
    Some(&rest[1..])
}

/// Copies a quoted element into `unescaped`, and returns the text after its closing quote.
fn unescape<'a>(text: &'a [u8], unescaped: &mut Vec<u8>) -> Option<&'a [u8]> {
    unescaped.clear();
    let mut bytes = text.iter();
    loop {
        match *bytes.next()? {
            b'"' => return Some(bytes.as_slice()),
            b'\\' => unescaped.push(*bytes.next()?),
            byte => unescaped.push(byte),
        }
    }
}
