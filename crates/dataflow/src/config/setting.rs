//! The declaration of a configuration option: its key, allowed values, default and description.
//!
//! Validation, error messages, shell completion, `streamkeeper config keys` and the tables in the manual are
//! derived from it.

use super::{parse_directory, parse_duration};

/// The declaration of a configuration option.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// Its key.
    pub name: &'static str,
    /// Older names of the same.
    pub older: &'static [&'static str],
    /// What its value has to be.
    pub kind: Kind,
    /// Its default, as one would write it; empty: none.
    pub default: &'static str,
    /// Describes the behaviour when the setting is unset and has no default.
    pub otherwise: &'static str,
    /// The help text. It may contain code in backquotes, and links to pages of the manual.
    pub help: &'static str,
}

/// The type and the constraints of an option's value.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// Anything.
    Text,
    /// An integer in this range.
    Integer(i64, i64),
    /// A number of at least 1.
    Number,
    /// See [`parse_duration`].
    Duration,
    /// `true` or `false`.
    Boolean,
    /// Where a secret is, never the secret itself: `env:NAME` or `file:PATH`. What is refused is not shown.
    Secret,
    /// A local directory, plain or as a `file:` URI, or one in S3.
    Directory,
    /// One of these, in any case.
    OneOf(&'static [&'static str]),
    /// What this function accepts; it says why not.
    Checked(fn(&str) -> Result<(), String>),
    /// Accepted for Flink's sake; it changes nothing here.
    Ignored,
}

/// A setting that has a default, or an empty one.
pub const fn setting(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Setting {
    Setting { name, older: &[], kind, default, otherwise: "none", help }
}

/// A setting of Flink's that changes nothing here.
pub const fn ignored(name: &'static str) -> Setting {
    setting(name, Kind::Ignored, "", "")
}

impl Setting {
    /// It can be set by these names as well.
    pub const fn or_by(self, older: &'static [&'static str]) -> Self {
        Self { older, ..self }
    }

    /// What happens when it is not set.
    pub const fn otherwise(self, otherwise: &'static str) -> Self {
        Self { otherwise, ..self }
    }

    /// Whether a key means this setting.
    pub fn is(&self, key: &str) -> bool {
        self.name == key || self.older.contains(&key)
    }

    /// What a user may write, if it is one of a few words.
    pub fn choices(&self) -> &'static [&'static str] {
        match self.kind {
            Kind::OneOf(values) => values,
            Kind::Boolean => &["true", "false"],
            _ => &[],
        }
    }

    /// Judges a value that is given for a key of this setting.
    ///
    /// # Errors
    /// Key, value and what is accepted, in a sentence. A secret is not in it.
    pub fn check(&self, key: &str, value: &str) -> Result<(), String> {
        self.kind.check(value).map_err(|reason| match self.kind {
            Kind::Secret => format!("Invalid value for '{key}': {reason}"),
            _ => format!("Invalid value '{value}' for '{key}': {reason}"),
        })
    }
}

impl Kind {
    fn check(self, value: &str) -> Result<(), String> {
        match self {
            Kind::Text | Kind::Ignored => Ok(()),
            Kind::Integer(low, high) => match value.trim().parse::<i64>() {
                Ok(number) if (low..=high).contains(&number) => Ok(()),
                _ => Err(format!("it must be an integer from {low} to {high}")),
            },
            Kind::Number => match value.trim().parse::<f64>() {
                Ok(number) if number >= 1.0 && number.is_finite() => Ok(()),
                _ => Err("it must be a number of at least 1".into()),
            },
            Kind::Duration => parse_duration(value).map(drop),
            Kind::Boolean if matches!(value.to_ascii_lowercase().as_str(), "true" | "false") => Ok(()),
            Kind::Boolean => Err("it must be true or false".into()),
            Kind::Checked(check) => check(value),
            Kind::Secret => match value.trim().split_once(':') {
                Some(("env" | "file", place)) if !place.is_empty() => Ok(()),
                _ => Err("it must be a reference to a secret: `env:NAME` or `file:PATH`".into()),
            },
            Kind::Directory => parse_directory(value).map(drop),
            Kind::OneOf(values) if values.iter().any(|v| v.eq_ignore_ascii_case(value.trim())) => Ok(()),
            Kind::OneOf(values) => Err(format!("supported values: {}", values.join(", "))),
        }
    }
}
