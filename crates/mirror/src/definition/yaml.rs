//! Reads YAML into sections whose values know their lines.
//!
//! Invariant: scalars stay text, so a password such as `007` is unchanged, and no error quotes one.

use std::collections::BTreeMap;

use streamkeeper_diagnostics::secret_reference::has_references;
use streamkeeper_text::nearest;
use yaml_rust2::Event;
use yaml_rust2::parser::Parser;

use super::{Environment, Expansion, Located};
use crate::error::{Error, Result};

const MAX_DEPTH: usize = 16;

enum Node {
    Scalar(String),
    List(Vec<Entry>),
    Map(BTreeMap<String, Entry>),
}

struct Entry {
    node: Node,
    line: Option<usize>,
}

struct Reader<'a> {
    parser: Parser<std::str::Chars<'a>>,
    anchors: BTreeMap<usize, String>,
    environment: Environment<'a>,
    expand: Expansion<'a>,
}

impl Reader<'_> {
    fn next(&mut self) -> Result<(Event, usize)> {
        loop {
            match self.parser.next_token() {
                Ok((Event::StreamStart | Event::DocumentStart | Event::DocumentEnd, _)) => {}
                Ok((event, marker)) => return Ok((event, marker.line())),
                Err(error) => {
                    let message = format!(
                        "invalid YAML: {}. Put a value with special characters in single quotes",
                        error.info()
                    );
                    return Err(Error::invalid(message).at(error.marker().line()));
                }
            }
        }
    }

    /// Reads the next node, or `None` at the end of its parent.
    fn entry(&mut self, depth: usize) -> Result<Option<Entry>> {
        let (event, line) = self.next()?;
        let invalid = |message: &str| Error::invalid(message).at(line);
        let node = match event {
            _ if depth > MAX_DEPTH => return Err(invalid("the YAML is nested too deeply")),
            Event::Scalar(text, _, anchor, _) => {
                let text = (self.expand)(&text).map_err(|reason| invalid(&reason))?;
                let text = self.substitute(text).map_err(|error| error.at(line))?;
                self.anchors.insert(anchor, text.clone());
                Node::Scalar(text)
            }
            Event::Alias(anchor) => match self.anchors.get(&anchor) {
                Some(text) => Node::Scalar(text.clone()),
                None => {
                    return Err(invalid(
                        "an alias of a list or mapping is not supported: repeat its entries",
                    ));
                }
            },
            Event::SequenceStart(..) => {
                Node::List(std::iter::from_fn(|| self.entry(depth + 1).transpose()).collect::<Result<_>>()?)
            }
            Event::MappingStart(..) => Node::Map(self.mapping(depth + 1)?),
            _ => return Ok(None),
        };
        Ok(Some(Entry { node, line: Some(line) }))
    }

    fn mapping(&mut self, depth: usize) -> Result<BTreeMap<String, Entry>> {
        let mut entries = BTreeMap::new();
        while let Some(Entry { node: key, line }) = self.entry(depth)? {
            let (Node::Scalar(key), Some(value)) = (key, self.entry(depth)?) else {
                return Err(Error::invalid("expected `name: value`").at(line));
            };
            if entries.insert(key.clone(), Entry { node: value.node, line }).is_some() {
                return Err(Error::invalid(format!("`{key}` appears twice: remove one")).at(line));
            }
        }
        Ok(entries)
    }

    /// Replaces a value of the form `${NAME}` with that environment variable. Secret references remain.
    fn substitute(&self, text: String) -> Result<String> {
        let name = text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}'));
        let Some(name) = name.filter(|_| !has_references(&text)) else {
            return Ok(text);
        };
        (self.environment)(name)
            .ok_or_else(|| Error::invalid(format!("the environment variable {name} is not set")))
    }
}

/// A mapping whose entries are removed as they are read, so that the unsupported ones remain.
#[derive(Default)]
pub(super) struct Section {
    name: &'static str,
    line: Option<usize>,
    entries: BTreeMap<String, Entry>,
    supported_keys: Vec<&'static str>,
}

impl Section {
    pub(super) fn parse(text: &str, environment: Environment<'_>, expand: Expansion<'_>) -> Result<Self> {
        let parser = Parser::new_from_str(text.trim_start_matches('\u{feff}'));
        let mut reader = Reader { parser, anchors: BTreeMap::new(), environment, expand };
        let Some(root) = reader.entry(0)? else {
            return Err(Error::invalid("the file is empty: a pipeline needs a `source` and a `sink`"));
        };
        if let Some(second) = reader.entry(0)? {
            return Err(
                Error::invalid("a file can define only one pipeline: remove this document").at(second.line)
            );
        }
        Self::of("file", root)
    }

    fn of(name: &'static str, entry: Entry) -> Result<Self> {
        let entries = match entry.node {
            Node::Map(entries) => entries,
            Node::Scalar(text) if text.is_empty() => BTreeMap::new(),
            _ => {
                return Err(
                    Error::invalid(format!("the {name} must consist of `name: value` lines")).at(entry.line)
                );
            }
        };
        Ok(Self { name, line: entry.line, entries, supported_keys: Vec::new() })
    }

    pub(super) fn set(&mut self, key: &str, value: impl Into<String>) {
        self.entries.insert(key.to_owned(), Entry { node: Node::Scalar(value.into()), line: None });
    }

    /// Sets an option unless the section has it.
    pub(super) fn set_default(&mut self, key: &str, value: String, line: Option<usize>) {
        self.entries.entry(key.to_owned()).or_insert(Entry { node: Node::Scalar(value), line });
    }

    pub(super) fn set_section(&mut self, key: &str, section: Self) {
        self.entries.insert(key.to_owned(), Entry { node: Node::Map(section.entries), line: None });
    }

    fn take(&mut self, key: &'static str) -> Option<Entry> {
        self.supported_keys.push(key);
        self.entries.remove(key)
    }

    /// Accepts options that have no effect.
    pub(super) fn ignore(&mut self, keys: &[&'static str]) {
        for key in keys {
            self.take(key);
        }
    }

    /// A nested section, which is empty if it is missing.
    pub(super) fn section(&mut self, key: &'static str) -> Result<Self> {
        self.take(key).map_or_else(|| Ok(Self { name: key, ..Self::default() }), |entry| Self::of(key, entry))
    }

    pub(super) fn sections(&mut self, key: &'static str) -> Result<Vec<Self>> {
        let Some(entry) = self.take(key) else { return Ok(Vec::new()) };
        match entry.node {
            Node::List(items) => items.into_iter().map(|item| Self::of(key, item)).collect(),
            Node::Scalar(text) if text.is_empty() => Ok(Vec::new()),
            _ => {
                Err(Error::invalid(format!("`{key}` must be a list: start each rule with `- `"))
                    .at(entry.line))
            }
        }
    }

    /// An option's value, unless it is missing or empty.
    pub(super) fn optional(&mut self, key: &'static str) -> Result<Option<Located>> {
        let value = self.take(key).map(|entry| scalar(key, entry)).transpose()?;
        Ok(value.filter(|value| !value.text.is_empty()))
    }

    pub(super) fn required(&mut self, key: &'static str) -> Result<Located> {
        self.optional(key)?.ok_or_else(|| self.error(format!("the {} needs the option `{key}`", self.name)))
    }

    /// The meaning of an option that has one of several values, in any case.
    pub(super) fn choice<T: Copy>(&mut self, key: &'static str, choices: &[(&str, T)]) -> Result<Option<T>> {
        let Some(Located { text, line }) = self.optional(key)? else { return Ok(None) };
        if let Some((_, meaning)) = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(&text)) {
            return Ok(Some(*meaning));
        }
        let names = Vec::from_iter(choices.iter().map(|(name, _)| *name)).join(", ");
        Err(Error::invalid(format!(
            "`{key}: {text}` is not supported in the {}; supported: {names}",
            self.name
        ))
        .at(line))
    }

    /// Removes the options whose names start with `prefix`, and returns them without it.
    pub(super) fn with_prefix(&mut self, prefix: &str) -> Result<Vec<(String, Located)>> {
        let mut found = Vec::new();
        for (key, entry) in std::mem::take(&mut self.entries) {
            if let Some(name) = key.strip_prefix(prefix) {
                found.push((name.to_owned(), scalar(&key, entry)?));
            } else {
                self.entries.insert(key, entry);
            }
        }
        Ok(found)
    }

    /// Fails if the section has the option `key`.
    pub(super) fn reject(&self, key: &str, remedy: &str) -> Result<()> {
        let Some(entry) = self.entries.get(key) else { return Ok(()) };
        Err(Error::invalid(format!("`{key}` is not supported in the {}: {remedy}", self.name)).at(entry.line))
    }

    pub(super) fn error(&self, message: impl std::fmt::Display) -> Error {
        Error::invalid(message).at(self.line)
    }

    /// Rejects the first option that was not read.
    pub(super) fn finish(self) -> Result<()> {
        let Some((key, _)) = self.entries.iter().min_by_key(|(_, entry)| entry.line) else { return Ok(()) };
        match nearest(key, self.supported_keys.iter().copied(), 2) {
            Some(similar) => self.reject(key, &format!("did you mean `{similar}`?")),
            None => self.reject(key, "remove it; docs/reference/pipeline-files.md lists the options"),
        }
    }
}

fn scalar(key: &str, entry: Entry) -> Result<Located> {
    match entry.node {
        Node::Scalar(text) => Ok(Located { text, line: entry.line }),
        _ => {
            Err(Error::invalid(format!("`{key}` must be a single value, not a list or mapping"))
                .at(entry.line))
        }
    }
}
