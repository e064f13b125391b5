//! Parses the options in a table's `WITH` clause. The connector or its format must consume every option.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use streamkeeper_dataflow::config::{parse_duration, parse_memory_size};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_diagnostics::secret::shown;
use streamkeeper_types::ConnectorError;

use crate::declared::{Kind, OptionSpec};
use crate::warnings::Warnings;

/// Reads options, and tracks the names that were read, so that unknown options can be rejected.
pub struct Options<'a> {
    connector: &'a str,
    table: &'a str,
    /// The kind of object that has the options, for messages: `table` or `model`.
    object_kind: &'static str,
    entries: &'a BTreeMap<String, String>,
    /// The prefix of each option name.
    prefix: String,
    known_options: Rc<RefCell<KnownOptions>>,
    warnings: Warnings,
    /// The base directory of relative paths.
    base_dir: &'a Path,
}

/// How a statement uses a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableUsage {
    Scan,
    Lookup,
    Sink,
}

impl TableUsage {
    /// Whether an option applies to this usage, judging by its prefix.
    fn applies_to(self, name: &str) -> bool {
        match name.split('.').next() {
            Some("scan" | "source") => self == Self::Scan,
            Some("lookup") => self == Self::Lookup,
            Some("sink") => self == Self::Sink,
            _ => true,
        }
    }
}

#[derive(Default)]
struct KnownOptions {
    /// The option names that were read.
    read_names: BTreeSet<String>,

    /// The declared options, with their prefixes.
    declared: Vec<(String, &'static [OptionSpec])>,
}

impl KnownOptions {
    fn is_declared(&self, name: &str, matches: fn(&OptionSpec, &str) -> bool) -> bool {
        let is_in_list = |(prefix, list): &(String, &[OptionSpec])| {
            name.strip_prefix(prefix.as_str())
                .is_some_and(|rest| list.iter().any(|option| matches(option, rest)))
        };
        self.declared.iter().any(is_in_list)
    }

    /// Whether an option is known. An option that matches a wildcard is known only if it was read, so that
    /// the typo in `fields.nmae.kind` is detected.
    fn is_known(&self, name: &str) -> bool {
        name == "connector"
            || self.read_names.contains(name)
            || self.is_declared(name, |option, name| option.name == name)
    }
}

impl<'a> Options<'a> {
    /// The options of a table with this connector.
    pub fn new(table: &'a str, connector: &'a str, given: &'a BTreeMap<String, String>) -> Self {
        let warnings = Warnings::default();
        Self {
            connector,
            table,
            object_kind: "table",
            entries: given,
            prefix: String::new(),
            known_options: Rc::default(),
            warnings,
            base_dir: Path::new(""),
        }
    }

    /// The options of a model with this provider.
    pub fn of_model(model: &'a str, provider: &'a str, given: &'a BTreeMap<String, String>) -> Self {
        Self { object_kind: "model", ..Self::new(model, provider, given) }
    }

    /// Sends warnings about the options to `warnings`.
    pub fn with_warnings(self, warnings: Warnings) -> Self {
        Self { warnings, ..self }
    }

    /// Resolves relative paths against `base_dir`.
    pub fn with_base_dir(self, base_dir: &'a Path) -> Self {
        Self { base_dir, ..self }
    }

    /// Adds a warning about the table. It is reported once per statement.
    pub fn warn(&self, kind: WarningKind, text: impl std::fmt::Display) {
        self.warnings.add(kind, format!("table `{}`: {text}", self.table));
    }

    /// Warns that an option has no effect, if it is set. Options [declared as ignored](Kind::Ignored) need no
    /// such call.
    pub fn warn_ignored(&self, name: &str) {
        let name = format!("{}{name}", self.prefix);
        if self.entries.contains_key(&name) {
            self.warnings.add_ignored(self.table, name);
        }
    }

    /// Warns about the ignored options that apply to this usage of the table.
    pub fn warn_of_ignored(&self, using: TableUsage) {
        let known = self.known_options.borrow();
        let is_ignored = |(name, value): &(&String, &String)| {
            let mut declared = known.declared.iter().filter_map(|(prefix, list)| {
                let rest = name.strip_prefix(prefix.as_str())?;
                // An exact name takes precedence over a wildcard.
                list.iter().filter(|option| option.is(rest)).min_by_key(|option| option.name != rest)
            });
            let needs_warning = |option: &OptionSpec| {
                option.kind == Kind::Ignored && !option.default.eq_ignore_ascii_case(value)
            };
            using.applies_to(name) && declared.next().is_some_and(needs_warning)
        };
        for (name, _) in self.entries.iter().filter(is_ignored) {
            self.warnings.add_ignored(self.table, name);
        }
    }

    /// Declares the valid options, each prefixed with `begin`. A declared option is accepted even if it is
    /// never read, so a source accepts sink options and vice versa.
    pub fn declare(&self, begin: &str, lists: &'static [&'static [OptionSpec]]) {
        let begin = format!("{}{begin}", self.prefix);
        self.known_options.borrow_mut().declared.extend(lists.iter().map(|list| (begin.clone(), *list)));
    }

    /// A view of the options that start with `prefix`, named without it.
    pub fn within(&self, prefix: &str) -> Self {
        let prefix = format!("{}{prefix}", self.prefix);
        Self { prefix, known_options: self.known_options.clone(), warnings: self.warnings.clone(), ..*self }
    }

    /// The prefix of each option name.
    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Looks up an option by its full name, ignoring the prefix.
    pub fn whole(&self, name: &str) -> Option<&'a str> {
        self.entries.get(name).map(String::as_str)
    }

    /// All options under the prefix, with their values, to pass on to another component.
    pub fn rest(&self) -> BTreeMap<String, String> {
        let without_prefix = |(name, value): (&String, &String)| {
            let rest = name.strip_prefix(&self.prefix)?;
            self.known_options.borrow_mut().read_names.insert(name.clone());
            Some((rest.to_owned(), value.clone()))
        };
        self.entries.iter().filter_map(without_prefix).collect()
    }

    /// Whether the options belong to this connector.
    pub fn is_of(&self, connector: &str) -> bool {
        self.connector == connector
    }

    /// The text of an option, if it was given.
    pub fn get(&self, name: &str) -> Option<&'a str> {
        let name = format!("{}{name}", self.prefix);
        let value = self.entries.get(&name).map(String::as_str);
        self.known_options.borrow_mut().read_names.insert(name);
        value
    }

    /// A local path option, resolved against the base directory.
    pub fn path(&self, name: &str) -> Option<PathBuf> {
        self.get(name).map(|path| self.base_dir.join(path))
    }

    /// An option that must be given.
    ///
    /// # Errors
    /// When the option is missing.
    pub fn required(&self, name: &str) -> Result<&'a str, ConnectorError> {
        self.get(name).ok_or_else(|| {
            ConnectorError::invalid(format!(
                "One or more required options are missing for {} `{}`.\n\nMissing required options are:\n\n{}{name}",
                self.object_kind, self.table, self.prefix
            ))
        })
    }

    /// The error for an invalid option value.
    pub fn invalid(&self, name: &str, value: &str, expected: &str) -> ConnectorError {
        let value = shown(name, value);
        ConnectorError::invalid(format!(
            "Invalid value for option '{}{name}' of {} `{}`: '{value}' is not {expected}",
            self.prefix, self.object_kind, self.table
        ))
    }

    /// Parses a boolean option.
    ///
    /// # Errors
    /// When the value is neither `true` nor `false`.
    pub fn bool(&self, name: &str, default: bool) -> Result<bool, ConnectorError> {
        match self.get(name) {
            None => Ok(default),
            Some(text) if text.eq_ignore_ascii_case("true") => Ok(true),
            Some(text) if text.eq_ignore_ascii_case("false") => Ok(false),
            Some(text) => Err(self.invalid(name, text, "true or false")),
        }
    }

    /// A number, if it was given.
    ///
    /// # Errors
    /// When the value is not a valid number.
    pub fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, ConnectorError> {
        self.get(name)
            .map(|text| text.trim().parse().map_err(|_| self.invalid(name, text, "a number in range")))
            .transpose()
    }

    /// A single ASCII character; Flink's escapes such as `\t` are understood.
    ///
    /// # Errors
    /// When the value is not a single ASCII character.
    pub(crate) fn character(&self, name: &str, default: Option<u8>) -> Result<Option<u8>, ConnectorError> {
        let Some(text) = self.get(name) else { return Ok(default) };
        let unescaped = match text {
            "\\t" => "\t",
            "\\\\" => "\\",
            other => other,
        };
        match unescaped.as_bytes() {
            [byte] if byte.is_ascii() && !matches!(byte, b'\n' | b'\r') => Ok(Some(*byte)),
            _ => Err(self.invalid(name, text, "a single ASCII character")),
        }
    }

    /// A duration in Flink's form: `30 min`, `1s`, `500`.
    ///
    /// # Errors
    /// When the value is not a valid duration.
    pub fn duration(&self, name: &str, default: Duration) -> Result<Duration, ConnectorError> {
        let Some(text) = self.get(name) else { return Ok(default) };
        parse_duration(text).map_err(|_| self.invalid(name, text, "a duration such as '30 min'"))
    }

    /// Parses a size in Flink's syntax, such as `128MB`, `1 kb` or `4096`, into bytes.
    ///
    /// # Errors
    /// When the value is not a valid size.
    pub fn memory_size(&self, name: &str, default: u64) -> Result<u64, ConnectorError> {
        let Some(text) = self.get(name) else { return Ok(default) };
        parse_memory_size(text).map_err(|_| self.invalid(name, text, "a size such as '128MB'"))
    }

    /// Rejects an option that is known but not implemented.
    ///
    /// # Errors
    /// When the option is set.
    pub fn refuse(&self, name: &str, why: &str) -> Result<(), ConnectorError> {
        match self.entries.get(name) {
            None => Ok(()),
            Some(value) => Err(ConnectorError::invalid(format!(
                "Option '{name}' = '{value}' of {} `{}` is not supported: {why}",
                self.object_kind, self.table
            ))),
        }
    }

    /// Whether an option is the version of the option syntax, which all of Flink's factories accept.
    fn is_current_version(&self, name: &str) -> bool {
        name == "property-version" && self.whole(name) == Some("1")
    }

    /// Rejects a [fixed](crate::declared::fixed) option whose value asks for other behavior.
    fn check_fixed_values(&self, known: &KnownOptions) -> Result<(), ConnectorError> {
        for (prefix, list) in &known.declared {
            for option in *list {
                let values = option.fixed_values();
                if values.is_empty() {
                    continue;
                }

                let name = format!("{prefix}{}", option.name);
                let is_accepted =
                    |given: &str| values.iter().any(|value| value.eq_ignore_ascii_case(given.trim()));
                if !self.whole(&name).is_none_or(is_accepted) {
                    self.refuse(&name, &format!("remove it, or set it to '{}'", values.join("' or '")))?;
                }
            }
        }
        Ok(())
    }

    /// Rejects unknown options.
    ///
    /// # Errors
    /// When an unknown option is set.
    pub fn finish(&self) -> Result<(), ConnectorError> {
        let known = self.known_options.borrow();
        debug_assert!(
            known.declared.is_empty()
                || known.read_names.iter().all(|name| known.is_declared(name, OptionSpec::is)),
            "'{}' reads options that it does not declare: {:?}",
            self.connector,
            known
                .read_names
                .iter()
                .filter(|name| !known.is_declared(name, OptionSpec::is))
                .collect::<Vec<_>>()
        );

        let unknown: Vec<&str> = self
            .entries
            .keys()
            .map(String::as_str)
            .filter(|name| !known.is_known(name) && !self.is_current_version(name))
            .collect();
        if unknown.is_empty() {
            return self.check_fixed_values(&known);
        }

        let declared = known
            .declared
            .iter()
            .flat_map(|(begin, list)| list.iter().map(move |o| format!("{begin}{}", o.name)));
        let connector = (self.object_kind == "table").then(|| "connector".to_owned());
        let supported: BTreeSet<String> =
            declared.chain(known.read_names.iter().cloned()).chain(connector).collect();
        let supported: Vec<String> = supported.into_iter().collect();
        Err(ConnectorError::invalid(format!(
            "Unsupported options found for '{}' ({} `{}`).\n\nUnsupported options:\n\n{}\n\nSupported options:\n\n{}",
            self.connector,
            self.object_kind,
            self.table,
            unknown.join("\n"),
            supported.join("\n")
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::declared::{ignored, needless, only, text};

    #[test]
    fn duration_options_accept_the_same_syntax_as_configuration_keys() {
        let parse = |text: &str| {
            let given = BTreeMap::from([("delay".to_owned(), text.to_owned())]);
            Options::new("t", "print", &given).duration("delay", Duration::ZERO).ok()
        };
        assert_eq!(parse("30 min"), Some(Duration::from_secs(1800)));
        assert_eq!(parse("5"), Some(Duration::from_millis(5)));
        assert_eq!(parse("PT10S"), Some(Duration::from_secs(10)));
        assert_eq!(parse("99999999999999999999 d"), None);
    }

    #[test]
    fn ignored_options_warn_only_if_they_apply_to_the_usage() {
        const OPTIONS: &[OptionSpec] = &[
            text("*", "", ""),
            ignored("sink.parallelism"),
            ignored("scan.parallelism"),
            only("mode", "FULL"),
            needless("fetch-size"),
        ];

        let warnings_for = |given: &[(&str, &str)], using| {
            let given = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            let warnings = Warnings::default();
            let options = Options::new("t", "print", &given).with_warnings(warnings.clone());
            options.declare("", &[OPTIONS]);
            options.warn_of_ignored(using);
            options.within("x.").warn_ignored("y");
            warnings.take().join("; ")
        };

        let both = [("sink.parallelism", "1"), ("scan.parallelism", "1"), ("fetch-size", "9"), ("a", "b")];
        assert_eq!(
            warnings_for(&both, TableUsage::Sink),
            "table `t`: 'sink.parallelism' changes nothing here"
        );
        assert_eq!(
            warnings_for(&both, TableUsage::Scan),
            "table `t`: 'scan.parallelism' changes nothing here"
        );
        assert_eq!(warnings_for(&both, TableUsage::Lookup), "");
        assert_eq!(warnings_for(&[("mode", "full")], TableUsage::Lookup), "");
        assert_eq!(
            warnings_for(&[("mode", "NONE")], TableUsage::Lookup),
            "table `t`: 'mode' changes nothing here"
        );
        assert_eq!(warnings_for(&[("x.y", "")], TableUsage::Scan), "table `t`: 'x.y' changes nothing here");
    }

    #[test]
    fn unknown_options_are_rejected_with_a_list_of_supported_ones() {
        let given = BTreeMap::from([("connector".into(), "print".into()), ("prnt".into(), "x".into())]);
        let options = Options::new("t", "print", &given);
        options.get("print-identifier");
        let message = options.finish().unwrap_err().to_string();
        assert!(message.starts_with("Unsupported options found for 'print'"), "{message}");
        assert!(message.contains("\nprnt\n") && message.contains("\nprint-identifier"), "{message}");
    }
}
