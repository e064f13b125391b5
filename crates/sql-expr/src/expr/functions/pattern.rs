//! A per-thread cache of compiled regular expressions. A search uses the [faster
//! matcher](super::simple_pattern) where it applies.
//!
//! Invariant: patterns have the semantics of `java.util.regex`: `\d`, `\w` and `\s` match ASCII only.

use std::cell::RefCell;
use std::rc::Rc;

use regex::{CaptureLocations, Regex, RegexBuilder};

use super::pattern_cache::{self, Bounded, PatternCache};
use super::simple_pattern::{ByteClass, Match, SimplePattern, SimpleSearcher};
use crate::expr::EvalError;
use crate::expr::budget;

thread_local! {
    static PATTERN_CACHE: RefCell<PatternCache<Option<CompiledPattern>>> = RefCell::default();
}

/// A regular expression, compiled for the `regex` crate and, if it is simple, for the faster matcher.
#[derive(Clone)]
pub(super) struct CompiledPattern {
    /// Shared, because a clone of a `Regex` starts without the states that its searches have built.
    pub(super) regex: Rc<Regex>,
    simple: Option<Rc<SimplePattern>>,
    /// A buffer for the groups of a match.
    groups: Option<CaptureLocations>,
}

impl CompiledPattern {
    /// The ASCII characters that the pattern matches, if it consists of a single character class.
    pub(super) fn as_class(&self) -> Option<&ByteClass> {
        self.simple.as_ref()?.as_class()
    }

    /// Creates a searcher for `text` that reports capture group `group` of each match. Group 0 is the whole
    /// match.
    #[inline]
    pub(super) fn searcher<'a>(&'a mut self, text: &'a str, group: usize) -> Searcher<'a> {
        let simple =
            if group > 0 { self.simple.as_ref().and_then(|simple| simple.searcher(text)) } else { None };
        Searcher { regex: &self.regex, groups: &mut self.groups, text, group, simple }
    }
}

/// Finds the matches of a pattern in one string.
pub(super) struct Searcher<'a> {
    regex: &'a Regex,
    groups: &'a mut Option<CaptureLocations>,
    text: &'a str,
    group: usize,
    simple: Option<SimpleSearcher<'a>>,
}

impl Searcher<'_> {
    /// The first match that starts at or after the byte offset `from`.
    #[inline]
    pub(super) fn find(&mut self, mut from: usize) -> Option<Match> {
        let group = self.group;
        if group == 0 {
            let whole = self.regex.find_at(self.text, from)?.range();
            return Some(Match { group: Some(whole.clone()), whole });
        }

        if let Some(simple) = &mut self.simple {
            if let Ok(found) = simple.find(from, group) {
                return found;
            }
            from = self.regex.find_at(self.text, from)?.start();
            if let Ok(found) = simple.match_at(from, group) {
                return found;
            }
            self.simple = None;
        }

        let groups = self.groups.get_or_insert_with(|| self.regex.capture_locations());
        let whole = self.regex.captures_read_at(groups, self.text, from)?.range();
        Some(Match { whole, group: groups.get(group).map(|(start, end)| start..end) })
    }
}

/// Caches the most recently used pattern for one call on one batch.
#[derive(Default)]
pub(crate) struct RegexCache {
    last_pattern: String,
    compiled: Option<Option<CompiledPattern>>,
}

impl RegexCache {
    /// The compiled pattern, or `None` if the pattern is malformed.
    ///
    /// # Errors
    /// When the pattern uses look-around or a backreference, which only `java.util.regex` has.
    pub(crate) fn get(&mut self, pattern: &str) -> Result<Option<&Regex>, EvalError> {
        Ok(self.compiled(pattern)?.map(|compiled| &*compiled.regex))
    }

    /// Like [`RegexCache::get`], for a caller that needs the positions of matches.
    pub(super) fn compiled(&mut self, pattern: &str) -> Result<Option<&mut CompiledPattern>, EvalError> {
        if self.compiled.is_none() || self.last_pattern != pattern {
            pattern.clone_into(&mut self.last_pattern);
            self.compiled = Some(compile_cached(pattern)?);
        }
        Ok(self.compiled.as_mut().and_then(Option::as_mut))
    }
}

/// Requests memory for a pattern's syntax tree, which is built before the size limit applies.
pub(crate) fn require_compilation(pattern: &str) -> Result<(), EvalError> {
    const NODE_BYTES: usize = 128;
    budget::require(pattern.len().saturating_mul(NODE_BYTES))
}

fn compile_cached(pattern: &str) -> Result<Option<CompiledPattern>, EvalError> {
    PATTERN_CACHE.with_borrow_mut(|cache| {
        if let Some(regex) = cache.get(pattern) {
            return Ok(regex.clone());
        }
        require_compilation(pattern)?;
        let translated = translate_java_pattern(pattern);
        let compiled = pattern_cache::compile(RegexBuilder::new(&translated).crlf(true));
        let regex = match compiled.value {
            Ok(regex) => {
                let simple = SimplePattern::new(&translated).map(Rc::new);
                Some(CompiledPattern { regex: Rc::new(regex), simple, groups: None })
            }
            Err(error) => {
                let text = error.to_string();
                if text.contains("look-around") || text.contains("backreference") {
                    return Err(EvalError::new(format!(
                        "the pattern '{pattern}' uses look-around or a backreference, which is not \
                         supported"
                    )));
                }
                None
            }
        };
        cache.insert(pattern, Bounded { value: regex.clone(), max_bytes: compiled.max_bytes });
        Ok(regex)
    })
}

fn translate_java_pattern(pattern: &str) -> String {
    let mut translated = String::with_capacity(pattern.len() + 16);
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            translated.push(c);
            continue;
        }
        match chars.next() {
            Some('d') => translated.push_str("[0-9]"),
            Some('D') => translated.push_str("[^0-9]"),
            Some('w') => translated.push_str("[a-zA-Z0-9_]"),
            Some('W') => translated.push_str("[^a-zA-Z0-9_]"),
            Some('s') => translated.push_str(r"[ \t\n\x0B\f\r]"),
            Some('S') => translated.push_str(r"[^ \t\n\x0B\f\r]"),
            Some('Z') => translated.push_str(r"\z"),
            Some('Q') => {
                let quoted: String = chars.by_ref().collect();
                let (text, rest) = quoted.split_once(r"\E").unwrap_or((&quoted, ""));
                translated.push_str(&regex::escape(text));
                translated.push_str(&translate_java_pattern(rest));
                return translated;
            }
            Some(c) if !c.is_ascii() => translated.push(c),
            Some(other) => translated.extend(['\\', other]),
            None => translated.push('\\'),
        }
    }
    translated
}

/// Translates a SIMILAR TO pattern into an anchored regular expression.
pub(crate) fn translate_similar_pattern(pattern: &str, escape: Option<char>) -> Result<String, EvalError> {
    const CLASSES: [(&str, &str); 8] = [
        ("[:ALPHA:]", r"\p{Alphabetic}"),
        ("[:DIGIT:]", "0-9"),
        ("[:UPPER:]", "A-Z"),
        ("[:LOWER:]", "a-z"),
        ("[:ALNUM:]", "a-zA-Z0-9"),
        ("[:SPACE:]", " "),
        ("[:WHITESPACE:]", r"\s"),
        ("[:alpha:]", "a-zA-Z"),
    ];
    let mut out = String::from("^(?:");
    let mut in_class = false;
    let mut rest = pattern;
    while let Some(c) = rest.chars().next() {
        if in_class && let Some((name, class)) = CLASSES.iter().find(|(name, _)| rest.starts_with(name)) {
            out.push_str(class);
            rest = &rest[name.len()..];
            continue;
        }
        rest = &rest[c.len_utf8()..];
        if Some(c) == escape {
            let Some(next) = rest.chars().next() else {
                return Err(EvalError::new(format!(
                    "the pattern '{pattern}' ends with its escape character"
                )));
            };
            out.push_str(&regex::escape(next.encode_utf8(&mut [0; 4])));
            rest = &rest[next.len_utf8()..];
            continue;
        }
        match c {
            '[' => in_class = true,
            ']' => in_class = false,
            _ => {}
        }
        match c {
            '%' if !in_class => out.push_str("(?:.|\n)*"),
            '_' if !in_class => out.push('.'),
            '\\' => out.push_str(r"\\"),
            c => out.push(c),
        }
    }
    out.push_str(")$");
    Ok(out)
}
