//! The declaration of a configuration option: its key, allowed values, default and description.
//!
//! Validation, error messages, shell completion, `streamkeeper config keys` and the tables in the manual are
//! derived from it.

use streamkeeper_diagnostics::secret_reference::SecretReference;

use super::{parse_directory, parse_duration};
use crate::base::error::ConfigError;

/// The declaration of a configuration option.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// The configuration key.
    pub name: &'static str,
    /// Deprecated aliases of the key.
    pub older: &'static [&'static str],
    /// The type and constraints of the value.
    pub kind: Kind,
    /// The default in configuration syntax, or empty if there is none.
    pub default: &'static str,
    /// Describes the behaviour when the setting is unset and has no default.
    pub otherwise: &'static str,
    /// The help text. It may contain code in backquotes, and links to pages of the manual.
    pub help: &'static str,
}

/// The type and the constraints of an option's value.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// Any string.
    Text,
    /// An integer in this range.
    Integer(i64, i64),
    /// A number of at least 1.
    Number,
    /// A duration in the syntax of [`parse_duration`].
    Duration,
    /// `true` or `false`.
    Boolean,
    /// A reference to a secret: `env:NAME` or `file:PATH`. Error messages omit a rejected value.
    Secret,
    /// A local directory, plain or as a `file:` URI, or one in S3.
    Directory,
    /// One of these strings, compared case-insensitively.
    OneOf(&'static [&'static str]),
    /// A value that this function validates. It returns the reason for a rejection.
    Checked(fn(&str) -> Result<(), ConfigError>),
    /// Accepted for Flink compatibility, but has no effect.
    Ignored,
}

/// Declares a setting. An empty `default` means that there is none.
pub const fn setting(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Setting {
    Setting { name, older: &[], kind, default, otherwise: "none", help }
}

/// Declares a Flink setting that is accepted but has no effect.
pub const fn ignored(name: &'static str) -> Setting {
    setting(name, Kind::Ignored, "", "")
}

impl Setting {
    /// Sets the deprecated aliases of the key.
    pub const fn or_by(self, older: &'static [&'static str]) -> Self {
        Self { older, ..self }
    }

    /// Describes the behaviour when the setting is unset.
    pub const fn otherwise(self, otherwise: &'static str) -> Self {
        Self { otherwise, ..self }
    }

    /// Returns whether `key` is this setting's name or one of its aliases.
    pub fn is(&self, key: &str) -> bool {
        self.name == key || self.older.contains(&key)
    }

    /// Returns the allowed values, if they are a fixed set.
    pub fn choices(&self) -> &'static [&'static str] {
        match self.kind {
            Kind::OneOf(values) => values,
            Kind::Boolean => &["true", "false"],
            _ => &[],
        }
    }

    /// Validates a value for this setting.
    ///
    /// # Errors
    /// Fails if the value is invalid. The message names the key, the accepted values, and the value unless it
    /// is a secret.
    pub(crate) fn check(&self, key: &str, value: &str) -> Result<(), String> {
        self.kind.check(value).map_err(|reason| match self.kind {
            Kind::Secret => format!("Invalid value for '{key}': {reason}"),
            _ => format!("Invalid value '{value}' for '{key}': {reason}"),
        })
    }
}

impl Kind {
    fn check(self, value: &str) -> Result<(), ConfigError> {
        match self {
            Kind::Text | Kind::Ignored => Ok(()),
            Kind::Integer(low, high) => match value.trim().parse::<i64>() {
                Ok(number) if (low..=high).contains(&number) => Ok(()),
                _ => Err(format!("it must be an integer from {low} to {high}").into()),
            },
            Kind::Number => match value.trim().parse::<f64>() {
                Ok(number) if number >= 1.0 && number.is_finite() => Ok(()),
                _ => Err("it must be a number of at least 1".into()),
            },
            Kind::Duration => parse_duration(value).map(drop),
            Kind::Boolean if matches!(value.to_ascii_lowercase().as_str(), "true" | "false") => Ok(()),
            Kind::Boolean => Err("it must be true or false".into()),
            Kind::Checked(check) => check(value),
            Kind::Secret => match SecretReference::from_setting(value) {
                Some(_) => Ok(()),
                None => Err("it must be a reference to a secret: `${env:NAME}` or `${file:PATH}`".into()),
            },
            Kind::Directory => parse_directory(value).map(drop),
            Kind::OneOf(values) if values.iter().any(|v| v.eq_ignore_ascii_case(value.trim())) => Ok(()),
            Kind::OneOf(values) => Err(format!("supported values: {}", values.join(", ")).into()),
        }
    }
}
