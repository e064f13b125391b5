//! Declarations of connector and format options: name, kind, default and description.
//!
//! They drive error messages, shell completion, the redaction in `SHOW CREATE TABLE`, and the manual's option
//! tables.

/// The declaration of an option in a table's `WITH` clause.
#[derive(Debug, Clone, Copy)]
pub struct OptionSpec {
    /// The option's name. `#` matches a column name, and a trailing `*` matches any suffix.
    pub name: &'static str,
    /// The kind of value that the option accepts.
    pub kind: Kind,
    /// The human-readable default, such as `none` or `required`.
    pub default: &'static str,
    /// The human-readable description. It may contain code in backticks.
    pub help: &'static str,
}

/// The kind of value that an option accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Free-form text, as described in the option's help. It is public, unless the name ends with a wildcard.
    Text,
    /// Sensitive text that must not be shown.
    Secret,
    /// `true` or `false`.
    Boolean,
    /// One of the listed values.
    OneOf(&'static [&'static str]),
    /// Accepted for Flink compatibility, but without effect. Setting it causes a warning, unless the value is
    /// the declared default, which matches the actual behavior.
    Ignored,
    /// Accepted for Flink compatibility. Its purpose does not apply here, so it causes no warning.
    Needless,
    /// Set only by Streamkeeper itself, as for restored jobs of an older plan version. It is neither listed nor
    /// suggested.
    Legacy,
}

/// Declares an option whose value is text, a number, a duration or a size.
pub const fn text(name: &'static str, default: &'static str, help: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Text, default, help }
}

/// An option whose value is or contains a password.
pub const fn secret(name: &'static str, default: &'static str, help: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Secret, default, help }
}

/// An option that is `true` or `false`.
pub const fn flag(name: &'static str, default: &'static str, help: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Boolean, default, help }
}

/// Declares an option with a fixed set of values. The first value is the default.
pub const fn choice(name: &'static str, values: &'static [&'static str], help: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::OneOf(values), default: values[0], help }
}

/// A Flink option that has no effect here, although a user may rely on it.
pub const fn ignored(name: &'static str) -> OptionSpec {
    only(name, "")
}

/// A Flink option that always behaves as `value` here.
pub const fn only(name: &'static str, value: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Ignored, default: value, help: "" }
}

/// A Flink option that is unnecessary here: ignoring it makes no observable difference.
pub const fn needless(name: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Needless, default: "", help: "" }
}

/// A Flink option that is not implemented, and is accepted only with a value that asks for what happens anyway.
/// Several such `values` are separated by `|`.
pub const fn fixed(name: &'static str, values: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Needless, default: values, help: "" }
}

impl OptionSpec {
    /// The only values that a [`fixed`] option accepts. Empty for other options.
    pub fn fixed_values(&self) -> Vec<&'static str> {
        if self.kind != Kind::Needless {
            return Vec::new();
        }
        self.default.split_terminator('|').collect()
    }

    /// Whether the option has any effect in a new job.
    pub fn has_effect(&self) -> bool {
        !matches!(self.kind, Kind::Ignored | Kind::Needless | Kind::Legacy)
    }

    /// The one spelling of `value`, or `None` if the option might as well be omitted.
    pub fn canonical_value(&self, value: &str) -> Option<String> {
        let value = match self.kind {
            Kind::Ignored | Kind::Needless => return None,
            Kind::Boolean => value.to_ascii_lowercase(),
            Kind::OneOf(values) => values
                .iter()
                .copied()
                .find(|known| known.eq_ignore_ascii_case(value))
                .unwrap_or(value)
                .to_owned(),
            Kind::Text | Kind::Secret | Kind::Legacy => value.to_owned(),
        };
        (self.literal_default() != Some(value.as_str())).then_some(value)
    }

    /// The default, unless it is only described, as by `none`.
    fn literal_default(&self) -> Option<&'static str> {
        let quoted = self.default.strip_prefix('`').and_then(|rest| rest.strip_suffix('`'));
        let is_literal = matches!(self.kind, Kind::Boolean | Kind::OneOf(_))
            || self.default.starts_with(|first: char| first.is_ascii_digit());
        quoted.or(is_literal.then_some(self.default))
    }

    /// Whether an option name matches this declaration.
    pub fn is(&self, name: &str) -> bool {
        match (self.name.strip_suffix('*'), self.name.split_once('#')) {
            (Some(prefix), _) => name.starts_with(prefix),
            (None, Some((prefix, suffix))) => {
                name.len() > prefix.len() + suffix.len() && name.starts_with(prefix) && name.ends_with(suffix)
            }
            (None, None) => name == self.name,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_in_option_names_match_any_text() {
        let [infixed, prefixed] = ["fields.#.kind", "properties.*"].map(|name| text(name, "", ""));
        assert!(infixed.is("fields.a.b.kind") && !infixed.is("fields.kind") && !infixed.is("fields..kind"));
        assert!(prefixed.is("properties.acks") && !prefixed.is("property"));
    }
}
