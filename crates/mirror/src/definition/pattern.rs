//! Flink CDC's table patterns: a comma-separated list of dotted names, whose parts are regular expressions.
//!
//! A dot separates the parts, so `\.` stands for any character. Parts match whole names, ignoring case.

use std::fmt;

use regex::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::schema::TableId;

/// The part of a pattern that matches every name.
pub(super) const ANY_NAME: &str = "\\.*";

#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct TablePattern {
    text: String,
    /// The parts of each list entry.
    entries: Vec<Vec<Regex>>,
}

/// Splits at each separator that is neither escaped nor inside `[…]` or `{…}`.
pub(super) fn split(text: &str, separator: char) -> Vec<&str> {
    let mut is_escaped = false;
    let mut closing = None;
    let is_separator = |c: char| {
        if std::mem::take(&mut is_escaped) {
            return false;
        }
        match (c, closing) {
            ('\\', _) => is_escaped = true,
            ('[', None) => closing = Some(']'),
            ('{', None) => closing = Some('}'),
            _ if closing == Some(c) => closing = None,
            _ => {}
        }
        c == separator && closing.is_none()
    };
    text.split(is_separator).map(str::trim).collect()
}

/// The part of a pattern that matches just `name`.
pub(crate) fn escape(name: &str) -> String {
    regex::escape(name).replace("\\.", "[.]").replace(',', "[,]")
}

fn entry_matches(parts: &[Regex], namespace: &str, table: &TableId) -> bool {
    let names = [table.name.as_str(), table.schema.as_str(), namespace];
    parts.iter().rev().zip(names).all(|(part, name)| part.is_match(name))
}

impl TablePattern {
    pub(crate) fn matches(&self, namespace: &str, table: &TableId) -> bool {
        self.entries.iter().any(|parts| entry_matches(parts, namespace, table))
    }

    /// Whether an entry spells out the table's name, and does not just match it with a wildcard.
    pub(crate) fn names(&self, namespace: &str, table: &TableId) -> bool {
        let name = escape(&table.name).to_lowercase();
        self.entries_with_text().any(|(text, parts)| {
            entry_matches(parts, namespace, table)
                && split(text, '.').last().is_some_and(|last| last.to_lowercase() == name)
        })
    }

    pub(crate) fn entries_without_match(&self, namespace: &str, tables: &[TableId]) -> Vec<&str> {
        let has_match = |parts: &[Regex]| tables.iter().any(|table| entry_matches(parts, namespace, table));
        self.entries_with_text().filter(|(_, parts)| !has_match(parts)).map(|(text, _)| text).collect()
    }

    fn entries_with_text(&self) -> impl Iterator<Item = (&str, &Vec<Regex>)> {
        split(&self.text, ',').into_iter().filter(|entry| !entry.is_empty()).zip(&self.entries)
    }

    pub(crate) fn matches_schema(&self, schema: &str) -> bool {
        self.entries.iter().any(|parts| parts[parts.len() - 2].is_match(schema))
    }

    pub(super) fn has_namespace(&self) -> bool {
        self.entries.iter().any(|parts| parts.len() == 3)
    }
}

impl TryFrom<String> for TablePattern {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        let mut entries = Vec::new();
        for entry in split(&text, ',').into_iter().filter(|entry| !entry.is_empty()) {
            let invalid = || {
                Error::invalid(format!(
                    "`{entry}` is not a table pattern: expected DATABASE.TABLE, or [DATABASE.]SCHEMA.TABLE for \
                     PostgreSQL. Each part is a regular expression without lookaround, and `\\.*` matches any name"
                ))
            };
            let parts = split(entry, '.');
            if !(2..=3).contains(&parts.len()) || parts.contains(&"") {
                return Err(invalid());
            }

            let compile = |part: &str| {
                let mut builder = RegexBuilder::new(&format!("^(?:{})$", part.replace("\\.", ".")));
                builder.case_insensitive(true).dot_matches_new_line(true).build().map_err(|_| invalid())
            };
            entries.push(parts.into_iter().map(compile).collect::<Result<_>>()?);
        }
        Ok(Self { text, entries })
    }
}

impl From<TablePattern> for String {
    fn from(pattern: TablePattern) -> Self {
        pattern.text
    }
}

impl fmt::Display for TablePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
