//! PostgreSQL's regular expressions, translated to the syntax of the `regex` crate.
//!
//! Back references and look-around are rejected. Of two alternatives that match at the same position the
//! first wins, where PostgreSQL takes the longer.

use std::cell::RefCell;
use std::rc::Rc;

use regex::{Captures, Regex, RegexBuilder};
use streamkeeper_diagnostics::sql_state::SqlState;

use super::kernel::{Result, fail, or_budget_error};
use super::strings::{TEXT_ARRAY, escape_character, length, split_at_char};
use super::table::{BOOLEAN, INTEGER, Overload, ResultTypeRule, TEXT, overload};
use super::types::{PgType, array_of};
use crate::expr::functions::pattern::require_compilation;
use crate::expr::functions::pattern_cache::{self, Bounded, PatternCache};
use crate::expr::{EvalError, budget};

pub(super) const TABLE: &[Overload] = &[
    overload(
        "regexp_like",
        "SSS",
        BOOLEAN,
        strict!(|a, s: &str, pattern: &str, flags: &str| compile_cached(
            pattern,
            reject_global_flag(flags)?
        )?
        .is_match(s)),
    )
    .defaults(&[""]),
    overload(
        "regexp_replace",
        "SSSS",
        TEXT,
        strict!(|a, s: &str, pattern: &str, replacement: &str, flags: &str| {
            replace(
                s,
                &*compile_cached(pattern, flags)?,
                replacement,
                if flags.contains('g') { usize::MAX } else { 1 },
            )?
        }),
    )
    .defaults(&[""]),
    overload(
        "regexp_match",
        "SSS",
        TEXT_ARRAY,
        strict!(|a, s: &str, pattern: &str, flags: &str| {
            compile_cached(pattern, reject_global_flag(flags)?)?
                .captures(s)
                .map(|found| capture_groups(&found).collect::<Vec<_>>())
        }),
    )
    .defaults(&[""]),
    overload(
        "$regexp_matches",
        "SSS",
        ResultTypeRule::Derived(|_| array_of(array_of(PgType::Text.kind()))),
        strict!(|a, s: &str, pattern: &str, flags: &str| {
            all_groups(
                s,
                &*compile_cached(pattern, flags)?,
                if flags.contains('g') { usize::MAX } else { 1 },
            )?
        }),
    )
    .defaults(&[""]),
    overload(
        "regexp_count",
        "SSIS",
        INTEGER,
        strict!(|a, s: &str, pattern: &str, start: i64, flags: &str| {
            let regex = compile_cached(pattern, reject_global_flag(flags)?)?;
            let mut count = 0i64;
            for found in matches(s, &regex, start) {
                count += found.map(|_| 1)?;
            }
            count
        }),
    )
    .defaults(&["1", ""]),
    overload(
        "regexp_substr",
        "SSIIS",
        TEXT,
        strict!(|a, s: &str, pattern: &str, start: i64, n: i64, flags: &str| {
            nth_match(s, &*compile_cached(pattern, reject_global_flag(flags)?)?, start, n)?
                .map(|found| found.as_str())
        }),
    )
    .defaults(&["1", "1", ""]),
    overload(
        "regexp_instr",
        "SSII",
        INTEGER,
        strict!(|a, s: &str, pattern: &str, start: i64, n: i64| {
            nth_match(s, &*compile_cached(pattern, "")?, start, n)?
                .map_or(0, |found| length(&s[..found.start()]) + 1)
        }),
    )
    .defaults(&["1", "1"]),
    overload(
        "regexp_split_to_array",
        "SSS",
        TEXT_ARRAY,
        strict!(|a, s: &str, pattern: &str, flags: &str| split_at_matches(
            s,
            &*compile_cached(pattern, reject_global_flag(flags)?)?
        )?),
    )
    .defaults(&[""]),
    overload(
        "$substring",
        "SS",
        TEXT,
        strict!(|a, s: &str, pattern: &str| compile_cached(pattern, "")?
            .captures(s)
            .and_then(|found| capture_groups(&found).next()?)),
    ),
    overload(
        "$similar_pattern",
        "SS",
        TEXT,
        strict!(|a, pattern: &str, escape: &str| translate_similar_pattern(pattern, escape)?),
    )
    .defaults(&["\\"]),
];

thread_local! {
    /// The keys consist of the flags, a slash and the pattern. The string is a buffer for them.
    static PATTERN_CACHE: RefCell<(PatternCache<Rc<Regex>>, String)> = RefCell::default();
}

fn reject_global_flag(flags: &str) -> Result<&str> {
    if flags.contains('g') { fail("this function does not support the \"global\" option") } else { Ok(flags) }
}

fn compile_cached(pattern: &str, flags: &str) -> Result<Rc<Regex>> {
    let mut ignores_case = false;
    let mut is_multiline = false;
    for flag in flags.chars() {
        match flag {
            'i' | 'c' => ignores_case = flag == 'i',
            'n' | 'm' | 's' => is_multiline = flag != 's',
            'g' => {}
            other => return fail(format!("the regular expression option \"{other}\" is not supported")),
        }
    }

    PATTERN_CACHE.with_borrow_mut(|(cache, key)| {
        key.clear();
        key.extend([flags, "/", pattern]);
        if let Some(regex) = cache.get(key) {
            return Ok(Rc::clone(regex));
        }

        require_compilation(pattern)?;
        let compiled = pattern_cache::compile(
            RegexBuilder::new(&translate_pattern(pattern, is_multiline)?)
                .case_insensitive(ignores_case)
                .multi_line(is_multiline)
                .dot_matches_new_line(!is_multiline),
        );
        let invalid =
            |error: regex::Error| invalid_pattern_error(error.to_string().lines().last().unwrap_or_default());
        let regex = Rc::new(compiled.value.map_err(invalid)?);
        cache.insert(key, Bounded { value: Rc::clone(&regex), max_bytes: compiled.max_bytes });
        Ok(regex)
    })
}

fn invalid_pattern_error(reason: &str) -> EvalError {
    EvalError::new(
        SqlState::InvalidRegularExpression
            .error(format!("invalid regular expression: {}", reason.trim_start_matches("error: "))),
    )
}

fn translate_pattern(pattern: &str, is_multiline: bool) -> Result<String> {
    const CLASSES: [(&str, &str); 5] = [
        ("[:alpha:]", r"\p{Alphabetic}"),
        ("[:alnum:]", r"\p{Alphabetic}0-9"),
        ("[:upper:]", r"\p{Uppercase}"),
        ("[:lower:]", r"\p{Lowercase}"),
        ("[:word:]", r"\w"),
    ];
    let mut out = String::new();
    let mut rest = pattern;
    let mut is_in_class = false;
    while let Some(c) = rest.chars().next() {
        if let Some(end) = rest.find(":]")
            && is_in_class
            && rest.starts_with("[:")
        {
            let name;
            (name, rest) = rest.split_at(end + 2);
            out +=
                CLASSES.iter().find(|(class_name, _)| *class_name == name).map_or(name, |(_, class)| class);
            continue;
        }
        rest = &rest[c.len_utf8()..];
        match c {
            '\\' => {
                let escaped =
                    rest.chars().next().ok_or_else(|| invalid_pattern_error("invalid escape \\ sequence"))?;
                rest = &rest[escaped.len_utf8()..];
                out += &translate_escape(escaped)?;
            }
            '[' if !is_in_class => {
                let is_negated = rest.starts_with('^');
                rest = &rest[usize::from(is_negated)..];
                out += if is_negated { "[^" } else { "[" };
                if let Some(after) = rest.strip_prefix(']') {
                    (rest, out) = (after, out + r"\]");
                }
                if is_negated && is_multiline {
                    out += r"\n";
                }
                is_in_class = true;
            }
            '[' | '&' | '~' if is_in_class => out.extend(['\\', c]),
            '{' if !rest.starts_with(|next: char| next.is_ascii_digit()) => out += r"\{",
            _ => {
                is_in_class &= c != ']';
                out.push(c);
            }
        }
    }
    Ok(out)
}

fn translate_escape(c: char) -> Result<String> {
    Ok(match c {
        'd' => "[0-9]",
        'D' => "[^0-9]",
        'y' => r"\b",
        'Y' => r"\B",
        'm' => r"\b{start}",
        'M' => r"\b{end}",
        'Z' => r"\z",
        'b' => r"\x08",
        'B' => r"\\",
        'e' => r"\x1b",
        'A' | 'a' | 'f' | 'n' | 'r' | 't' | 'v' | 's' | 'S' | 'w' | 'W' | 'u' | 'U' | 'x' => {
            return Ok(format!("\\{c}"));
        }
        '0'..='9' => return fail("a back reference in a regular expression is not supported"),
        _ if c.is_ascii_alphabetic() => return Err(invalid_pattern_error("invalid escape \\ sequence")),
        _ => return Ok(regex::escape(c.encode_utf8(&mut [0; 4]))),
    }
    .to_owned())
}

/// The parenthesized groups of a match, or the whole match if the pattern has none.
fn capture_groups<'a, 's>(found: &'a Captures<'s>) -> impl Iterator<Item = Option<&'s str>> + 'a {
    found.iter().skip(usize::from(found.len() > 1)).map(|group| Some(group?.as_str()))
}

/// The [`capture_groups`] of each match.
fn all_groups<'s>(s: &'s str, regex: &Regex, max_matches: usize) -> Result<Vec<Vec<Option<&'s str>>>> {
    let mut groups_per_match = Vec::new();
    let mut bytes = 0;
    for found in matches(s, regex, 1).take(max_matches) {
        let found: Vec<_> = capture_groups(&found?).collect();
        bytes += found.iter().map(|group| size_of_val(group) + group.map_or(0, str::len)).sum::<usize>();
        budget::require(bytes)?;
        groups_per_match.push(found);
    }
    Ok(groups_per_match)
}

/// The matches from the character position `start` on. Unlike in the `regex` crate, an empty match may
/// directly follow another match.
fn matches<'s>(s: &'s str, regex: &Regex, start: i64) -> impl Iterator<Item = Result<Captures<'s>>> {
    let mut next = (start <= length(s) + 1).then(|| split_at_char(s, start.saturating_sub(1)).0.len());
    let start_error = (start < 1).then(|| fail(format!("invalid value for parameter \"start\": {start}")));
    start_error.into_iter().chain(std::iter::from_fn(move || {
        let from = next.take()?;
        let found = regex.captures_at(s, from)?;
        let whole = found.get(0)?;
        next = if whole.is_empty() {
            s[whole.end()..].chars().next().map(|c| whole.end() + c.len_utf8())
        } else {
            Some(whole.end())
        };
        Some(or_budget_error(budget::poll(s.len() - from)).map(|()| found))
    }))
}

fn nth_match<'s>(s: &'s str, regex: &Regex, start: i64, n: i64) -> Result<Option<regex::Match<'s>>> {
    if n < 1 {
        return fail(format!("invalid value for parameter \"n\": {n}"));
    }
    for (found, number) in matches(s, regex, start).zip(1..) {
        let found = found?;
        if number == n {
            return Ok(found.get(0));
        }
    }
    Ok(None)
}

/// Replaces matches with `replacement`, in which `\1` to `\9` are groups and `\&` is the whole match.
fn replace(s: &str, regex: &Regex, replacement: &str, max_replacements: usize) -> Result<String> {
    let mut out = String::new();
    let mut end = 0;
    for found in matches(s, regex, 1).take(max_replacements) {
        let found = found?;
        let Some(whole) = found.get(0) else { continue };
        out += &s[end..whole.start()];
        end = whole.end();
        let mut rest = replacement;
        while let Some((before, after)) = rest.split_once('\\') {
            let (text, consumed_bytes) = match after.bytes().next() {
                Some(digit @ b'1'..=b'9') => {
                    (found.get(usize::from(digit - b'0')).map_or("", |group| group.as_str()), 1)
                }
                Some(b'&') => (whole.as_str(), 1),
                next => ("\\", usize::from(next == Some(b'\\'))),
            };
            or_budget_error(budget::push(&mut out, before).and_then(|()| budget::push(&mut out, text)))?;
            rest = &after[consumed_bytes..];
        }
        or_budget_error(budget::push(&mut out, rest))?;
    }
    Ok(out + &s[end..])
}

/// Splits `s` at each match, except for an empty match at the start, at the end or directly after another
/// match.
fn split_at_matches<'s>(s: &'s str, regex: &Regex) -> Result<Vec<&'s str>> {
    let mut parts = Vec::new();
    let mut end = 0;
    for found in matches(s, regex, 1) {
        if let Some(whole) = found?.get(0).filter(|whole| whole.start() < s.len() && whole.end() > end) {
            parts.push(&s[end..whole.start()]);
            end = whole.end();
        }
    }
    parts.push(&s[end..]);
    Ok(parts)
}

/// The regular expression of a SIMILAR TO pattern.
fn translate_similar_pattern(pattern: &str, escape: &str) -> Result<String> {
    let escape = escape_character(escape)?;
    let mut chars = pattern.chars();
    let mut out = String::from("^(?:");
    let mut is_in_class = false;
    while let Some(c) = chars.next() {
        match c {
            _ if Some(c) == escape => out.extend(chars.next().into_iter().flat_map(|next| ['\\', next])),
            '%' if !is_in_class => out += ".*",
            '_' if !is_in_class => out += ".",
            '.' | '^' | '$' if !is_in_class => out.extend(['\\', c]),
            '\\' => out += r"\\",
            _ => {
                is_in_class = c == '[' || is_in_class && c != ']';
                out.push(c);
            }
        }
    }
    Ok(out + ")$")
}
