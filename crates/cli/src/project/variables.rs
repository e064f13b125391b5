//! Replaces `${var:NAME}` in a project's files. Other references, such as `${file:PATH}`, are left alone.
//!
//! Invariant: a value is text. It cannot change the structure of a statement or a document, or move a line.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use streamkeeper_sql_parser::parser::{TokenKind, scan_tokens};

use super::error_at;
use super::files::line_at;
use crate::Failure;

pub(super) const OPENING: &str = "${var:";

/// The values of a project's variables.
pub(crate) struct Variables {
    values: BTreeMap<String, String>,
    /// The names from `--var` that the manifest does not declare, and that no file has used so far.
    unknown: RefCell<BTreeSet<String>>,
}

/// A reference that cannot be replaced.
struct ExpansionError {
    offset: usize,
    reason: String,
}

impl Variables {
    /// Overrides `defaults` with `assignments` of the form `NAME=VALUE`.
    pub(super) fn new(defaults: BTreeMap<String, String>, assignments: &[String]) -> Result<Self, Failure> {
        let mut values = defaults;
        let mut unknown = BTreeSet::new();
        for assignment in assignments {
            let Some((name, value)) = assignment.split_once('=') else {
                return Err(Failure::usage("--var needs NAME=VALUE"));
            };
            if values.insert(name.to_owned(), value.to_owned()).is_none() {
                unknown.insert(name.to_owned());
            }
        }

        if let Some((name, _)) = values.iter().find(|(_, value)| value.contains(['\n', '\r'])) {
            return Err(Failure::usage(format!("the variable `{name}` must be a single line")));
        }
        Ok(Self { values, unknown: RefCell::new(unknown) })
    }

    /// Rejects a misspelled `--var`, which would silently leave a default in effect.
    pub(super) fn check_all_are_known(&self) -> Result<(), Failure> {
        match self.unknown.borrow().first() {
            Some(name) => Err(Failure::usage(format!(
                "--var {name}: the project has no such variable; correct it, or declare it in project.yaml"
            ))),
            None => Ok(()),
        }
    }

    /// Replaces the variables in a string of a YAML or JSON file.
    pub(crate) fn expand_text(&self, text: &str) -> Result<String, String> {
        self.expand(text, |_, _, value| Ok(value.to_owned())).map_err(|error| error.reason)
    }

    /// Replaces the variables in a SQL script, except in its comments.
    pub(crate) fn expand_sql(&self, text: &str, file: &str) -> Result<String, Failure> {
        let mut expanded = String::with_capacity(text.len());
        let mut copied = 0;
        for (kind, token) in scan_tokens(text) {
            let Some((range, is_quoted)) = reference_range(text, kind, token) else { continue };
            if range.start < copied {
                continue;
            }

            let part = &text[range.clone()];
            let replacement = self.expand(part, |before, name, value| match part.chars().next() {
                _ if is_bare_word(value) => Ok(value.to_owned()),
                Some(quote @ ('\'' | '"' | '`')) if is_quoted => {
                    Ok(value.replace(quote, &format!("{quote}{quote}")))
                }
                _ if is_in_hint_literal(part, before) && !value.contains("*/") && !value.contains("/*") => {
                    Ok(value.replace('\'', "''"))
                }
                _ => Err(format!(
                    "outside of quotes, the variable `{name}` can have only letters, digits, `_` and `.`"
                )),
            });
            let located = |error: ExpansionError| {
                error_at(file, line_at(text, range.start + error.offset), error.reason)
            };
            expanded.push_str(&text[copied..range.start]);
            expanded.push_str(&replacement.map_err(located)?);
            copied = range.end;
        }
        expanded.push_str(&text[copied..]);
        Ok(expanded)
    }

    /// Replaces each reference by the result of `escape`, which gets the text before it, its name and its value.
    fn expand(
        &self,
        text: &str,
        escape: impl Fn(&str, &str, &str) -> Result<String, String>,
    ) -> Result<String, ExpansionError> {
        let mut expanded = String::new();
        let mut copied = 0;
        while let Some(offset) = text[copied..].find(OPENING).map(|found| copied + found) {
            let error = |reason| ExpansionError { offset, reason };
            let Some(name) = name_at(&text[offset..]) else {
                return Err(error(format!("expected a variable such as {OPENING}env}}")));
            };
            let Some(value) = self.values.get(name) else {
                return Err(error(format!(
                    "the variable `{name}` has no value: pass --var {name}=VALUE, or add it to project.yaml"
                )));
            };

            self.unknown.borrow_mut().remove(name);
            expanded.push_str(&text[copied..offset]);
            expanded.push_str(&escape(&text[..offset], name, value).map_err(error)?);
            copied = offset + OPENING.len() + name.len() + 1;
        }
        expanded.push_str(&text[copied..]);
        Ok(expanded)
    }
}

/// The name in the reference with which `text` starts.
fn name_at(text: &str) -> Option<&str> {
    let rest = text.strip_prefix(OPENING)?;
    let length = rest.find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '-'))?;
    (length > 0 && rest[length..].starts_with('}')).then(|| &rest[..length])
}

/// The part of `text` in which a token has references, and whether the token encloses them.
fn reference_range(text: &str, kind: TokenKind, token: Range<usize>) -> Option<(Range<usize>, bool)> {
    if matches!(kind, TokenKind::Text | TokenKind::Quoted | TokenKind::Flink | TokenKind::Other) {
        return text[token.clone()].contains(OPENING).then_some((token, true));
    }

    // Outside of quotes, the `$` of a reference is the last character of a token.
    let start = token.end - 1;
    let reference = text.get(start..).filter(|rest| rest.starts_with(OPENING))?;
    let length = OPENING.len() + name_at(reference).map_or(0, |name| name.len() + 1);
    Some((start..start + length, false))
}

fn is_bare_word(value: &str) -> bool {
    value.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | '.'))
}

/// Whether `token` is a hint, and a string literal is open after its beginning `before`.
fn is_in_hint_literal(token: &str, before: &str) -> bool {
    token.starts_with("/*+") && before.matches('\'').count() % 2 == 1
}
