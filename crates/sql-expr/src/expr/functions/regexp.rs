//! Regular expression functions, LIKE and SIMILAR TO.
//!
//! Invariant: in the `REGEXP*` functions, a malformed regular expression matches nothing or yields NULL; it
//! never fails a job.

use std::hint::select_unpredictable;
use std::sync::Arc;

use arrow::array::{
    ArrayRef, AsArray, BooleanArray, Int32Array, ListBuilder, MapBuilder, MapFieldNames, StringBuilder,
};
use arrow::datatypes::Int32Type;
use foldhash::HashMap;
use regex::Regex;
use streamkeeper_types::schema::{DataType, MAX_LENGTH, TypeKind};

use super::hash_code::string_hash;
use super::pattern::{CompiledPattern, RegexCache, translate_similar_pattern};
use super::signature::ResultNullability::{Always, OfArguments};
use super::signature::{Function, boolean, function, int, string, strings};
use super::simple_pattern::{ByteClass, Match};
use super::string::string_column;
use crate::expr::eval::{ArgColumn, Args};
use crate::expr::{ColumnarValue, EvalError, ScalarExpr, budget, like};

const REPLACED_CHUNK_BYTES: usize = 128;

pub(crate) const TABLE: &[Function] = &[
    function(
        "REGEXP",
        "whether the regular expression matches a substring",
        "SS",
        boolean,
        OfArguments,
        |a| {
            boolean_column(a, |regex, text| {
                regex.is_some_and(|regex| !regex.as_str().is_empty() && regex.is_match(text))
            })
        },
    ),
    function("REGEXP_COUNT", "the number of matches of the regular expression", "SS", int, Always, |a| {
        int_column(a, |pattern, text| matches(pattern, text, 0).count() as i32)
    }),
    function(
        "REGEXP_EXTRACT",
        "a group of the regular expression's first match",
        "SS[I",
        string,
        Always,
        extract,
    ),
    function(
        "REGEXP_EXTRACT_ALL",
        "a group of each match of the regular expression, as an array",
        "SS[I",
        strings,
        Always,
        extract_all,
    ),
    function(
        "REGEXP_INSTR",
        "the position of the regular expression's first match",
        "SS",
        int,
        Always,
        |a| {
            int_column(a, |pattern, text| {
                let found = pattern.searcher(text, 0).find(0);
                found.map_or(0, |found| text[..found.whole.start].chars().count() as i32 + 1)
            })
        },
    ),
    function(
        "REGEXP_REPLACE",
        "the string with each match replaced by the third argument",
        "SSS",
        string,
        OfArguments,
        replace,
    ),
    function("REGEXP_SUBSTR", "the regular expression's first match", "SS", string, Always, extract),
    function(
        "SIMILAR TO",
        "whether the string matches the SQL regular expression",
        "SS[S",
        boolean,
        OfArguments,
        similar_to,
    )
    .form("text [NOT] SIMILAR TO pattern [ESCAPE character]"),
    function(
        "STR_TO_MAP",
        "a map of the string's key-value pairs, split by a pair delimiter and a key-value delimiter",
        "S[SS",
        str_to_map_type,
        Always,
        str_to_map,
    ),
];

/// Stops iterating over matches when the task is cancelled, because each search can scan the rest of `text`.
fn interruptible<T>(matches: impl Iterator<Item = T>, text: &str) -> impl Iterator<Item = T> {
    let bytes = text.len();
    matches.take_while(move |_| budget::poll(bytes).is_some())
}

/// Iterates over the matches in the same way as Java's `Matcher.find`, with one capture group of each. Unlike
/// in the `regex` crate, an empty match can directly follow another match.
fn matches<'a>(pattern: &'a mut CompiledPattern, text: &'a str, group: usize) -> impl Iterator<Item = Match> {
    let mut searcher = pattern.searcher(text, group);
    let mut from = Some(0);
    let next = move || {
        let found = searcher.find(from?)?;
        let end = found.whole.end;
        from = match found.whole.is_empty() {
            true => text[end..].chars().next().map(|skipped| end + skipped.len_utf8()),
            false => Some(end),
        };
        Some(found)
    };
    interruptible(std::iter::from_fn(next), text)
}

fn boolean_column(
    args: &Args<'_>,
    eval_row: impl Fn(Option<&Regex>, &str) -> bool,
) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let pattern = args.str(1);
    let mut patterns = RegexCache::default();
    let rows = (0..args.rows).map(|i| match (text.get(i), pattern.get(i)) {
        (Some(text), Some(pattern)) => Ok(Some(eval_row(patterns.get(pattern)?, text))),
        _ => Ok(None),
    });
    Ok(Arc::new(rows.collect::<Result<BooleanArray, EvalError>>()?))
}

fn int_column(
    args: &Args<'_>,
    eval_row: impl Fn(&mut CompiledPattern, &str) -> i32,
) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let pattern = args.str(1);
    let mut patterns = RegexCache::default();
    let rows = (0..args.rows).map(|i| match (text.get(i), pattern.get(i)) {
        (Some(text), Some(pattern)) => Ok(patterns.compiled(pattern)?.map(|pattern| eval_row(pattern, text))),
        _ => Ok(None),
    });
    Ok(Arc::new(rows.collect::<Result<Int32Array, EvalError>>()?))
}

/// The capture group index for a row: `default` if the argument is omitted, and `None` if it is NULL.
fn group_index(group: &Option<ArgColumn<'_, Int32Array>>, row: usize, default: usize) -> Option<usize> {
    match group {
        Some(group) => usize::try_from(group.get(row)?).ok(),
        None => Some(default),
    }
}

fn extract(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let pattern = args.str(1);
    let mut patterns = RegexCache::default();
    let index = (args.len() > 2).then(|| args.prim::<Int32Type>(2));
    let mut result = StringBuilder::with_capacity(args.rows, args.rows * 8);
    for row in 0..args.rows {
        let (Some(text), Some(pattern), Some(index)) =
            (text.get(row), pattern.get(row), group_index(&index, row, 0))
        else {
            result.append_null();
            continue;
        };
        let found = patterns.compiled(pattern)?.and_then(|pattern| pattern.searcher(text, index).find(0));
        result.append_option(found.and_then(|found| found.group).map(|group| &text[group]));
    }
    Ok(Arc::new(result.finish()))
}

fn extract_all(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let pattern = args.str(1);
    let mut patterns = RegexCache::default();
    let index = (args.len() > 2).then(|| args.prim::<Int32Type>(2));
    let mut lists = ListBuilder::new(StringBuilder::new());
    for row in 0..args.rows {
        let (Some(text), Some(pattern), Some(index)) =
            (text.get(row), pattern.get(row), group_index(&index, row, 1))
        else {
            lists.append_null();
            continue;
        };
        let Some(pattern) =
            patterns.compiled(pattern)?.filter(|pattern| index < pattern.regex.captures_len())
        else {
            lists.append_null();
            continue;
        };
        for found in matches(pattern, text, index) {
            lists.values().append_option(found.group.map(|group| &text[group]));
        }
        lists.append(true);
    }
    Ok(Arc::new(lists.finish()))
}

/// `REGEXP_REPLACE`. The replacement is literal: `$1` is not a group reference.
fn replace(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let pattern = args.str(1);
    let replacement = args.str(2);
    let mut patterns = RegexCache::default();
    let mut failed = None;
    let result = string_column(args, |i, out| {
        let text = text.get(i)?;
        let replacement = replacement.get(i)?;
        let pattern = match patterns.compiled(pattern.get(i)?) {
            Ok(pattern) => pattern?,
            Err(error) => {
                failed = Some(error);
                return None;
            }
        };
        if let Some(class) = pattern.as_class()
            && replacement.len() <= 1
            && text.is_ascii()
        {
            replace_class(text, class, replacement.bytes().next(), out);
            return Some(());
        }

        let mut copied_up_to = 0;
        for found in matches(pattern, text, 0) {
            out.push_str(&text[copied_up_to..found.whole.start]);
            budget::push(out, replacement)?;
            copied_up_to = found.whole.end;
        }
        out.push_str(&text[copied_up_to..]);
        Some(())
    });
    failed.map_or(result, Err)
}

/// Appends an ASCII string, and replaces or removes each character that is in `class`.
fn replace_class(text: &str, class: &ByteClass, replacement: Option<u8>, out: &mut String) {
    for chunk in text.as_bytes().chunks(REPLACED_CHUNK_BYTES) {
        let mut replaced = [0; REPLACED_CHUNK_BYTES];
        let mut length = 0;
        for byte in chunk {
            // Branch-free: a removed byte is written too, and then overwritten by the next byte.
            let is_member = class[usize::from(*byte)];
            replaced[length] = select_unpredictable(is_member, replacement.unwrap_or(0), *byte);
            length += usize::from(!is_member | replacement.is_some());
        }
        out.push_str(
            std::str::from_utf8(&replaced[..length]).expect("the text and the replacement are ASCII"),
        );
    }
}

/// A row's ESCAPE argument of LIKE or SIMILAR TO. It is empty if the clause is omitted, and `None` if it is
/// NULL.
fn escape_argument<'a>(args: &Args<'a>, row: usize) -> Option<&'a str> {
    if args.len() < 3 { Some("") } else { args.str(2).get(row) }
}

fn escape_character(text: &str) -> Result<Option<char>, EvalError> {
    let mut chars = text.chars();
    match (chars.next(), chars.next()) {
        (first, None) => Ok(first),
        _ => Err(EvalError::new(format!("the escape must be a single character, but is '{text}'"))),
    }
}

fn similar_to(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let pattern = args.str(1);
    let mut patterns = RegexCache::default();
    let mut last: Option<((&str, &str), String)> = None;
    let mut result = arrow::array::BooleanBuilder::with_capacity(args.rows);
    for row in 0..args.rows {
        let (Some(text), Some(pattern), Some(escape)) =
            (text.get(row), pattern.get(row), escape_argument(args, row))
        else {
            result.append_null();
            continue;
        };
        if last.as_ref().is_none_or(|(cached_key, _)| *cached_key != (pattern, escape)) {
            last = Some(((pattern, escape), translate_similar_pattern(pattern, escape_character(escape)?)?));
        }
        let regex = last.as_ref().map_or("", |(_, regex)| regex);
        let Some(regex) = patterns.get(regex)? else {
            return Err(EvalError::new(format!("the pattern '{pattern}' is malformed")));
        };
        result.append_value(regex.is_match(text));
    }
    Ok(Arc::new(result.finish()))
}

enum LikeToken {
    Char(char),
    AnyChar,
    AnySequence,
}

/// `LIKE`, in which a backslash is an ordinary character.
pub(crate) fn like(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = a.str(0);
    let pattern = a.str(1);
    let has_no_escapes = a.len() == 2 && !pattern.array.value_data().contains(&b'\\');
    if has_no_escapes {
        return like::like(a);
    }

    let mut last: Option<((&str, &str), Vec<LikeToken>)> = None;
    let mut result = arrow::array::BooleanBuilder::with_capacity(a.rows);
    let mut chars = Vec::new();
    for row in 0..a.rows {
        let (Some(text), Some(pattern), Some(escape)) =
            (text.get(row), pattern.get(row), escape_argument(a, row))
        else {
            result.append_null();
            continue;
        };

        if last.as_ref().is_none_or(|(cached_key, _)| *cached_key != (pattern, escape)) {
            last = Some(((pattern, escape), parse_like_pattern(pattern, escape_character(escape)?)?));
        }

        chars.clear();
        chars.extend(text.chars());
        result.append_value(last.as_ref().is_some_and(|(_, parts)| is_like(&chars, parts)));
    }
    Ok(Arc::new(result.finish()))
}

fn parse_like_pattern(pattern: &str, escape: Option<char>) -> Result<Vec<LikeToken>, EvalError> {
    let mut chars = pattern.chars();
    let mut parts = Vec::new();
    while let Some(c) = chars.next() {
        parts.push(match c {
            c if Some(c) == escape => match chars.next() {
                Some(next) if matches!(next, '_' | '%') || Some(next) == escape => LikeToken::Char(next),
                _ => {
                    return Err(EvalError::new(format!(
                        "in the pattern '{pattern}' the escape character must be followed by %, _ or \
                         itself"
                    )));
                }
            },
            '%' => LikeToken::AnySequence,
            '_' => LikeToken::AnyChar,
            c => LikeToken::Char(c),
        });
    }
    Ok(parts)
}

fn is_like(text: &[char], parts: &[LikeToken]) -> bool {
    let mut t = 0;
    let mut p = 0;
    // The backtracking point: on a mismatch, the last `%` consumes one more character.
    let mut retry: Option<(usize, usize)> = None;
    while t < text.len() {
        match parts.get(p) {
            Some(LikeToken::AnySequence) => {
                retry = Some((p + 1, t));
                p += 1;
                continue;
            }
            Some(LikeToken::AnyChar) => (t, p) = (t + 1, p + 1),
            Some(LikeToken::Char(c)) if *c == text[t] => (t, p) = (t + 1, p + 1),
            _ => match retry {
                Some((after, from)) if budget::poll(t - from).is_some() => {
                    retry = Some((after, from + 1));
                    (t, p) = (from + 1, after);
                }
                _ => return false,
            },
        }
    }
    parts[p..].iter().all(|part| matches!(part, LikeToken::AnySequence))
}

fn str_to_map_type(_: &[ScalarExpr]) -> TypeKind {
    let text = Box::new(DataType::from(TypeKind::Varchar(MAX_LENGTH)));
    TypeKind::Map(text.clone(), text)
}

/// `STR_TO_MAP(text, pair_delimiter, key_value_delimiter)`. Both delimiters are regular expressions. For
/// duplicate keys, the last value wins.
fn str_to_map(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let mut pair_regex = RegexCache::default();
    let mut key_regex = RegexCache::default();

    let delimiter = |i: usize, row: usize| match &args.values.get(i) {
        Some(ColumnarValue::Array(array)) => Some(array.as_string::<i32>())
            .filter(|s| arrow::array::Array::is_valid(s, row))
            .map(|s| s.value(row)),
        Some(ColumnarValue::Scalar(array)) => {
            Some(array.as_string::<i32>()).filter(|s| arrow::array::Array::is_valid(s, 0)).map(|s| s.value(0))
        }
        None => Some(if i == 1 { "," } else { "=" }),
    };

    let names = MapFieldNames { entry: "entries".into(), key: "key".into(), value: "value".into() };
    let mut maps = MapBuilder::new(Some(names), StringBuilder::new(), StringBuilder::new());
    let mut pairs = Vec::<(&str, Option<&str>)>::new();
    let mut indexes = HashMap::default();

    for row in 0..args.rows {
        let (Some(text), Some(by), Some(key_by)) = (text.get(row), delimiter(1, row), delimiter(2, row))
        else {
            maps.append(false)?;
            continue;
        };
        let (Some(by), Some(key_by)) = (pair_regex.get(by)?, key_regex.get(key_by)?) else {
            return Err(EvalError::new(format!(
                "the delimiter '{by}' or '{key_by}' is not a valid regular expression"
            )));
        };

        indexes.clear();
        if !text.is_empty() {
            // Request memory first, because the list of parts can be several times as large as the text.
            budget::require(text.len().saturating_mul(4))?;
            let mut parts: Vec<_> = interruptible(by.split(text), text).collect();
            while parts.last().is_some_and(|part| part.is_empty()) {
                parts.pop();
            }
            for part in parts {
                let mut sides = key_by.splitn(part, 2);
                let key = sides.next().unwrap_or("");
                let value = sides.next();
                let next_index = pairs.len();
                match pairs.get_mut(*indexes.entry(key).or_insert(next_index)) {
                    Some(existing) => existing.1 = value,
                    None => pairs.push((key, value)),
                }
            }
        }

        sort_like_java_hash_map(&mut pairs);
        for (key, value) in pairs.drain(..) {
            maps.keys().append_value(key);
            maps.values().append_option(value);
        }
        maps.append(true)?;
    }
    Ok(Arc::new(maps.finish()))
}

/// Sorts the entries into the iteration order of a `java.util.HashMap`, which is the order of Flink's result.
fn sort_like_java_hash_map(entries: &mut [(&str, Option<&str>)]) {
    let mut buckets = 16_u32;
    while entries.len() as u64 * 4 > u64::from(buckets) * 3 {
        buckets *= 2;
    }
    entries.sort_by_key(|(key, _)| {
        let hash = string_hash(key).cast_unsigned();
        (hash ^ (hash >> 16)) & (buckets - 1)
    });
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use crate::expr::tests::run;
    use crate::expr::{call, literal_string};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(96))]

        /// The flag group `(?-i)` changes no result, but makes a pattern bypass the `simple_pattern` matcher.
        #[test]
        fn simple_patterns_give_the_same_results_as_the_general_path(
            text in "[a1 ,\n]{0,300}|[a1ä]{0,9}|a{200}",
            pattern in select(&[r"\d", r"[^\w,]", ".", r"(\d*)", r"(a|^)\s?", "(a*)a*a*1", "1(.*?),", "^(a+)"]),
            replacement in select(&["", "#", "ä", "<>"]),
        ) {
            for function in ["REGEXP_REPLACE", "REGEXP_EXTRACT_ALL"] {
                let result = |pattern: &str| {
                    let mut args = vec![literal_string(&text), literal_string(pattern)];
                    args.extend((function == "REGEXP_REPLACE").then(|| literal_string(replacement)));
                    run(&call(function, args).unwrap())
                };
                prop_assert_eq!(result(pattern), result(&format!("(?-i){pattern}")), "{}", function);
            }
        }
    }
}
