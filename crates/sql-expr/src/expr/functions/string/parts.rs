//! Substring search and splitting: LOCATE, INSTR, SPLIT and SPLIT_INDEX.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int32Array, ListBuilder, StringArray, StringBuilder};
use arrow::datatypes::DataType as ArrowType;
use arrow::datatypes::Int32Type;

use super::{byte_offset_of_char, string_column};
use crate::expr::EvalError;
use crate::expr::budget;
use crate::expr::eval::Args;

/// The 1-based character position of `part` in `text`, searching from the byte offset `from`. Returns 0 if it
/// is not found.
fn position(text: &str, part: &str, from: usize) -> i32 {
    match text[from..].find(part) {
        Some(at) => text[..from + at].chars().count() as i32 + 1,
        None => 0,
    }
}

/// `LOCATE(part, text, from)`.
pub(super) fn locate(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let part = args.str(0);
    let text = args.str(1);
    let from = (args.len() > 2).then(|| args.prim::<Int32Type>(2));
    let eval_row = |i| {
        let part = part.get(i)?;
        let text = text.get(i)?;
        let from = match &from {
            Some(from) => usize::try_from(from.get(i)?).unwrap_or(0).saturating_sub(1),
            None => 0,
        };
        Some(position(text, part, byte_offset_of_char(text, from)))
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<Int32Array>()))
}

/// `INSTR(text, part, start, occurrence)`. A negative start counts from the end, and searches backwards.
pub(super) fn instr(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let part = args.str(1);
    let optional = |i: usize| (args.len() > i).then(|| args.prim::<Int32Type>(i));
    let start = optional(2);
    let which = optional(3);
    let eval_row = |i| {
        let number = |col: &Option<_>, default| match col {
            Some(col) => crate::expr::eval::ArgColumn::<'_, Int32Array>::get(col, i),
            None => Some(default),
        };

        let (Some(text), Some(part), Some(start), Some(which)) =
            (text.get(i), part.get(i), number(&start, 1), number(&which, 1))
        else {
            return Ok(None);
        };
        if which < 1 {
            return Err(EvalError::new(format!("the occurrence number must be 1 or more, but was {which}")));
        }
        Ok(Some(nth_occurrence(text, part, start, which)))
    };
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<Result<Int32Array, EvalError>>()?))
}

fn nth_occurrence(text: &str, part: &str, start: i32, occurrence: i32) -> i32 {
    if start == 0 {
        return 0;
    }
    if part.is_empty() {
        return 1;
    }

    let length = text.chars().count();
    // After a cancellation, treat every position as a match, so that the search ends.
    let hit = |&(_, at): &(usize, usize)| budget::poll(part.len()).is_none() || text[at..].starts_with(part);
    let distance = start.unsigned_abs() as usize;
    let skipped = (occurrence - 1) as usize;
    let starts = text.char_indices().map(|(at, _)| at);

    // A negative start searches backwards from the end of the text.
    let found = if start > 0 {
        starts.enumerate().skip(distance - 1).filter(hit).nth(skipped)
    } else {
        (0..length).rev().zip(starts.rev()).skip(distance - 1).filter(hit).nth(skipped)
    };
    found.map_or(0, |(n, _)| n as i32 + 1)
}

/// `SPLIT`. An empty delimiter splits the string into characters.
pub(super) fn split(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let delimiter = args.str(1);
    let mut lists = ListBuilder::new(StringBuilder::new());
    for row in 0..args.rows {
        let (Some(text), Some(delimiter)) = (text.get(row), delimiter.get(row)) else {
            lists.append_null();
            continue;
        };
        if !delimiter.is_empty() {
            text.split(delimiter).for_each(|part| lists.values().append_value(part));
        } else if text.is_empty() {
            lists.values().append_value("");
        } else {
            let mut bytes = [0; 4];
            text.chars().for_each(|c| lists.values().append_value(c.encode_utf8(&mut bytes)));
        }
        lists.append(true);
    }
    Ok(Arc::new(lists.finish()))
}

/// The part at the zero-based `index`, after splitting by a single-byte separator.
#[inline]
fn nth_part(text: &str, separator: u8, index: usize) -> Option<&str> {
    const LOW_BITS: u64 = u64::from_le_bytes([0x7f; 8]);
    // Scan eight bytes at a time. Parts are short, so this is cheaper than a `memchr` call per separator.
    let (words, rest) = text.as_bytes().as_chunks::<8>();
    let last = std::iter::once_with(|| {
        rest.iter().rfold(u64::from_le_bytes([!separator; 8]), |word, byte| word << 8 | u64::from(*byte))
    });
    let mut start = 0;
    let mut skipped = 0;
    for (base, word) in (0..).step_by(8).zip(words.iter().copied().map(u64::from_le_bytes).chain(last)) {
        let differences = word ^ u64::from_le_bytes([separator; 8]);
        let mut separators = !(((differences & LOW_BITS) + LOW_BITS) | differences | LOW_BITS);
        while separators != 0 {
            let end = base + separators.trailing_zeros() as usize / 8;
            if skipped == index {
                return text.get(start..end);
            }
            (start, skipped) = (end + 1, skipped + 1);
            separators &= separators - 1;
        }
    }
    if skipped == index { text.get(start..) } else { None }
}

/// [`nth_part`] of each string. The result is no larger than `texts`, so it needs no memory budget.
fn nth_parts(texts: &StringArray, separator: u8, index: usize) -> ArrayRef {
    let mut parts = StringBuilder::with_capacity(texts.len(), texts.len() * 8);
    for text in texts {
        match text {
            None | Some("") => parts.append_null(),
            Some(text) => parts.append_option(nth_part(text, separator, index)),
        }
    }
    Arc::new(parts.finish())
}

/// `SPLIT_INDEX`. The separator may be a character code from 1 to 255. An empty separator matches any run of
/// whitespace. An empty string has no parts.
pub(super) fn split_index(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let index = args.prim::<Int32Type>(2);
    let text = args.str(0);
    let codes = match args.values[1].array().data_type() {
        ArrowType::Utf8 => None,
        _ => Some(arrow::compute::cast(args.values[1].array(), &ArrowType::Int32)?),
    };
    let separators = codes.is_none().then(|| args.str(1));
    if let Some(separators) = &separators
        && separators.is_constant()
        && index.is_constant()
        && !text.is_constant()
        && let Some(&[separator]) = separators.get(0).map(str::as_bytes)
        && let Some(Ok(index)) = index.get(0).map(usize::try_from)
    {
        return Ok(nth_parts(text.array, separator, index));
    }

    let separator_arg = args.any(1);
    string_column(args, |i, out| {
        let text = text.get(i)?;
        let index = usize::try_from(index.get(i)?).ok()?;
        let part = match (&separators, &codes) {
            _ if text.is_empty() => None,
            (Some(separators), _) => match separators.get(i)? {
                "" => text.split_whitespace().nth(index),
                separator => match separator.as_bytes() {
                    [byte] => nth_part(text, *byte, index),
                    _ => text.split(separator).nth(index),
                },
            },
            (None, Some(codes)) => {
                let code = codes.as_primitive::<Int32Type>().value(separator_arg.index(i)?);
                text.split(char::from(u8::try_from(code).ok().filter(|code| *code > 0)?)).nth(index)
            }
            (None, None) => None,
        };
        out.push_str(part?);
        Some(())
    })
}

#[cfg(test)]
mod tests {
    use crate::expr::tests::run;
    use crate::expr::{call, literal_string};

    proptest::proptest! {
        #[test]
        fn nth_part_agrees_with_str_split(text in "[/.a¯]{0,30}", index in 0..8_usize) {
            proptest::prop_assert_eq!(super::nth_part(&text, b'/', index), text.split('/').nth(index));
        }
    }

    #[test]
    fn split_keeps_empty_parts() {
        let split = |text, by| run(&call("SPLIT", vec![literal_string(text), literal_string(by)]).unwrap());
        assert_eq!(split("a,,b", ","), "ARRAY<STRING> NOT NULL => [a, , b]");
        assert_eq!(split("äb", ""), "ARRAY<STRING> NOT NULL => [ä, b]");
    }
}
