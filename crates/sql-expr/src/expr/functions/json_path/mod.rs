//! Parses and evaluates JSON paths, compatibly with Jayway JsonPath, which Flink uses.
//!
//! Invariant: an indefinite path (one that can match several values) always yields an array, possibly empty.
//! A definite path yields one value or no match.

mod filter;

use self::filter::{FilterPredicate, Operand};
use super::json_text::Json;
use crate::expr::budget;
use crate::expr::cast_text::double_text;

/// Maximum nesting depth of filters and paths.
const MAX_DEPTH: usize = 32;
/// Maximum number of values that one path may match.
const MAX_PATH_MATCHES: usize = 1 << 20;

/// The path matches nothing.
#[derive(Debug)]
pub(super) struct PathNotFound;

/// A parsed path such as `lax $.a[0]`; without a mode it is strict.
pub(crate) struct Path {
    pub(crate) lax: bool,
    steps: Steps,
}

/// The steps that follow `$` or `@`.
#[derive(Debug)]
pub(super) struct Steps(Vec<Step>);

#[derive(Debug)]
enum Step {
    /// `.a`, `['a', 'b']`.
    Fields(Vec<String>),
    /// `[0]`, `[0, -1]`.
    Elements(Vec<i64>),
    /// `[1:3]`.
    Slice(Option<i64>, Option<i64>),
    /// `.*`, `[*]`.
    All,
    /// Recursive descent, `..`: the next step applies to this value and all its descendants.
    RecursiveDescent,
    /// `[?(…)]`.
    Filter(FilterPredicate),
    /// `.length()`.
    Function(Function, Vec<Operand>),
}

/// A step that the [index](super::json_index) can evaluate.
pub(super) enum SimpleStep {
    Field(String),
    /// An element. A negative position counts from the end.
    Element(i64),
    All,
    RecursiveDescent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Function {
    Length,
    Keys,
    First,
    Last,
    Index,
    Append,
    Sum,
    Min,
    Max,
    Avg,
    Stddev,
}

impl Path {
    /// Parses a path. Returns `None` if it is malformed.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let (first, rest) = text.split_once(char::is_whitespace).unwrap_or(("", text));
        let (lax, path) = match first.to_ascii_lowercase().as_str() {
            "lax" => (true, rest.trim_start()),
            "strict" => (false, rest.trim_start()),
            _ => (false, text),
        };
        // Prepend `$.` to a path that begins with a field name.
        let from_root = if path.starts_with('$') { path.to_owned() } else { format!("$.{path}") };
        let mut reader = PathParser { rest: &from_root[1..], depth: 0 };
        let steps = reader.steps(false)?;
        reader.rest.is_empty().then_some(Self { lax, steps })
    }

    /// The path's steps, if each is a [`SimpleStep`].
    pub(super) fn simple_steps(&self) -> Option<Vec<SimpleStep>> {
        // Nested descents take exponential time, and only the full evaluator can be cancelled.
        let descent_count = self.steps.0.iter().filter(|step| matches!(step, Step::RecursiveDescent)).count();
        let simple = |step: &Step| match step {
            Step::All => Some(SimpleStep::All),
            Step::RecursiveDescent if descent_count == 1 => Some(SimpleStep::RecursiveDescent),
            Step::Fields(names) if names.len() == 1 => Some(SimpleStep::Field(names[0].clone())),
            Step::Elements(at) if at.len() == 1 => Some(SimpleStep::Element(at[0])),
            _ => None,
        };
        self.steps.0.iter().map(simple).collect()
    }

    /// Evaluates the path on a document.
    pub(crate) fn find(&self, json: &Json) -> Option<Json> {
        self.steps.find(json, json, self.lax).ok()
    }
}

impl Steps {
    /// Evaluates the steps from `json`, which is a value within `root`.
    pub(super) fn find(&self, json: &Json, root: &Json, lax: bool) -> Result<Json, PathNotFound> {
        let mut evaluator = PathEvaluator { root, lax, found: Vec::new(), bytes: 0 };
        // A function after `..` applies to the list of all matches, not to each match.
        if let [Step::RecursiveDescent, between @ .., Step::Function(function, _)] = self.0.as_slice() {
            evaluator.descend(between, json)?;
            return function
                .apply(&Json::Array(std::mem::take(&mut evaluator.found)), &[])
                .ok_or(PathNotFound);
        }
        evaluator.apply_steps(&self.0, json, true)?;
        if self.is_definite() {
            evaluator.found.pop().ok_or(PathNotFound)
        } else {
            Ok(Json::Array(evaluator.found))
        }
    }

    /// Whether the steps match at most one value.
    fn is_definite(&self) -> bool {
        self.0.iter().enumerate().all(|(i, step)| match step {
            Step::Fields(names) => names.len() == 1 || i + 1 == self.0.len(),
            Step::Elements(positions) => positions.len() == 1,
            Step::Function(..) => true,
            Step::Slice(..) | Step::All | Step::RecursiveDescent | Step::Filter(_) => false,
        })
    }
}

struct PathEvaluator<'a> {
    root: &'a Json,
    lax: bool,
    found: Vec<Json>,
    /// The size of `found` in bytes. It is tracked because a path can select the same value many times.
    bytes: usize,
}

impl PathEvaluator<'_> {
    /// Charges the memory budget for a copy of `value`.
    fn charge(&mut self, value: &Json) -> Result<(), PathNotFound> {
        self.bytes += value.bytes();
        budget::allow(self.bytes).ok_or(PathNotFound)
    }

    /// Applies the steps to `value`. `definite` means that no earlier step could match several values, so a
    /// missing value is an error in strict mode.
    fn apply_steps(&mut self, steps: &[Step], value: &Json, definite: bool) -> Result<(), PathNotFound> {
        let Some((step, rest)) = steps.split_first() else {
            if self.found.len() >= MAX_PATH_MATCHES {
                return Err(PathNotFound);
            }
            self.charge(value)?;
            self.found.push(value.clone());
            return Ok(());
        };
        if !definite {
            // Check for cancellation, because nested recursive descents take exponential time.
            budget::poll(budget::BYTES_PER_STEP).ok_or(PathNotFound)?;
        }

        let missing = if definite && !self.lax { Err(PathNotFound) } else { Ok(()) };
        match (step, value) {
            (Step::Fields(names), Json::Object(fields)) => {
                // For duplicate names, the last field wins.
                let field = |name: &String| fields.iter().rfind(|(field_name, _)| field_name == name);
                match names.as_slice() {
                    [name] => match field(name) {
                        Some((_, value)) => self.apply_steps(rest, value, definite),
                        None if rest.is_empty() => Ok(()),
                        None => missing,
                    },
                    names if rest.is_empty() => {
                        names.iter().filter_map(field).try_for_each(|(_, value)| self.charge(value))?;
                        self.found.push(Json::Object(names.iter().filter_map(field).cloned().collect()));
                        Ok(())
                    }
                    names => {
                        names.iter().filter_map(field).try_for_each(|(_, v)| self.apply_steps(rest, v, false))
                    }
                }
            }
            (Step::Elements(positions), Json::Array(items)) => {
                let definite = definite && positions.len() == 1;
                let item = |at: &i64| {
                    let at = if *at < 0 { items.len() as i64 + at } else { *at };
                    usize::try_from(at).ok().and_then(|at| items.get(at))
                };
                positions.iter().filter_map(item).try_for_each(|item| self.apply_steps(rest, item, definite))
            }
            (Step::Slice(from, to), Json::Array(items)) => {
                let length = items.len() as i64;
                let bound = |at: i64| (if at < 0 { length + at } else { at }).clamp(0, length) as usize;
                let from = from.map_or(0, bound);
                let to = to.map_or(items.len(), bound);
                let part = items.get(from..to).unwrap_or_default();
                part.iter().try_for_each(|item| self.apply_steps(rest, item, false))
            }
            (Step::All, Json::Array(items)) => {
                items.iter().try_for_each(|item| self.apply_steps(rest, item, false))
            }
            (Step::All, Json::Object(fields)) => {
                fields.iter().try_for_each(|(_, value)| self.apply_steps(rest, value, false))
            }
            (Step::All, _) => Ok(()),
            (Step::RecursiveDescent, value) => self.descend(rest, value),
            (Step::Filter(test), Json::Array(items)) => {
                let root = self.root;
                let lax = self.lax;
                let accepted = items.iter().filter(|item| test.accepts(item, root, lax));
                accepted.into_iter().try_for_each(|item| self.apply_steps(rest, item, false))
            }
            (Step::Filter(test), Json::Object(_)) => {
                if test.accepts(value, self.root, self.lax) {
                    self.apply_steps(rest, value, false)?;
                }
                Ok(())
            }
            (Step::Function(function, arguments), value) => {
                let arguments = arguments.iter().filter_map(|a| a.value(value, self.root, self.lax));
                let result = function.apply(value, &arguments.collect::<Vec<_>>()).ok_or(PathNotFound)?;
                self.apply_steps(rest, &result, definite)
            }
            _ => missing,
        }
    }

    /// Applies the steps to `value` and to its descendants, in pre-order.
    fn descend(&mut self, steps: &[Step], value: &Json) -> Result<(), PathNotFound> {
        // Do not filter an array here, because the descent visits its objects anyway.
        if !matches!((steps.first(), value), (Some(Step::Filter(_)), Json::Array(_))) {
            self.apply_steps(steps, value, false)?;
        }
        let nested = |value: &&Json| matches!(value, Json::Array(_) | Json::Object(_));
        match value {
            Json::Array(items) => items.iter().filter(nested).try_for_each(|item| self.descend(steps, item)),
            Json::Object(fields) => {
                fields.iter().map(|(_, value)| value).filter(nested).try_for_each(|v| self.descend(steps, v))
            }
            _ => Ok(()),
        }
    }
}

impl Function {
    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "length" | "size" => Self::Length,
            "keys" => Self::Keys,
            "first" => Self::First,
            "last" => Self::Last,
            "index" => Self::Index,
            "append" => Self::Append,
            "sum" => Self::Sum,
            "min" => Self::Min,
            "max" => Self::Max,
            "avg" => Self::Avg,
            "stddev" => Self::Stddev,
            _ => return None,
        })
    }

    fn apply(self, value: &Json, arguments: &[Json]) -> Option<Json> {
        let integer = |number: usize| Json::Number(number.to_string());
        match (self, value) {
            (Self::Length, Json::Array(items)) => Some(integer(items.len())),
            (Self::Length, Json::Object(fields)) => Some(integer(fields.len())),
            (Self::Keys, Json::Object(fields)) => {
                Some(Json::Array(fields.iter().map(|(name, _)| Json::Text(name.clone())).collect()))
            }
            (Self::Length | Self::Keys, _) => Some(Json::Null),
            (Self::First, Json::Array(items)) => items.first().cloned(),
            (Self::Last, Json::Array(items)) => items.last().cloned(),
            (Self::Index, Json::Array(items)) => {
                let at = arguments.first().and_then(Json::as_f64)? as i64;
                let at = if at < 0 { items.len() as i64 + at } else { at };
                items.get(usize::try_from(at).ok()?).cloned()
            }
            (Self::Append, Json::Array(items)) => {
                Some(Json::Array(items.iter().chain(arguments).cloned().collect()))
            }
            (Self::First | Self::Last | Self::Index | Self::Append, _) => None,
            (statistic, value) => {
                let items = if let Json::Array(items) = value { items.as_slice() } else { &[] };
                let argument_items = arguments.iter().flat_map(|argument| match argument {
                    Json::Array(items) => items.as_slice(),
                    single => std::slice::from_ref(single),
                });
                let numbers: Vec<f64> = items.iter().chain(argument_items).filter_map(Json::as_f64).collect();
                let count = numbers.len() as f64;
                let sum = numbers.iter().sum::<f64>();
                let result = match statistic {
                    _ if numbers.is_empty() => return None,
                    Self::Min => numbers.iter().copied().fold(f64::INFINITY, f64::min),
                    Self::Max => numbers.iter().copied().fold(f64::NEG_INFINITY, f64::max),
                    Self::Avg => sum / count,
                    Self::Stddev => {
                        let squares = numbers.iter().map(|number| number * number).sum::<f64>();
                        (squares / count - sum * sum / count / count).sqrt()
                    }
                    _ => sum,
                };
                Some(Json::Number(double_text(result)))
            }
        }
    }
}

/// Parses paths and their filters.
pub(super) struct PathParser<'a> {
    pub(super) rest: &'a str,
    pub(super) depth: usize,
}

impl PathParser<'_> {
    pub(super) fn skip_whitespace(&mut self) {
        self.rest = self.rest.trim_start();
    }

    /// Consumes `text` if it is next, after optional whitespace.
    pub(super) fn consume(&mut self, text: &str) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(text) else { return false };
        self.rest = rest;
        true
    }

    /// Runs `read` one nesting level deeper. Fails beyond [`MAX_DEPTH`].
    pub(super) fn parse_nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        if self.depth == MAX_DEPTH {
            return None;
        }
        self.depth += 1;
        let result = read(self);
        self.depth -= 1;
        result
    }

    /// Parses steps up to the end of the path. In a filter, an operator also ends the path.
    pub(super) fn steps(&mut self, in_filter: bool) -> Option<Steps> {
        let mut steps = Vec::new();
        loop {
            if let Some(rest) = self.rest.strip_prefix("..") {
                steps.push(Step::RecursiveDescent);
                self.rest = rest;
                if !rest.starts_with('[') {
                    steps.push(self.parse_dot_step(in_filter)?);
                }
            } else if let Some(rest) = self.rest.strip_prefix('.') {
                self.rest = rest;
                if !rest.starts_with('[') {
                    steps.push(self.parse_dot_step(in_filter)?);
                }
            } else if let Some(rest) = self.rest.strip_prefix('[') {
                self.rest = rest;
                steps.push(self.parse_nested(Self::parse_bracket_step)?);
            } else {
                return Some(Steps(steps));
            }
        }
    }

    /// Parses the step after a dot: a field, `*` or a function. An unquoted name cannot contain whitespace.
    fn parse_dot_step(&mut self, in_filter: bool) -> Option<Step> {
        let ends_name = |c: char| {
            matches!(c, '.' | '[' | '(') || c.is_whitespace() || (in_filter && ")=!<>&|~,".contains(c))
        };
        let (name, rest) = self.rest.split_at(self.rest.find(ends_name).unwrap_or(self.rest.len()));
        self.rest = rest;
        if let Some(rest) = rest.strip_prefix('(') {
            self.rest = rest;
            let function = Function::from_name(name)?;
            let mut arguments = Vec::new();
            while !self.consume(")") {
                if !arguments.is_empty() && !self.consume(",") {
                    return None;
                }
                arguments.push(self.parse_nested(Self::operand)?);
            }
            return Some(Step::Function(function, arguments));
        }
        match name {
            "" => None,
            "*" => Some(Step::All),
            name => Some(Step::Fields(vec![name.to_owned()])),
        }
    }

    /// Parses a bracket step, whose `[` is already consumed.
    fn parse_bracket_step(&mut self) -> Option<Step> {
        if self.consume("?") {
            if !self.consume("(") {
                return None;
            }
            let test = self.disjunction()?;
            return (self.consume(")") && self.consume("]")).then_some(Step::Filter(test));
        }
        if self.consume("*") {
            return self.consume("]").then_some(Step::All);
        }
        self.skip_whitespace();
        if self.rest.starts_with(['\'', '"']) {
            let mut names = Vec::new();
            loop {
                names.push(self.parse_quoted_string()?);
                if self.consume("]") {
                    return Some(Step::Fields(names));
                }
                if !self.consume(",") {
                    return None;
                }
                self.skip_whitespace();
            }
        }

        let (inside, rest) = self.rest.split_once(']')?;
        self.rest = rest;
        let number = |text: &str| text.trim().parse::<i64>().ok();
        if inside.contains(':') {
            let bound = |text: Option<&str>| match text.map(str::trim) {
                None | Some("") => Some(None),
                Some(text) => number(text).map(Some),
            };
            let mut parts = inside.split(':');
            return Some(Step::Slice(bound(parts.next())?, bound(parts.next())?));
        }
        inside.split(',').map(number).collect::<Option<Vec<_>>>().map(Step::Elements)
    }

    /// Parses a string in single or double quotes.
    pub(super) fn parse_quoted_string(&mut self) -> Option<String> {
        let quote = self.rest.chars().next().filter(|c| matches!(c, '\'' | '"'))?;
        let mut text = String::new();
        let mut escaped = false;
        for (at, c) in self.rest.char_indices().skip(1) {
            match c {
                c if escaped => {
                    text.push(c);
                    escaped = false;
                }
                '\\' => escaped = true,
                c if c == quote => {
                    self.rest = &self.rest[at + 1..];
                    return Some(text);
                }
                c => text.push(c),
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &str = r#"{"a":{"x":1,"y":{"x":[5,6]}},"l":[{"x":1,"y":"one"},{"x":2,"y":"two"},{"x":3},{"y":2}],"n":[1,2.5,4]}"#;

    /// The expected results are those of Flink 2.3. `-` means no match.
    #[test]
    fn path_results_match_flink() {
        for (path, expected) in [
            ("$..x", "[1,[5,6],1,2,3]"),
            ("$..[0]", r#"[5,{"x":1,"y":"one"},1]"#),
            ("$..y.x", "[[5,6]]"),
            ("$.l..x", "[1,2,3]"),
            ("$.*.x", "[1]"),
            ("$.a['x','y']", r#"{"x":1,"y":{"x":[5,6]}}"#),
            ("$.l[?(@.x == 1 || @.y == 2)].y", r#"["one",2]"#),
            ("$.l[?(@.x != 1)].x", "[2,3]"),
            ("$.l[?(@.x == \"1\")].x", "[1]"),
            ("$.l[?(@.x == null)]", "[]"),
            ("$.l[?(@.y > 'one')].y", r#"["two"]"#),
            ("$.l[?(@.y =~ /T.*/i)].y", r#"["two"]"#),
            ("$.l[?(@.y size 3)].y", r#"["one","two"]"#),
            ("$.l[?($.a.x == 1)].x", "[1,2,3]"),
            ("$.l[?(@.x && !(@.y))].x", "[3]"),
            ("$.n[?(@ > 1 && @ < 4)]", "[2.5]"),
            ("$.l[-2:]", r#"[{"x":3},{"y":2}]"#),
            ("$.l[:1]", r#"[{"x":1,"y":"one"}]"#),
            ("$.n[0:4:2]", "[1,2.5,4]"),
            ("$.l[0,1].x", "[1,2]"),
            ("$.l.x", "-"),
            ("$.n[5]", "-"),
            ("lax $.q[*]", "[]"),
            ("$.q[*]", "-"),
            ("$.a.keys()", r#"["x","y"]"#),
            ("$.n.sum()", "7.5"),
            ("$.n.sum(5)", "12.5"),
            ("$.sum($..x)", "7.0"),
            ("$..x.max()", "3.0"),
            ("$.n.stddev()", "1.224744871391589"),
            ("$.n.index(1)", "2.5"),
            ("$.n[-3]", "1"),
            ("a.x", "1"),
        ] {
            let found = Path::parse(path).expect(path).find(&Json::parse(DOCUMENT).expect("JSON"));
            let mut text = String::new();
            match found {
                Some(json) => json.write(&mut text),
                None => text.push('-'),
            }
            assert_eq!(text, expected, "{path}");
        }
    }

    #[test]
    fn malformed_paths_are_rejected() {
        let deep = format!("$.a{}", "[?(@.a".repeat(100));
        for path in ["$.a b", "$.a[", "$.", "$.a[x]", "$.a[?(@.x ==)]", "$.what()", "$['a", "", deep.as_str()]
        {
            assert!(Path::parse(path).is_none(), "{path}");
        }
    }
}
