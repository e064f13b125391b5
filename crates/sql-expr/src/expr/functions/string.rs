//! String functions.
//!
//! Invariant: positions and lengths count code points, and positions are 1-based.

mod parts;

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, Int32Array, StringArray, StringBuilder};
use arrow::datatypes::{DataType as ArrowType, Int32Type};
use memchr::memmem::Finder;
use streamkeeper_types::schema::{MAX_LENGTH, TypeKind};

use self::parts::{instr, locate, split, split_index};
use super::signature::ResultNullability::{Always, Never, OfArguments, OfFirst};
use super::signature::{Function, boolean, first, function, int, rewritten_as, string, strings, varying};
use crate::expr::eval::Args;
use crate::expr::{EvalError, ScalarExpr, budget, call};

/// Maximum length of a result of REPEAT, LPAD and RPAD, in bytes.
const MAX_STRING_BYTES: usize = 16 << 20;

pub(crate) const TABLE: &[Function] = &[
    function("ASCII", "the numeric value of the first byte", "S", int, OfArguments, |a| {
        let byte = |s: &str| s.as_bytes().first().map_or(0, |b| i32::from(b.cast_signed()));
        Ok(int_column(a, |s| byte(s)))
    })
    .total()
    .strict_since(4),
    function(
        "BTRIM",
        "the string with the given characters (default: spaces) removed from both ends",
        "S[S",
        string,
        OfArguments,
        |a| trim_with(a, true, true),
    )
    .total()
    .strict_since(4),
    function("CHAR_LENGTH", "the number of characters in the string", "S", int, OfArguments, char_length)
        .total()
        .strict_since(4),
    rewritten_as("CHARACTER_LENGTH", "the number of characters in the string", "S", |args| {
        call("CHAR_LENGTH", args)
    }),
    function("CHR", "the character with the given code, from 0 to 255", "L", string, Always, chr).total(),
    function(
        "CONCAT",
        "the concatenation of the strings; NULL if any is NULL",
        "S*",
        string,
        OfArguments,
        concat,
    )
    .total()
    .strict_since(4),
    function(
        "CONCAT_WS",
        "the non-NULL strings joined with the first argument as the separator",
        "SS*",
        string,
        OfArguments,
        concat_ws,
    )
    .total(),
    function("CURRENT_DATABASE", "the name of the current database", "", string, Never, |a| {
        Ok(Arc::new(StringArray::from(vec![a.ctx.database.as_str(); a.rows])))
    }),
    function("ENDSWITH", "whether the first value ends with the second", "EE", boolean, OfArguments, |a| {
        test_affix(a, |s, x| s.ends_with(x))
    })
    .total()
    .strict_since(4),
    function(
        "INITCAP",
        "the string with the first letter of each word in upper case, and the rest in lower case",
        "S",
        first,
        OfArguments,
        initcap,
    )
    .total()
    .strict_since(4),
    function(
        "INSTR",
        "the position of the second string in the first, with an optional start position and \
         occurrence number",
        "SS[II",
        int,
        OfArguments,
        instr,
    ),
    function("IS_ALPHA", "whether the string contains only letters", "S", boolean, Never, |a| {
        apply_string_predicate(a, |s| s.chars().all(char::is_alphabetic))
    }),
    function(
        "IS_DECIMAL",
        "whether the value is a number, or can be parsed as one",
        "A",
        boolean,
        Never,
        is_decimal,
    ),
    function("IS_DIGIT", "whether the string contains only digits", "S", boolean, Never, |a| {
        apply_string_predicate(a, |s| s.chars().all(char::is_numeric))
    }),
    function("LEFT", "the leftmost n characters", "SI", varying, Always, |a| {
        let text = a.str(0);
        let count = a.prim::<Int32Type>(1);
        string_column(a, |i, out| {
            out.push_str(prefix(text.get(i)?, count.get(i)?));
            Some(())
        })
    })
    .total()
    .strict_since(4),
    function(
        "LOCATE",
        "the position of the first string in the second, with an optional start position",
        "SS[I",
        int,
        OfArguments,
        locate,
    )
    .total(),
    function("LOWER", "the string in lower case", "S", first, OfArguments, |a| {
        change_case(a, str::make_ascii_lowercase, str::to_lowercase)
    })
    .total()
    .strict_since(3),
    function(
        "LPAD",
        "the string left-padded or truncated to the given length",
        "SIS",
        string,
        OfArguments,
        |a| pad(a, true),
    )
    .strict_since(4),
    function(
        "LTRIM",
        "the string with the given leading characters (default: spaces) removed",
        "S[S",
        varying,
        OfArguments,
        |a| trim_with(a, true, false),
    )
    .total()
    .strict_since(4),
    function("OVERLAY", "the string with a substring replaced", "SSI[I", overlay_type, OfArguments, overlay)
        .form("OVERLAY(text PLACING part FROM start [FOR length])"),
    function("POSITION", "the position of the first string in the second", "SS", int, OfArguments, locate)
        .form("POSITION(part IN text)")
        .total()
        .strict_since(4),
    function("REPEAT", "the string repeated n times", "SI", string, OfArguments, repeat),
    function(
        "REPLACE",
        "the string with each occurrence of the second argument replaced by the third",
        "SSS",
        string,
        OfArguments,
        |a| {
            let text = a.str(0);
            let from = a.str(1);
            let to = a.str(2);
            // Build the searcher once for a constant, since that costs more than searching a short string.
            let constant = from.get(0).filter(|part| from.is_constant() && !part.is_empty()).map(Finder::new);
            string_column(a, |i, out| {
                let text = text.get(i)?;
                let from = from.get(i)?;
                let to = to.get(i)?;
                match &constant {
                    Some(finder) => replace(text, occurrences(finder, text), from.len(), to, out),
                    None => replace(text, text.match_indices(from).map(|(at, _)| at), from.len(), to, out),
                }
            })
        },
    )
    .total()
    .strict_since(4),
    function("REVERSE", "the string reversed", "S", string, Always, |a| {
        let text = a.str(0);
        string_column(a, |i, out| {
            out.extend(text.get(i)?.chars().rev());
            Some(())
        })
    })
    .total()
    .strict_since(4),
    function("RIGHT", "the rightmost n characters", "SI", varying, Always, |a| {
        let text = a.str(0);
        let count = a.prim::<Int32Type>(1);
        string_column(a, |i, out| {
            let text = text.get(i)?;
            let count = usize::try_from(count.get(i)?).unwrap_or(0);
            let skipped = text.chars().count().saturating_sub(count);
            out.push_str(&text[byte_offset_of_char(text, skipped)..]);
            Some(())
        })
    })
    .total()
    .strict_since(4),
    function(
        "RPAD",
        "the string right-padded or truncated to the given length",
        "SIS",
        string,
        OfArguments,
        |a| pad(a, false),
    )
    .strict_since(4),
    function(
        "RTRIM",
        "the string with the given trailing characters (default: spaces) removed",
        "S[S",
        varying,
        OfArguments,
        |a| trim_with(a, false, true),
    )
    .total()
    .strict_since(4),
    function("SPLIT", "the string split by the delimiter, as an array", "SS", strings, OfArguments, split)
        .total(),
    function(
        "SPLIT_INDEX",
        "the part at the 0-based index after splitting by the delimiter",
        "SAI",
        string,
        Always,
        split_index,
    )
    .total()
    .strict_since(4),
    function(
        "STARTSWITH",
        "whether the first value starts with the second",
        "EE",
        boolean,
        OfArguments,
        |a| test_affix(a, |s, x| s.starts_with(x)),
    )
    .total()
    .strict_since(4),
    function(
        "SUBSTR",
        "the substring from a position, with an optional maximum length",
        "SI[I",
        varying,
        Always,
        substring,
    )
    .total()
    .strict_since(4),
    function(
        "SUBSTRING",
        "the substring from a position, with an optional maximum length",
        "SI[I",
        varying,
        Always,
        substring,
    )
    .total()
    .strict_since(4),
    function(
        "TRANSLATE",
        "the string with each character of the second argument replaced by the corresponding \
         character of the third",
        "SSS",
        string,
        OfFirst,
        translate,
    )
    .total(),
    function(
        "TRIM",
        "the string with the given leading or trailing characters (default: spaces) removed",
        "SSS",
        |args| varying(&args[2..]),
        OfArguments,
        trim,
    )
    .form("TRIM([BOTH | LEADING | TRAILING] [characters FROM] text)")
    .total(),
    function("UPPER", "the string in upper case", "S", first, OfArguments, |a| {
        change_case(a, str::make_ascii_uppercase, str::to_uppercase)
    })
    .total()
    .strict_since(3),
];

/// Builds a string column. `eval_row` writes each row into a reused buffer, or returns `None` for NULL.
pub(crate) fn string_column(
    args: &Args<'_>,
    mut eval_row: impl FnMut(usize, &mut String) -> Option<()>,
) -> Result<ArrayRef, EvalError> {
    let mut result = StringBuilder::with_capacity(args.rows, args.rows * 8);
    let mut text = String::new();
    let mut available = budget::available();
    for row in 0..args.rows {
        text.clear();
        if eval_row(row, &mut text).is_none() {
            // Fail if the budget denied memory while the row was evaluated.
            budget::require(0)?;
            result.append_null();
            continue;
        }
        let bytes = result.values_slice().len() + text.len();
        if bytes > available {
            budget::require(bytes)?;
            available = budget::available();
        }
        result.append_value(&text);
    }
    Ok(Arc::new(result.finish()))
}

fn char_length(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    if !text.is_constant() && text.array.is_ascii() {
        let lengths = text.array.value_offsets().windows(2).map(|ends| ends[1] - ends[0]).collect();
        return Ok(Arc::new(Int32Array::new(lengths, text.array.nulls().cloned())));
    }
    let lengths = (0..args.rows).map(|row| text.get(row).map(|text| text.chars().count() as i32));
    Ok(Arc::new(lengths.collect::<Int32Array>()))
}

fn change_case(
    args: &Args<'_>,
    ascii: impl Fn(&mut str),
    unicode: fn(&str) -> String,
) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let offsets = text.array.value_offsets();
    let start = offsets[0];
    let end = offsets[text.array.len()];
    let bytes = &text.array.value_data()[start as usize..end as usize];

    if bytes.is_ascii() {
        // The case conversion preserves lengths, so the whole column is converted as one string.
        let mut converted =
            std::str::from_utf8(bytes).map_err(|error| EvalError::new(error.to_string()))?.to_owned();
        ascii(&mut converted);
        let offsets = arrow::buffer::OffsetBuffer::new(offsets.iter().map(|offset| offset - start).collect());
        let nulls = text.array.nulls().cloned();
        return Ok(Arc::new(StringArray::try_new(offsets, converted.into_bytes().into(), nulls)?));
    }

    string_column(args, |i, out| {
        let text = text.get(i)?;
        if text.is_ascii() {
            out.push_str(text);
            ascii(out.as_mut_str());
        } else {
            *out = unicode(text);
        }
        Some(())
    })
}

fn int_column(args: &Args<'_>, eval_row: impl Fn(&str) -> i32) -> ArrayRef {
    let text = args.str(0);
    Arc::new(crate::expr::columns::primitives::<Int32Type>(
        (0..args.rows).map(|i| text.get(i).map(&eval_row)),
    ))
}

/// Applies a predicate to each string. The result is FALSE for NULL and for an empty string.
fn apply_string_predicate(args: &Args<'_>, eval_row: impl Fn(&str) -> bool) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let holds = |i| Some(text.get(i).is_some_and(|s| !s.is_empty() && eval_row(s)));
    Ok(Arc::new((0..args.rows).map(holds).collect::<BooleanArray>()))
}

fn is_decimal(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    if *a.values[0].array().data_type() == ArrowType::Utf8 {
        let has_digit = |s: &str| s.bytes().any(|b| b.is_ascii_digit());
        return apply_string_predicate(a, |s| has_digit(s) && s.trim().parse::<f64>().is_ok());
    }
    let value = a.any(0);
    let is_number = crate::expr::types::is_numeric(&a.types[0].kind);
    Ok(Arc::new((0..a.rows).map(|i| Some(is_number && value.index(i).is_some())).collect::<BooleanArray>()))
}

/// The byte offset of the zero-based code point `index`, or the string's length if it is shorter.
fn byte_offset_of_char(text: &str, index: usize) -> usize {
    if text.is_ascii() {
        return index.min(text.len());
    }
    text.char_indices().nth(index).map_or(text.len(), |(at, _)| at)
}

fn prefix(text: &str, count: i32) -> &str {
    &text[..byte_offset_of_char(text, usize::try_from(count).unwrap_or(0))]
}

fn chr(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let code = args.prim::<arrow::datatypes::Int64Type>(0);
    string_column(args, |i, out| {
        let code = code.get(i)?;
        if code >= 0 {
            out.push(char::from((code & 0xFF) as u8));
        }
        Some(())
    })
}

fn concat(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let parts: Vec<_> = (0..args.len()).map(|i| args.str(i)).collect();
    string_column(args, |i, out| {
        for part in &parts {
            out.push_str(part.get(i)?);
        }
        Some(())
    })
}

fn concat_ws(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let parts: Vec<_> = (0..args.len()).map(|i| args.str(i)).collect();
    string_column(args, |i, out| {
        let separator = parts[0].get(i)?;
        for (n, part) in parts[1..].iter().filter_map(|part| part.get(i)).enumerate() {
            if n > 0 {
                budget::push(out, separator)?;
            }
            out.push_str(part);
        }
        Some(())
    })
}

fn test_affix(args: &Args<'_>, predicate: impl Fn(&[u8], &[u8]) -> bool) -> Result<ArrayRef, EvalError> {
    let bytes = |i: usize| {
        let array = args.values[i].array();
        if *array.data_type() == ArrowType::Binary {
            Ok(Arc::clone(array))
        } else {
            arrow::compute::cast(array, &ArrowType::Binary)
        }
    };

    let text = bytes(0)?;
    let part = bytes(1)?;
    let text = text.as_binary::<i32>();
    let part = part.as_binary::<i32>();
    let text_at = args.any(0);
    let part_at = args.any(1);

    let eval_row = |i| Some(predicate(text.value(text_at.index(i)?), part.value(part_at.index(i)?)));
    Ok(Arc::new((0..args.rows).map(eval_row).collect::<BooleanArray>()))
}

/// `INITCAP`. Words are runs of ASCII letters and digits.
fn initcap(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    string_column(args, |i, out| {
        let mut is_in_word = false;
        for c in text.get(i)?.chars() {
            out.push(if is_in_word { c.to_ascii_lowercase() } else { c.to_ascii_uppercase() });
            is_in_word = c.is_ascii_alphanumeric();
        }
        Some(())
    })
}

/// Appends the first `length` UTF-16 code units, as Java counts them. A split surrogate pair becomes a
/// question mark.
fn push_utf16_prefix(text: &str, length: usize, out: &mut String) {
    let mut remaining = length;
    for c in text.chars() {
        if c.len_utf16() > remaining {
            out.extend((remaining > 0).then_some('?'));
            return;
        }
        remaining -= c.len_utf16();
        out.push(c);
    }
}

/// `LPAD` or `RPAD`. Returns NULL if the length is negative or the padding is empty.
fn pad(args: &Args<'_>, left: bool) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let length = args.prim::<Int32Type>(1);
    let padding = args.str(2);
    let mut too_long = None;
    let result = string_column(args, |i, out| {
        let text = text.get(i)?;
        let length = usize::try_from(length.get(i)?).ok()?;
        let padding = padding.get(i)?;
        if padding.is_empty() {
            return None;
        }
        if length > MAX_STRING_BYTES {
            too_long = Some(length);
            return None;
        }
        let missing = length.saturating_sub(text.encode_utf16().count());
        if left {
            out.extend(padding.chars().cycle().take(missing));
        }
        push_utf16_prefix(text, length, out);
        if !left {
            out.extend(padding.chars().cycle().take(missing));
        }
        Some(())
    });
    check_length(too_long, result)
}

fn check_length(too_long: Option<usize>, result: Result<ArrayRef, EvalError>) -> Result<ArrayRef, EvalError> {
    match too_long {
        Some(length) => Err(EvalError::new(format!(
            "the result length of {length} exceeds the maximum of {MAX_STRING_BYTES}"
        ))),
        None => result,
    }
}

fn repeat(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let count = args.prim::<Int32Type>(1);
    let mut too_long = None;
    let result = string_column(args, |i, out| {
        let text = text.get(i)?;
        let count = usize::try_from(count.get(i)?).unwrap_or(0);
        let length = text.len().saturating_mul(count);
        if length > MAX_STRING_BYTES {
            too_long = Some(length);
            return None;
        }
        budget::allow(length)?;
        out.push_str(&text.repeat(count));
        Some(())
    });
    check_length(too_long, result)
}

/// The byte offsets of the matches of a non-empty string, without overlaps.
fn occurrences(finder: &Finder<'_>, text: &str) -> impl Iterator<Item = usize> {
    let mut from = 0;
    std::iter::from_fn(move || {
        let at = from + finder.find(&text.as_bytes()[from..])?;
        from = at + finder.needle().len();
        Some(at)
    })
}

/// Appends `text`, with the `length` bytes at each offset in `starts` replaced by `to`.
fn replace(
    text: &str,
    starts: impl Iterator<Item = usize>,
    length: usize,
    to: &str,
    out: &mut String,
) -> Option<()> {
    let mut copied_up_to = 0;
    for at in starts {
        out.push_str(&text[copied_up_to..at]);
        budget::push(out, to)?;
        copied_up_to = at + length;
    }
    out.push_str(&text[copied_up_to..]);
    Some(())
}

fn overlay_type(args: &[ScalarExpr]) -> TypeKind {
    let length = |arg: &ScalarExpr| match arg.data_type().kind {
        TypeKind::Char(n) | TypeKind::Varchar(n) => n,
        _ => MAX_LENGTH,
    };
    TypeKind::Varchar(length(&args[0]).saturating_add(length(&args[1])).min(MAX_LENGTH))
}

/// `OVERLAY`. A start outside the string leaves it unchanged. A length that is not positive replaces the rest
/// of the string.
fn overlay(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let replacement = args.str(1);
    let start = args.prim::<Int32Type>(2);
    let length = (args.len() > 3).then(|| args.prim::<Int32Type>(3));
    string_column(args, |i, out| {
        let text = text.get(i)?;
        let replacement = replacement.get(i)?;
        let start = start.get(i)?;
        let length = match &length {
            Some(length) => length.get(i)?,
            None => replacement.chars().count() as i32,
        };
        let count = text.chars().count();
        let Some(prefix_length) =
            usize::try_from(start).ok().filter(|s| (1..=count).contains(s)).map(|s| s - 1)
        else {
            out.push_str(text);
            return Some(());
        };
        out.push_str(&text[..byte_offset_of_char(text, prefix_length)]);
        out.push_str(replacement);
        if length > 0 {
            out.push_str(&text[byte_offset_of_char(text, prefix_length + length as usize)..]);
        }
        Some(())
    })
}

/// `SUBSTRING`. A negative start counts from the end. Returns NULL if the length is negative.
fn substring(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let start = args.prim::<Int32Type>(1);
    let length = (args.len() > 2).then(|| args.prim::<Int32Type>(2));
    string_column(args, |i, out| {
        let text = text.get(i)?;
        let start = start.get(i)?;
        let length = match &length {
            Some(length) => usize::try_from(length.get(i)?).ok()?,
            None => usize::MAX,
        };
        let skipped = match start {
            0 => 0,
            1.. => start as usize - 1,
            _ => match text.chars().count().checked_sub(start.unsigned_abs() as usize) {
                Some(skipped) => skipped,
                None => return Some(()),
            },
        };
        let rest = &text[byte_offset_of_char(text, skipped)..];
        out.push_str(&rest[..byte_offset_of_char(rest, length)]);
        Some(())
    })
}

/// `TRANSLATE`. Each character of the second argument is replaced by the one at the same position in the
/// third, or removed if there is none.
fn translate(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let from = args.str(1);
    let to = args.str(2);
    string_column(args, |i, out| {
        let text = text.get(i)?;
        let from = from.get(i).unwrap_or("");
        let to = to.get(i).unwrap_or("");
        for c in text.chars() {
            budget::poll(from.len())?;
            match from.chars().position(|f| f == c) {
                Some(position) => out.extend(to.chars().nth(position)),
                None => out.push(c),
            }
        }
        Some(())
    })
}

fn strip<'a>(text: &'a str, set: &str, start: bool, end: bool) -> &'a str {
    let is_stripped = |c| budget::poll(set.len()).is_some() && set.contains(c);
    let text = if start { text.trim_start_matches(is_stripped) } else { text };
    if end { text.trim_end_matches(is_stripped) } else { text }
}

/// `TRIM(side, characters, text)`.
fn trim(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let side = args.str(0);
    let set = args.str(1);
    let text = args.str(2);
    string_column(args, |i, out| {
        let side = side.get(i)?;
        out.push_str(strip(text.get(i)?, set.get(i)?, side != "TRAILING", side != "LEADING"));
        Some(())
    })
}

fn trim_with(args: &Args<'_>, start: bool, end: bool) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let set = (args.len() > 1).then(|| args.str(1));
    string_column(args, |i, out| {
        let set = match &set {
            Some(set) => set.get(i)?,
            None => " ",
        };
        out.push_str(strip(text.get(i)?, set, start, end));
        Some(())
    })
}
