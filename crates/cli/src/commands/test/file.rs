//! Parses a test file, and rewrites its expectations.

use std::ops::Range;
use std::path::{Path, PathBuf};

use serde_json::Value;
use sqlparser::ast::{Expr, ObjectName};
use streamkeeper_coordination::config::Scope;
use streamkeeper_sql_parser::parser::parse_expression;

use super::grid::{Cell, parse_row};
use crate::Failure;
use crate::project::Variables;
use crate::script::read_script;

const KEYWORDS: &str = "test, insert, update, delete, watermark, clock, config or expect";

/// A file of tests.
pub(super) struct TestFile {
    path: PathBuf,
    /// The path as messages show it.
    pub(super) name: String,
    text: String,
    /// The steps before the first `test` line, with which each test starts.
    setup: Vec<Step>,
    pub(super) tests: Vec<Test>,
}

/// A named sequence of steps.
pub(super) struct Test {
    pub(super) name: String,
    pub(super) line: usize,
    steps: Vec<Step>,
}

/// A line that starts with a keyword, and the rows below it. Lines are numbered from 1.
pub(super) struct Step {
    pub(super) line: usize,
    pub(super) action: Action,
    /// The header of the rows. Empty if the step has none.
    pub(super) columns: Vec<String>,
    pub(super) rows: Vec<Vec<Cell>>,
}

/// What a step does.
pub(super) enum Action {
    Change(Change, ObjectName),
    Watermark(ObjectName, String),
    Clock(String),
    Config(Scope, Value),
    Expect(ObjectName),
}

/// How the rows of a step change a fixture.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Insert,
    Update,
    Delete,
}

/// New text for the header and rows of an expectation.
pub(super) struct Replacement {
    /// The indexes of the old lines.
    pub(super) lines: Range<usize>,
    pub(super) rows: Vec<String>,
}

impl Step {
    /// The line number of a row.
    pub(super) fn line_of_row(&self, row: usize) -> usize {
        self.line + 2 + row
    }

    /// The indexes of the lines that hold the header and the rows.
    pub(super) fn row_lines(&self) -> Range<usize> {
        self.line..self.line + usize::from(!self.columns.is_empty()) + self.rows.len()
    }

    pub(super) fn is_expectation(&self) -> bool {
        matches!(self.action, Action::Expect(_))
    }

    fn add_row(&mut self, cells: Vec<Cell>) -> Result<(), String> {
        if !self.columns.is_empty() {
            if cells.len() != self.columns.len() {
                return Err(format!(
                    "the row has {} cells, but the header has {}",
                    cells.len(),
                    self.columns.len()
                ));
            }
            self.rows.push(cells);
            return Ok(());
        }

        for name in cells {
            let name = name.filter(|name| !name.is_empty()).ok_or("the first row must name the columns")?;
            if self.columns.contains(&name) {
                return Err(format!("the header names the column `{name}` twice"));
            }
            self.columns.push(name);
        }
        if self.columns.is_empty() { Err("the first row must name the columns".to_owned()) } else { Ok(()) }
    }
}

impl TestFile {
    /// Reads and parses a file.
    pub(super) fn read(path: &Path, variables: &Variables) -> Result<Self, Failure> {
        let (text, _) = read_script(Some(path), None)?;
        let name = path.display().to_string();
        let mut file =
            Self { path: path.to_owned(), name, text: text.clone(), setup: Vec::new(), tests: Vec::new() };
        for (index, line) in text.lines().enumerate() {
            file.add_line(index + 1, line.trim(), variables)
                .map_err(|reason| file.invalid(index + 1, reason))?;
        }

        if file.tests.is_empty() {
            return Err(file.invalid(1, "the file has no test: start one with `test NAME`"));
        }
        if let Some(test) = file.tests.iter().find(|test| !test.steps.iter().any(Step::is_expectation)) {
            return Err(file.invalid(test.line, "the test checks nothing: add `expect NAME`"));
        }
        Ok(file)
    }

    /// The steps of a test, including the file's setup.
    pub(super) fn steps<'a>(&'a self, test: &'a Test) -> Vec<&'a Step> {
        self.setup.iter().chain(&test.steps).collect()
    }

    /// The error for an invalid line.
    pub(super) fn invalid(&self, line: usize, reason: impl std::fmt::Display) -> Failure {
        Failure::usage(format!("{}:{line}: {reason}", self.name))
    }

    fn current_steps(&mut self) -> &mut Vec<Step> {
        self.tests.last_mut().map_or(&mut self.setup, |test| &mut test.steps)
    }

    fn add_line(&mut self, line: usize, text: &str, variables: &Variables) -> Result<(), String> {
        if text.is_empty() || text.starts_with('#') {
            return Ok(());
        }
        if text.starts_with('|') {
            let step = self.current_steps().last_mut().filter(|step| {
                matches!(step.action, Action::Change(..) | Action::Expect(_))
                    && step.row_lines().end + 1 == line
            });
            let step = step.ok_or("rows must directly follow insert, update, delete or expect")?;
            return step.add_row(parse_row(text)?);
        }

        let text = variables.expand_text(text)?;
        let (keyword, arguments) = split_word(&text);
        if keyword == "test" {
            return self.start_test(line, arguments);
        }

        let step =
            Step { line, action: parse_action(keyword, arguments)?, columns: Vec::new(), rows: Vec::new() };
        if step.is_expectation() && self.tests.is_empty() {
            return Err("`expect` must be in a test: start one with `test NAME`".to_owned());
        }
        self.current_steps().push(step);
        Ok(())
    }

    fn start_test(&mut self, line: usize, name: &str) -> Result<(), String> {
        if name.is_empty() {
            return Err("`test` needs a name".to_owned());
        }
        if let Some(other) = self.tests.iter().find(|test| test.name == name) {
            return Err(format!("the test in line {} has the same name", other.line));
        }
        self.tests.push(Test { name: name.to_owned(), line, steps: Vec::new() });
        Ok(())
    }

    /// Writes the file with new expectations, which must be in the order of their lines.
    pub(super) fn update(&self, replacements: &[Replacement]) -> Result<(), Failure> {
        let mut lines = Vec::from_iter(self.text.lines().map(str::to_owned));
        for Replacement { lines: old, rows } in replacements.iter().rev() {
            // Keep the indentation of the header, or else that of the `expect` line.
            let model = &lines[if old.is_empty() { old.start - 1 } else { old.start }];
            let indentation = model[..model.len() - model.trim_start().len()].to_owned();
            lines.splice(old.clone(), rows.iter().map(|row| format!("{indentation}{row}")));
        }

        let line_end = if self.text.contains("\r\n") { "\r\n" } else { "\n" };
        std::fs::write(&self.path, lines.join(line_end) + line_end)
            .map_err(|error| Failure::usage(format!("cannot write {}: {error}", self.name)))
    }
}

fn parse_action(keyword: &str, arguments: &str) -> Result<Action, String> {
    let name_and_value = |usage: &str| match split_word(arguments) {
        (_, "") => Err(format!("expected `{keyword} {usage}`")),
        parts => Ok(parts),
    };
    Ok(match keyword {
        "insert" => Action::Change(Change::Insert, parse_name(keyword, arguments)?),
        "update" => Action::Change(Change::Update, parse_name(keyword, arguments)?),
        "delete" => Action::Change(Change::Delete, parse_name(keyword, arguments)?),
        "expect" => Action::Expect(parse_name(keyword, arguments)?),
        "clock" => Action::Clock(arguments.to_owned()),
        "watermark" => {
            let (table, time) = name_and_value("TABLE TIMESTAMP")?;
            Action::Watermark(parse_name(keyword, table)?, time.to_owned())
        }
        "config" => {
            let (name, content) = name_and_value("DOCUMENT JSON")?;
            let content = serde_json::from_str(content)
                .map_err(|error| format!("the document is not valid JSON: {error}"))?;
            Action::Config(Scope::parse(name).map_err(|error| error.to_string())?, content)
        }
        _ => return Err(format!("unknown step `{keyword}`: expected {KEYWORDS}")),
    })
}

/// Splits text at its first white space outside backquotes.
fn split_word(text: &str) -> (&str, &str) {
    let mut is_quoted = false;
    let parts = text.split_once(|c: char| {
        is_quoted ^= c == '`';
        c.is_whitespace() && !is_quoted
    });
    parts.map_or((text, ""), |(word, rest)| (word, rest.trim_start()))
}

fn parse_name(keyword: &str, text: &str) -> Result<ObjectName, String> {
    match parse_expression(text) {
        Ok(Expr::Identifier(name)) => Ok(ObjectName::from(vec![name])),
        Ok(Expr::CompoundIdentifier(parts)) => Ok(ObjectName::from(parts)),
        _ => Err(format!(
            "expected `{keyword} NAME`, with one SQL name such as `orders` or `shop.public.orders`"
        )),
    }
}
