//! JSON functions: path queries on JSON strings, and construction of JSON from SQL values.
//!
//! Invariant: numbers keep their original digits, and exponents are formatted as by Java's `BigDecimal`.

use std::fmt::Write as _;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, ListBuilder, StringBuilder};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{Float32Type, Int32Type, Int64Type};
use streamkeeper_text::base64;
use streamkeeper_types::map_entries::{EntryRange, null_key_message};
use streamkeeper_types::schema::{DataType, TypeKind};
use streamkeeper_types::zone::Zone;

use super::json_index::{IndexedColumn, IndexedPath, Miss, NodeWriter};
use super::json_path::Path;
use super::json_text::{Json, format_number, utf16_order, write_text};
use super::signature::ResultNullability::{Always, Never, OfArguments};
use super::signature::{Function, TypedCall, boolean, function, inferred, string, strings};
use super::string::string_column;
use crate::expr::cast_text::{double_text, value_text};
use crate::expr::eval::Args;
use crate::expr::{EvalError, FunctionError, ScalarExpr};

/// The JSON functions. The arguments after the string and the path encode the ON EMPTY and ON ERROR behavior;
/// see the binder's `json` module.
pub(crate) const TABLE: &[Function] = &[
    function(
        "IS JSON",
        "whether the string is valid JSON, optionally of the given kind",
        "SS",
        boolean,
        Never,
        is_json,
    )
    .form("text IS [NOT] JSON [VALUE | SCALAR | ARRAY | OBJECT]"),
    function(
        "JSON",
        "the string as raw JSON, which other JSON functions embed without quoting",
        "S",
        string,
        OfArguments,
        normalize_json,
    ),
    inferred("JSON_ARRAY", "a JSON array of the values", "SS[A*", serialized_type, array)
        .form("JSON_ARRAY(value, … [NULL | ABSENT ON NULL])"),
    function("JSON_EXISTS", "whether the path matches a value", "SSS", boolean, Always, json_exists)
        .form("JSON_EXISTS(text, path [TRUE | FALSE | UNKNOWN | ERROR ON ERROR])"),
    inferred("JSON_OBJECT", "a JSON object of the keys and values", "SS[A*", serialized_type, json_object)
        .form("JSON_OBJECT([KEY] key VALUE value, … [NULL | ABSENT ON NULL])"),
    function("JSON_QUERY", "the JSON object or array at the path", "SSSSSS", string, Always, json_query)
        .form("JSON_QUERY(text, path [RETURNING ARRAY<STRING>] [… WRAPPER] [… ON EMPTY] [… ON ERROR])"),
    function("JSON_QUOTE", "the string quoted as a JSON string, in ASCII", "S", string, OfArguments, quote),
    function("JSON_ELEMENTS", "the elements of the JSON array", "S", strings, Always, json_array_elements)
        .form("(JSON_QUERY(… RETURNING ARRAY<STRING>))"),
    inferred("JSON_STRING", "the value as JSON", "A", nullable_serialized_type, json_string)
        .form("JSON_STRING(value other than a date, time or interval)"),
    function(
        "JSON_UNQUOTE",
        "the JSON string unquoted; any other input is returned unchanged",
        "S",
        string,
        OfArguments,
        unquote,
    ),
    function("JSON_VALUE", "the scalar value at the path", "SSSSSS", string, Always, json_value)
        .form("JSON_VALUE(text, path [RETURNING type] [… ON EMPTY] [… ON ERROR])"),
];

/// `IS JSON` for the kind `VALUE`, `SCALAR`, `ARRAY` or `OBJECT`. Returns FALSE for NULL.
fn is_json(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let kind = args.str(1);
    let indexed = IndexedColumn::new(args);
    let kind_in = |i| match indexed.as_ref().and_then(|indexed| indexed.root(i)) {
        Some(root) => Some(if root.is_array() { "ARRAY" } else { "OBJECT" }),
        None => Some(match Json::parse(text.get(i)?)? {
            Json::Array(_) => "ARRAY",
            Json::Object(_) => "OBJECT",
            _ => "SCALAR",
        }),
    };
    let eval_row =
        |i| kind_in(i).is_some_and(|found| kind.get(i).is_some_and(|kind| kind == "VALUE" || kind == found));
    Ok(Arc::new(BooleanArray::new(BooleanBuffer::collect_bool(args.rows, eval_row), None)))
}

fn normalize_json(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let mut failed = None;
    let indexed = IndexedColumn::new(args);
    let mut writer = NodeWriter::default();
    let result = string_column(args, |i, out| {
        if indexed.as_ref().and_then(|indexed| writer.write(indexed.root(i)?, out)).is_some() {
            return Some(());
        }
        out.clear();
        let text = text.get(i).filter(|text| !text.trim().is_empty())?;
        match Json::parse(text) {
            Some(json) => json.write(out),
            None => failed = Some(EvalError::new(format!("'{text}' is not JSON"))),
        }
        Some(())
    });
    failed.map_or(result, Err)
}

fn quote(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    string_column(args, |i, out| {
        out.push('"');
        for c in text.get(i)?.chars() {
            match c {
                '"' | '\\' | '/' => out.extend(['\\', c]),
                '\u{8}' => out.push_str("\\b"),
                '\u{c}' => out.push_str("\\f"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                c if c.is_ascii() => out.push(c),
                c => {
                    for unit in c.encode_utf16(&mut [0; 2]) {
                        let _ = write!(out, "\\u{unit:04x}");
                    }
                }
            }
        }
        out.push('"');
        Some(())
    })
}

fn unquote(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    string_column(args, |i, out| {
        let text = text.get(i)?;
        if unescape(text, out).is_none() {
            out.clear();
            out.push_str(text);
        }
        Some(())
    })
}

/// Appends the unescaped text between the outer quotes. As in Flink, only the text up to the first unescaped
/// inner quote has to be a valid JSON string.
fn unescape(text: &str, out: &mut String) -> Option<()> {
    let mut rest = text.strip_prefix('"')?.strip_suffix('"')?;
    if let Ok(whole) = serde_json::from_str::<String>(text) {
        out.push_str(&whole);
        return Some(());
    }
    Json::parse(text)?;
    while let Some((plain, escaped)) = rest.split_once('\\') {
        out.push_str(plain);
        // Try each escape length: `n`, `uXXXX`, and a surrogate pair, whose two escapes decode together.
        let (decoded, length) = [1, 5, 11].into_iter().find_map(|length| {
            let quoted = format!("\"\\{}\"", escaped.get(..length)?);
            Some((serde_json::from_str::<String>(&quoted).ok()?, length))
        })?;
        out.push_str(&decoded);
        rest = &escaped[length..];
    }
    out.push_str(rest);
    Some(())
}

/// The result of evaluating a JSON path.
enum PathResult {
    Value(Json),
    /// A lax path matched nothing, or JSON null.
    Empty,
    /// The input is not JSON, the path is malformed, or a strict path matched nothing or JSON null.
    Error(String),
}

/// Caches the most recently parsed path for one call on one batch.
#[derive(Default)]
struct PathCache {
    last: Option<(String, Option<Path>)>,
}

impl PathCache {
    /// Evaluates a path on a document. Also returns whether the path is lax.
    fn find(&mut self, text: &str, path: &str) -> (PathResult, bool) {
        if self.last.as_ref().is_none_or(|(cached, _)| cached != path) {
            self.last = Some((path.to_owned(), Path::parse(path)));
        }
        let Some((_, Some(parsed))) = &self.last else {
            let advice = "expected a form such as 'lax $.field[0]' or 'strict $'";
            return (PathResult::Error(format!("'{path}' is not a valid JSON path; {advice}")), false);
        };
        let found = match Json::parse(text) {
            None if parsed.lax => PathResult::Empty,
            None => PathResult::Error(format!("'{text}' is not JSON")),
            Some(Json::Null) => PathResult::Error("cannot apply a path to the JSON value null".into()),
            Some(json) => match parsed.find(&json) {
                None | Some(Json::Null) if parsed.lax => PathResult::Empty,
                None | Some(Json::Null) => PathResult::Error(format!("the path matches nothing in '{text}'")),
                Some(value) => PathResult::Value(value),
            },
        };
        (found, parsed.lax)
    }
}

/// Evaluates JSON_VALUE. The arguments are the document, the path, the ON EMPTY behavior and its default
/// value, and the ON ERROR behavior and its default value.
fn json_value(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let [text, path, on_empty, empty_default, on_error, error_default] =
        [0, 1, 2, 3, 4, 5].map(|i| args.str(i));
    let mut paths = PathCache::default();
    let mut failed = None;
    let indexed = IndexedPath::new(args);
    let mut writer = NodeWriter::default();
    let result = string_column(args, |i, out| {
        if let Some(indexed) = &indexed {
            let (behaviour, default) =
                if indexed.lax { (&on_empty, &empty_default) } else { (&on_error, &error_default) };
            match indexed.find(i) {
                Ok(node) if !node.is_container() && writer.write_unquoted(node, out).is_some() => {
                    return Some(());
                }
                Err(Miss::NoMatch) if behaviour.get(i) != Some("ERROR") => {
                    let default = default.get(i)?;
                    if behaviour.get(i) != Some("DEFAULT") {
                        return None;
                    }
                    out.push_str(default);
                    return Some(());
                }
                _ => {}
            }
        }
        let (found, lax) = paths.find(text.get(i)?, path.get(i)?);
        let (behaviour, default, why) = match found {
            PathResult::Value(Json::Array(_) | Json::Object(_)) if lax => {
                (on_empty.get(i), empty_default.get(i), "the result is not a scalar".to_owned())
            }
            PathResult::Value(Json::Array(_) | Json::Object(_)) => {
                (on_error.get(i), error_default.get(i), "the result is not a scalar".into())
            }
            PathResult::Value(Json::Text(found)) => {
                out.push_str(&found);
                return Some(());
            }
            PathResult::Value(scalar) => {
                scalar.write(out);
                return Some(());
            }
            PathResult::Empty => (on_empty.get(i), empty_default.get(i), "the result is empty".into()),
            PathResult::Error(why) => (on_error.get(i), error_default.get(i), why),
        };
        match behaviour {
            Some("DEFAULT") => out.push_str(default?),
            Some("ERROR") => failed = Some(EvalError::new(why)),
            _ => return None,
        }
        Some(())
    });
    failed.map_or(result, Err)
}

/// Evaluates JSON_EXISTS. The arguments are the document, the path and the ON ERROR behavior.
fn json_exists(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let path = args.str(1);
    let on_error = args.str(2);
    let mut paths = PathCache::default();
    let indexed = IndexedPath::new(args);
    let rows = (0..args.rows).map(|i| {
        match indexed.as_ref().map(|indexed| (indexed.find(i), indexed.lax)) {
            Some((Ok(_), _)) => return Ok(Some(true)),
            Some((Err(Miss::NoMatch), lax)) if lax || on_error.get(i) == Some("FALSE") => {
                return Ok(Some(false));
            }
            _ => {}
        }
        let (Some(text), Some(path)) = (text.get(i), path.get(i)) else { return Ok(None) };
        Ok(match (paths.find(text, path).0, on_error.get(i)) {
            (PathResult::Value(_), _) => Some(true),
            (PathResult::Empty, _) => Some(false),
            (PathResult::Error(why), Some("ERROR")) => return Err(EvalError::new(why)),
            (PathResult::Error(_), Some("UNKNOWN")) => None,
            (PathResult::Error(_), behaviour) => Some(behaviour == Some("TRUE")),
        })
    });
    Ok(Arc::new(rows.collect::<Result<BooleanArray, EvalError>>()?))
}

/// Evaluates JSON_QUERY. The arguments are the document, the path, the WRAPPER mode, the ON EMPTY and ON
/// ERROR behaviors, and the return type (`STRING` or `ARRAY`).
fn json_query(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let [text, path, wrapper, on_empty, on_error, returning] = [0, 1, 2, 3, 4, 5].map(|i| args.str(i));
    let mut paths = PathCache::default();
    let mut failed = None;
    let indexed = IndexedPath::new(args);
    let mut writer = NodeWriter::default();
    let result = string_column(args, |i, out| {
        let no_match_behaviour = |lax: bool| if lax { on_empty.get(i) } else { on_error.get(i) };
        let mut apply = |behaviour: Option<&str>, why: &str, out: &mut String| {
            out.clear();
            match behaviour {
                Some("EMPTY ARRAY") => out.push_str("[]"),
                Some("EMPTY OBJECT") => out.push_str("{}"),
                Some("ERROR") => failed = Some(EvalError::new(why.to_owned())),
                _ => return None,
            }
            Some(())
        };

        let lax = match indexed.as_ref().map(|indexed| (indexed.write(i, &mut writer, out), indexed.lax)) {
            Some((Ok(()), lax)) => lax,
            Some((Err(Miss::NoMatch), lax)) if no_match_behaviour(lax) != Some("ERROR") => {
                return apply(no_match_behaviour(lax), "", out);
            }
            _ => match paths.find(text.get(i)?, path.get(i)?) {
                (PathResult::Value(value), lax) => {
                    out.clear();
                    value.write(out);
                    lax
                }
                (PathResult::Empty, _) => return apply(on_empty.get(i), "the result is empty", out),
                (PathResult::Error(why), _) => return apply(on_error.get(i), &why, out),
            },
        };

        let wrapper = wrapper.get(i);
        if wrapper == Some("UNCONDITIONAL") || (wrapper == Some("CONDITIONAL") && !out.starts_with('[')) {
            out.insert(0, '[');
            out.push(']');
        }
        match out.as_bytes() {
            [b'{', ..] if returning.get(i) == Some("ARRAY") => {
                apply(on_error.get(i), "the result is an object, not an array", out)
            }
            [b'{' | b'[', ..] => Some(()),
            _ => apply(no_match_behaviour(lax), "the result is a scalar", out),
        }
    });
    failed.map_or(result, Err)
}

/// Converts a JSON array to an array of strings. String elements are unquoted, and others are serialized.
fn json_array_elements(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let indexed = IndexedColumn::new(args);
    let mut writer = NodeWriter::default();
    let mut lists = ListBuilder::new(StringBuilder::new());
    // The elements of one row, as ranges of `texts`. They are buffered, because a later one may need the
    // full parser.
    let mut texts = String::new();
    let mut elements: Vec<Option<Range<usize>>> = Vec::new();
    for i in 0..args.rows {
        texts.clear();
        elements.clear();
        let array = indexed.as_ref().and_then(|indexed| indexed.root(i)).filter(|root| root.is_array());
        let written = array.and_then(|array| {
            array.children().try_for_each(|element| {
                let start = texts.len();
                writer.write_unquoted(element, &mut texts)?;
                elements.push((!element.is_null()).then_some(start..texts.len()));
                Some(())
            })
        });
        if written.is_some() {
            lists.append_value(elements.iter().map(|range| Some(&texts[range.clone()?])));
        } else if let Some(Json::Array(items)) = text.get(i).and_then(Json::parse) {
            lists.append_value(items.into_iter().map(unquoted));
        } else {
            lists.append_null();
        }
    }
    Ok(Arc::new(lists.finish()))
}

/// A string's value, or any other value as JSON. JSON null is NULL.
fn unquoted(value: Json) -> Option<String> {
    match value {
        Json::Null => None,
        Json::Text(text) => Some(text),
        value => {
            let mut text = String::new();
            value.write(&mut text);
            Some(text)
        }
    }
}

/// The indexes of `names`, sorted by UTF-16 code units. The fields of every object are written in this order.
fn sorted_indexes(names: &[impl AsRef<str>]) -> Vec<usize> {
    let mut order: Vec<usize> = (0..names.len()).collect();
    order.sort_by(|x, y| utf16_order(names[*x].as_ref(), names[*y].as_ref()));
    order
}

/// Infers a STRING result, if all arguments can be serialized as JSON.
fn serialized_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let are_serializable = args.iter().all(|arg| is_serializable(&arg.data_type().kind));
    Ok(are_serializable.then(|| (args, DataType::string().not_null())))
}

fn nullable_serialized_type(args: Vec<ScalarExpr>) -> Result<TypedCall, FunctionError> {
    let nullable = args.iter().any(|arg| arg.data_type().nullable);
    Ok(serialized_type(args)?.map(|(args, text)| (args, text.with_nullable(nullable))))
}

fn is_serializable(kind: &TypeKind) -> bool {
    match kind {
        TypeKind::Array(item) => is_serializable(&item.kind),
        TypeKind::Map(_, value) => is_serializable(&value.kind),
        TypeKind::Row(fields) => fields.iter().all(|field| is_serializable(&field.data_type.kind)),
        TypeKind::Date
        | TypeKind::Time(_)
        | TypeKind::IntervalDayTime
        | TypeKind::IntervalYearMonth
        | TypeKind::Multiset(_)
        | TypeKind::Bitmap => false,
        _ => true,
    }
}

/// Writes one value as JSON.
fn write_value(
    args: &Args<'_>,
    array: &ArrayRef,
    data_type: &DataType,
    row: usize,
    out: &mut String,
) -> Result<(), EvalError> {
    if array.is_null(row) {
        out.push_str("null");
        return Ok(());
    }

    let zone = args.ctx.time_zone;
    match &data_type.kind {
        TypeKind::Char(_) | TypeKind::Varchar(_) => write_text(array.as_string::<i32>().value(row), out),
        TypeKind::Variant => out.push_str(array.as_string::<i32>().value(row)),
        TypeKind::Boolean => out.push_str(if array.as_boolean().value(row) { "true" } else { "false" }),
        TypeKind::Binary(_) | TypeKind::Varbinary(_) => {
            out.push('"');
            base64::append(array.as_binary::<i32>().value(row), out);
            out.push('"');
        }
        TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_) => {
            let is_instant = matches!(data_type.kind, TypeKind::TimestampLtz(_));
            let text = value_text(array, data_type, row, Zone::UTC).replacen(' ', "T", 1);
            // Trim the trailing zeros of the fraction.
            let text =
                if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
            write_text(&format!("{text}{}", if is_instant { "Z" } else { "" }), out);
        }
        TypeKind::Array(item) => {
            let items = array.as_list::<i32>().value(row);
            out.push('[');
            for i in 0..items.len() {
                if i > 0 {
                    out.push(',');
                }
                write_value(args, &items, item, i, out)?;
            }
            out.push(']');
        }
        TypeKind::Map(key, value) => {
            if EntryRange::of(array.as_map(), row).null_key.is_some() {
                return Err(EvalError::new(null_key_message("JSON")));
            }
            let entries = array.as_map().value(row);
            let keys = (0..entries.len()).map(|i| value_text(entries.column(0), key, i, zone));
            let keys: Vec<String> = keys.collect();
            out.push('{');
            for (n, i) in sorted_indexes(&keys).into_iter().enumerate() {
                if n > 0 {
                    out.push(',');
                }
                write_text(&keys[i], out);
                out.push(':');
                write_value(args, entries.column(1), value, i, out)?;
            }
            out.push('}');
        }
        TypeKind::Row(fields) => {
            let names: Vec<&str> = fields.iter().map(|field| field.name.as_str()).collect();
            out.push('{');
            for (n, i) in sorted_indexes(&names).into_iter().enumerate() {
                if n > 0 {
                    out.push(',');
                }
                write_text(names[i], out);
                out.push(':');
                write_value(args, array.as_struct().column(i), &fields[i].data_type, row, out)?;
            }
            out.push('}');
        }
        TypeKind::Int => push_integer(array.as_primitive::<Int32Type>().value(row).into(), out),
        TypeKind::BigInt => push_integer(array.as_primitive::<Int64Type>().value(row), out),
        kind if crate::expr::types::is_numeric(kind) => {
            let text = match kind {
                // Widen a FLOAT to DOUBLE before formatting, as Flink does.
                TypeKind::Float => double_text(f64::from(array.as_primitive::<Float32Type>().value(row))),
                _ => value_text(array, data_type, row, zone),
            };
            // Write NaN and the infinities as strings, because JSON has no such numbers.
            if text.ends_with(|c: char| c.is_ascii_digit()) {
                out.push_str(&format_number(&text));
            } else {
                write_text(&text, out);
            }
        }
        kind => return Err(EvalError::new(format!("{kind} cannot be converted into JSON"))),
    }
    Ok(())
}

fn push_integer(value: i64, out: &mut String) {
    out.push_str(itoa::Buffer::new().format(value));
}

fn write_argument(
    args: &Args<'_>,
    i: usize,
    row: usize,
    raw: bool,
    out: &mut String,
) -> Result<(), EvalError> {
    match args.any(i).index(row) {
        None => out.push_str("null"),
        Some(at) if raw => out.push_str(args.values[i].array().as_string::<i32>().value(at)),
        Some(at) => write_value(args, args.values[i].array(), &args.types[i], at, out)?,
    }
    Ok(())
}

fn json_string(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let argument = args.any(0);
    let mut failed = None;
    let result = string_column(args, |i, out| {
        argument.index(i)?;
        if let Err(error) = write_argument(args, 0, i, false, out) {
            failed = Some(error);
        }
        Some(())
    });
    failed.map_or(result, Err)
}

/// Builds a JSON array or object. The first argument is the ON NULL behaviour, `ABSENT` or `NULL`. The second
/// has a letter per value: `R` for raw JSON, otherwise `V`. The entries follow, with `args_per_entry`
/// arguments each: a value, or a key and a value.
fn build_container(a: &Args<'_>, brackets: [char; 2], args_per_entry: usize) -> Result<ArrayRef, EvalError> {
    let on_null = a.str(0);
    let raw_flags = a.str(1);
    let mut failed = None;
    let mut entries: Vec<(&str, usize)> = Vec::new();
    let has_varying_keys = args_per_entry == 2 && (2..a.len()).step_by(2).any(|at| !a.str(at).is_constant());
    let result = string_column(a, |row, out| {
        let absent = on_null.get(row)? == "ABSENT";
        let raw_flags = raw_flags.get(row)?.as_bytes();
        if entries.is_empty() || has_varying_keys {
            list_entries(a, row, args_per_entry, &mut entries);
        }
        out.push(brackets[0]);
        let mut first = true;
        for &(key, n) in &entries {
            let at = 2 + n * args_per_entry + args_per_entry - 1;
            if absent && a.any(at).index(row).is_none() {
                continue;
            }
            if !first {
                out.push(',');
            }
            first = false;
            if args_per_entry == 2 {
                write_text(key, out);
                out.push(':');
            }
            if let Err(error) = write_argument(a, at, row, raw_flags.get(n) == Some(&b'R'), out) {
                failed = Some(error);
            }
        }
        out.push(brackets[1]);
        Some(())
    });
    failed.map_or(result, Err)
}

/// Fills `entries` with the key and index of each JSON entry for `row`, in output order. For duplicate keys,
/// the last entry wins.
fn list_entries<'a>(args: &Args<'a>, row: usize, args_per_entry: usize, entries: &mut Vec<(&'a str, usize)>) {
    entries.clear();
    for (n, at) in (2..args.len()).step_by(args_per_entry).enumerate() {
        let key = if args_per_entry == 2 { args.str(at).get(row).unwrap_or("") } else { "" };
        match entries.iter_mut().find(|(entry, _)| args_per_entry == 2 && *entry == key) {
            Some(entry) => entry.1 = n,
            None => entries.push((key, n)),
        }
    }
    if args_per_entry == 2 {
        entries.sort_by(|x, y| utf16_order(x.0, y.0));
    }
}

fn json_object(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    build_container(args, ['{', '}'], 2)
}

fn array(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    build_container(args, ['[', ']'], 1)
}
