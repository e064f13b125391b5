//! The error type of parsing and planning, which carries a source location and can render it.
//!
//! Invariant: lines and columns are 1-based, and columns count characters. A location always refers to the
//! user's original text, never to rewritten text.

use std::fmt::Write as _;
use std::ops::Range;

use sqlparser::parser::ParserError;
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::secret::{HIDDEN, hidden, secrets};
use streamkeeper_diagnostics::sql_state::SqlState;

/// Maximum nesting depth (parentheses, subqueries, prefix operators) in `sqlparser`. Each level costs several
/// stack frames; this many fit in a 2 MiB stack in a debug build.
pub(crate) const MAX_NESTING: usize = 60;

/// The stage that rejected the statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorKind {
    /// The text is not valid SQL syntax.
    Parse,
    /// The statement is well-formed but invalid, for example because of an unknown column or a wrong type.
    Validation,
    /// Flink supports the construct, but Streamkeeper does not yet.
    Unsupported,
    /// A database, table or view exists already or does not exist.
    Catalog,
    /// A configuration key or option is unknown or its value is wrong.
    Configuration,
}

/// A location in the text of a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// Line, from 1.
    pub line: u64,
    /// Column in characters, from 1.
    pub column: u64,
    /// The range of the construct in lines and columns. The end is exclusive.
    pub span: Span,
}

impl Location {
    /// The location of an AST node's span. Returns `None` for the empty span of a generated node.
    pub fn of(span: Span) -> Option<Self> {
        let start = span.start;
        (start.line > 0).then_some(Self { line: start.line, column: start.column, span })
    }
}

/// A name that a statement uses, but that nothing defines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UndefinedName {
    /// The path of a table, the name of a column, or the signature of a function.
    pub name: String,
    /// The suggestion with which the error's message ends. May be empty.
    pub suggestion: String,
}

/// An error from parsing, validating or planning a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlError {
    /// The stage that rejected the statement.
    pub kind: ErrorKind,
    /// A sentence that states the problem and the remedy.
    pub message: String,
    /// The SQLSTATE, if the error has one that is more specific than its kind.
    pub state: Option<SqlState>,
    /// The table, column or function that does not exist, if that is the error.
    pub undefined: Option<Box<UndefinedName>>,
    /// The source location, if known. It is boxed to keep `Result`s small.
    pub location: Option<Box<Location>>,
}

impl SqlError {
    /// An error without a source location.
    pub fn new(kind: ErrorKind, message: impl Into<CodedError>) -> Self {
        let CodedError { message, state } = message.into();
        Self { kind, message, state, undefined: None, location: None }
    }

    /// A syntax error.
    pub fn parse(message: impl Into<CodedError>, span: Span) -> Self {
        Self::new(ErrorKind::Parse, message).at(span)
    }

    /// An error for a statement that is well-formed but invalid.
    pub fn validation(message: impl Into<CodedError>, span: Span) -> Self {
        Self::new(ErrorKind::Validation, message).at(span)
    }

    /// An error for a Flink feature that is not supported. `construct` names it as Flink's documentation
    /// does.
    pub fn unsupported(construct: impl std::fmt::Display, span: Span) -> Self {
        Self::new(ErrorKind::Unsupported, format!("{construct} is not supported yet")).at(span)
    }

    /// An error for a catalog object that is missing or already exists.
    pub fn catalog(message: impl Into<CodedError>) -> Self {
        Self::new(ErrorKind::Catalog, message)
    }

    /// Records the name that does not exist, and appends `suggestion` to the message.
    #[must_use]
    pub fn of_undefined(mut self, name: impl ToString, suggestion: String) -> Self {
        self.message.push_str(&suggestion);
        self.undefined = Some(Box::new(UndefinedName { name: name.to_string(), suggestion }));
        self
    }

    /// Appends a suggestion to the message, in place of the one for an undefined name.
    pub fn replace_suggestion(&mut self, suggestion: &str) {
        if let Some(undefined) = &mut self.undefined
            && let Some(rest) = self.message.strip_suffix(&undefined.suggestion)
        {
            self.message.truncate(rest.len());
            suggestion.clone_into(&mut undefined.suggestion);
        }
        self.message.push_str(suggestion);
    }

    /// Sets the source location, unless the error already has one.
    #[must_use]
    pub fn at(mut self, span: Span) -> Self {
        if self.location.is_none() {
            self.location = Location::of(span).map(Box::new);
        }
        self
    }

    /// Removes a location that refers to a generated or stored text.
    #[must_use]
    pub fn without_location(self) -> Self {
        Self { location: None, ..self }
    }

    /// The message and the code, with the secrets in the SQL `text` redacted.
    pub fn told(&self, text: &str) -> CodedError {
        let message = redact_message(&self.message, secrets(text).into_iter().map(|secret| &text[secret]));
        CodedError { message, state: self.state }
    }

    /// Renders `file:line:column: message`, the source line, and carets under the construct. Secrets are
    /// redacted.
    pub fn render(&self, text: &str, file: Option<&str>) -> String {
        let secrets = secrets(text);
        let message = redact_message(&self.message, secrets.iter().map(|secret| &text[secret.clone()]));
        let mut out = String::new();
        if let Some(file) = file {
            let _ = write!(out, "{file}:");
        }

        let Some(location) = &self.location else {
            if !out.is_empty() {
                out.push(' ');
            }
            out.push_str(&message);
            return out;
        };

        let _ = write!(out, "{}:{}: {message}", location.line, location.column);

        let mut begin = 0;
        let mut lines = text.split('\n').map(|line| {
            begin += line.len() + 1;
            (begin - line.len() - 1, line)
        });
        let Some((begin, line)) = lines.nth(location.line.saturating_sub(1) as usize) else { return out };

        let line = line.trim_end_matches('\r');
        let start = (location.column.saturating_sub(1) as usize).min(line.chars().count());
        let span = location.span;
        let end = if span.end.line > span.start.line {
            line.trim_end().chars().count()
        } else {
            span.end.column.saturating_sub(1) as usize
        };

        let (line, columns) = redact_line(line, begin, &secrets);
        let column = |original: usize| columns.get(original).or(columns.last()).copied().unwrap_or_default();
        let start = column(start);
        let end = column(end);

        // Generated SQL can have very long lines, so show only the part around the error.
        let skipped_chars = if line.chars().count() > MAX_SHOWN_CHARS {
            start.saturating_sub(MAX_SHOWN_CHARS / 3)
        } else {
            0
        };
        let line: String = line.chars().skip(skipped_chars).take(MAX_SHOWN_CHARS).collect();
        let start = start - skipped_chars;
        let end = end.saturating_sub(skipped_chars).min(MAX_SHOWN_CHARS);

        let number = location.line.to_string();
        let gutter = " ".repeat(number.len());
        let before: String = line.chars().take(start).collect();
        let marked: String = line.chars().skip(start).take(end.saturating_sub(start)).collect();
        let pad = " ".repeat(display_width(&before));
        let carets = "^".repeat(display_width(&marked).max(1));
        let shown = line.replace('\t', TAB);
        let _ = write!(out, "\n {gutter} |\n {number} | {shown}\n {gutter} | {pad}{carets}");
        out
    }
}

impl std::fmt::Display for SqlError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        CodedError::from(self.clone()).fmt(f)
    }
}

impl std::error::Error for SqlError {}

impl From<SqlError> for CodedError {
    fn from(error: SqlError) -> Self {
        Self { message: error.message, state: error.state }
    }
}

/// Redacts the secrets in a line that starts at the byte offset `begin`. Returns the redacted line, and the
/// new column of each original character.
fn redact_line(line: &str, begin: usize, secrets: &[Range<usize>]) -> (String, Vec<usize>) {
    let mut out = String::new();
    let mut output_column = 0;
    let mut columns = Vec::new();
    let mut secrets = secrets.iter().skip_while(|secret| secret.end <= begin).peekable();
    let mut is_in_secret = false;
    for (at, character) in line.char_indices() {
        if secrets.next_if(|secret| secret.end <= begin + at).is_some() {
            is_in_secret = false;
        }
        if secrets.peek().is_none_or(|secret| begin + at < secret.start) {
            columns.push(output_column);
            out.push(character);
            output_column += 1;
        } else if is_in_secret {
            columns.push(output_column - HIDDEN.len());
        } else {
            is_in_secret = true;
            columns.push(output_column);
            out.push_str(HIDDEN);
            output_column += HIDDEN.len();
        }
    }
    columns.push(output_column);
    (out, columns)
}

/// Redacts the secrets in a message. A secret is replaced where it occurs as a whole word or, if it is short,
/// within quotes.
fn redact_message<'a>(message: &str, secrets: impl Iterator<Item = &'a str>) -> String {
    let mut message = hidden(message).into_owned();
    for secret in secrets {
        let is_whole_word = |at: usize, message: &str| {
            let before = message[..at].chars().next_back();
            let after = message[at + secret.len()..].chars().next();
            let is_boundary = |c: Option<char>| match secret.len() {
                ..4 => c.is_some_and(|c| "'\"`".contains(c)),
                _ => c.is_none_or(|c| !c.is_alphanumeric() && c != '_'),
            };
            is_boundary(before) && is_boundary(after)
        };
        let mut from = 0;
        while let Some(at) = message[from..].find(secret).map(|at| from + at) {
            if is_whole_word(at, &message) {
                message.replace_range(at..at + secret.len(), HIDDEN);
                from = at + HIDDEN.len();
            } else {
                from = at + secret.len();
            }
        }
    }
    message
}

/// Maximum number of characters of a source line that are shown.
const MAX_SHOWN_CHARS: usize = 300;

/// Replacement for a tab in a rendered source line.
const TAB: &str = "    ";

/// The display width of the text, in terminal columns.
fn display_width(text: &str) -> usize {
    text.chars().map(char_width).sum()
}

fn char_width(c: char) -> usize {
    match c as u32 {
        0x09 => TAB.len(),
        // Combining marks, zero-width characters and variation selectors.
        0x300..=0x36F | 0x200B..=0x200F | 0xFE00..=0xFE0F => 0,
        // East Asian wide and fullwidth characters, and emoji.
        0x1100..=0x115F
        | 0x2E80..=0x303E
        | 0x3041..=0xA4CF
        | 0xAC00..=0xD7A3
        | 0xF900..=0xFAFF
        | 0xFE30..=0xFE6F
        | 0xFF00..=0xFF60
        | 0xFFE0..=0xFFE6
        | 0x1F300..=0x1F64F
        | 0x1F680..=0x1F6FF
        | 0x1F900..=0x1F9FF
        | 0x20000..=0x3FFFD => 2,
        _ => 1,
    }
}

impl From<ParserError> for SqlError {
    /// Extracts the start position from the parser's message. The end position is derived later from the
    /// tokens.
    fn from(error: ParserError) -> Self {
        let message = match error {
            ParserError::RecursionLimitExceeded => {
                return Self::new(
                    ErrorKind::Parse,
                    SqlState::StatementTooComplex.error(format!(
                        "the statement is nested too deeply: more than {MAX_NESTING} levels of \
                         parentheses, subqueries or function calls; split it with views or WITH"
                    )),
                );
            }
            ParserError::TokenizerError(message) | ParserError::ParserError(message) => message,
        };
        let (message, position) = split_position(&message);
        let error = Self::new(ErrorKind::Parse, reword(message));
        match position {
            Some((line, column)) => {
                let start = sqlparser::tokenizer::Location::new(line, column);
                error.at(Span::new(start, start))
            }
            None => error,
        }
    }
}

fn split_position(message: &str) -> (&str, Option<(u64, u64)>) {
    let marker = " at Line: ";
    let Some(at) = message.rfind(marker) else { return (message, None) };
    let mut numbers = message[at + marker.len()..].split(", Column: ").map(|n| n.trim().parse::<u64>().ok());
    match (numbers.next().flatten(), numbers.next().flatten()) {
        (Some(line), Some(column)) => (&message[..at], Some((line, column))),
        _ => (message, None),
    }
}

/// Rewords `sqlparser`'s `Expected: x, found: y` message as a sentence.
fn reword(message: &str) -> String {
    let text = message.trim().trim_start_matches("sql parser error: ");
    let text = match text.strip_prefix("Expected") {
        Some(rest) => {
            format!("expected{}", rest.trim_start_matches(':').replacen(", found: ", ", found ", 1))
        }
        None => text.to_string(),
    };
    text.replace("found EOF", "found the end of the statement")
}
