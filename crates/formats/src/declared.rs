//! Declarations of connector and format options: name, kind, default and description.
//!
//! They drive error messages, shell completion, the redaction in `SHOW CREATE TABLE`, and the manual's option
//! tables.

/// The declaration of an option in a table's `WITH` clause.
#[derive(Debug, Clone, Copy)]
pub struct OptionSpec {
    /// Its name. `#` stands for a column's name, and a `*` at its end for anything.
    pub name: &'static str,
    /// What its value has to be.
    pub kind: Kind,
    /// Its default, as people read of it: `none`, `required`.
    pub default: &'static str,
    /// What it does, for people. It may have code in backquotes.
    pub help: &'static str,
}

/// The kind of value that an option accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Whatever its help says.
    Text,
    /// Text that nobody else should see.
    Secret,
    /// `true` or `false`.
    Boolean,
    /// One of these.
    OneOf(&'static [&'static str]),
    /// Accepted for Flink's sake, though it changes nothing here. Whoever gives it is told so, unless it is given the declared default, which is
    /// what happens anyway.
    Ignored,
    /// Accepted for Flink's sake. What it is for does not arise here, so that nobody has to be told.
    Needless,
}

/// An option with a text, a number, a duration or a size.
pub const fn text(name: &'static str, default: &'static str, help: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Text, default, help }
}

/// A password, or what has one in it.
pub const fn secret(name: &'static str, default: &'static str, help: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Secret, default, help }
}

/// An option that is `true` or `false`.
pub const fn flag(name: &'static str, default: &'static str, help: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Boolean, default, help }
}

/// An option with a few values, of which the first is the default.
pub const fn choice(name: &'static str, values: &'static [&'static str], help: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::OneOf(values), default: values[0], help }
}

/// An option that Flink has, and that changes nothing here, though somebody may count on it.
pub const fn ignored(name: &'static str) -> OptionSpec {
    only(name, "")
}

/// An option of Flink's that can only be `value` here.
pub const fn only(name: &'static str, value: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Ignored, default: value, help: "" }
}

/// An option that Flink has, and for which there is no need here: nobody can tell whether it was given.
pub const fn needless(name: &'static str) -> OptionSpec {
    OptionSpec { name, kind: Kind::Needless, default: "", help: "" }
}

impl OptionSpec {
    /// Whether it changes anything.
    pub fn has_effect(&self) -> bool {
        !matches!(self.kind, Kind::Ignored | Kind::Needless)
    }

    /// Whether an option of a table is this one.
    pub fn is(&self, name: &str) -> bool {
        match (self.name.strip_suffix('*'), self.name.split_once('#')) {
            (Some(begin), _) => name.starts_with(begin),
            (None, Some((begin, end))) => {
                name.len() > begin.len() + end.len() && name.starts_with(begin) && name.ends_with(end)
            }
            (None, None) => name == self.name,
        }
    }
}

#[deprecated(note = "renamed to `OptionSpec`")]
#[doc(hidden)]
pub use self::OptionSpec as Declared;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_have_a_part_that_is_anything() {
        let [of_column, of_client] = ["fields.#.kind", "properties.*"].map(|name| text(name, "", ""));
        assert!(
            of_column.is("fields.a.b.kind") && !of_column.is("fields.kind") && !of_column.is("fields..kind")
        );
        assert!(of_client.is("properties.acks") && !of_client.is("property"));
    }
}
