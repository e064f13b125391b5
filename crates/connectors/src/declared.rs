//! The options of connectors and formats as data: what may be given, what it means, and what it is when it is not given.
//!
//! Messages, completion in the shell, what `SHOW CREATE TABLE` hides, and the tables of the manual read it.

/// An option of a table's `WITH` clause.
#[derive(Debug, Clone, Copy)]
pub struct Declared {
    /// Its name. `#` stands for a column's name, and a `*` at its end for anything.
    pub name: &'static str,
    /// What its value has to be.
    pub kind: Kind,
    /// Its default, as people read of it: `none`, `required`.
    pub default: &'static str,
    /// What it does, for people. It may have code in backquotes.
    pub help: &'static str,
}

/// What the value of an option has to be.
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
pub const fn text(name: &'static str, default: &'static str, help: &'static str) -> Declared {
    Declared { name, kind: Kind::Text, default, help }
}

/// A password, or what has one in it.
pub const fn secret(name: &'static str, default: &'static str, help: &'static str) -> Declared {
    Declared { name, kind: Kind::Secret, default, help }
}

/// An option that is `true` or `false`.
pub const fn flag(name: &'static str, default: &'static str, help: &'static str) -> Declared {
    Declared { name, kind: Kind::Boolean, default, help }
}

/// An option with a few values, of which the first is the default.
pub const fn choice(name: &'static str, values: &'static [&'static str], help: &'static str) -> Declared {
    Declared { name, kind: Kind::OneOf(values), default: values[0], help }
}

/// An option that Flink has, and that changes nothing here, though somebody may count on it.
pub const fn ignored(name: &'static str) -> Declared {
    only(name, "")
}

/// An option of Flink's that can only be `value` here.
pub const fn only(name: &'static str, value: &'static str) -> Declared {
    Declared { name, kind: Kind::Ignored, default: value, help: "" }
}

/// An option that Flink has, and for which there is no need here: nobody can tell whether it was given.
pub const fn needless(name: &'static str) -> Declared {
    Declared { name, kind: Kind::Needless, default: "", help: "" }
}

impl Declared {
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

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::path::Path;

    use expect_test::expect_file;

    use super::*;

    const BEGIN: &str = "<!-- options: ";
    const END: &str = "<!-- end of options -->";

    /// What the manual says of a list, each option with `begin` in front of its name.
    fn table(options: &[Declared], begin: &str) -> String {
        let of_kind = |kind| options.iter().filter(move |option| option.kind == kind);
        let known: Vec<_> = options.iter().filter(|option| option.has_effect()).collect();
        let mut lines = String::new();
        if !known.is_empty() {
            lines.push_str("| option | default | |\n|---|---|---|\n");
        }
        for Declared { name, kind, default, help } in known {
            let (default, others) = match kind {
                Kind::OneOf(values) => {
                    let others: Vec<String> = values[1..].iter().map(|value| format!("`{value}`")).collect();
                    let colon = if help.is_empty() { "" } else { ": " };
                    (format!("`{default}`"), format!("or {}{colon}", others.join(", ")))
                }
                _ => ((*default).to_owned(), String::new()),
            };
            let _ = writeln!(lines, "| `{begin}{name}` | {default} | {others}{help} |");
        }
        let without_effect = [
            (Kind::Ignored, "Accepted with a warning, since they change nothing"),
            (Kind::Needless, "Accepted, and not needed here"),
        ];
        for (kind, what) in without_effect {
            let names: Vec<String> =
                of_kind(kind).map(|option| format!("`{begin}{}`", option.name)).collect();
            let gap = if lines.is_empty() { "" } else { "\n" };
            if !names.is_empty() {
                let _ = writeln!(lines, "{gap}{what}: {}.", names.join(", "));
            }
        }
        lines
    }

    /// `<!-- options: kafka 2 -->` stands before the second list of `kafka`.
    #[test]
    fn the_manual_has_all_options() {
        let mut lists: Vec<(String, String, &[Declared])> = Vec::new();
        let connectors =
            crate::connector::BUILT_IN.iter().map(|known| (known.name, String::new(), known.options));
        let formats = crate::formats::FORMATS
            .iter()
            .map(|known| (known.name, format!("{}.", known.name), known.options));
        let models = ("openai", String::new(), crate::openai::OPTIONS);
        for (name, begin, options) in connectors.chain(formats).chain([models]) {
            for (at, list) in options.iter().enumerate() {
                let marker = if at == 0 { name.to_owned() } else { format!("{name} {}", at + 1) };
                lists.push((marker, begin.clone(), list));
            }
        }
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        let mut told: Vec<*const Declared> = Vec::new();
        let files = std::fs::read_dir(docs).expect("the manual").map(|file| file.expect("a file").path());
        for page in files.filter(|file| file.extension().is_some_and(|end| end == "md")) {
            let old = std::fs::read_to_string(&page).expect("a page of the manual");
            let mut new = String::new();
            let mut parts = old.split(BEGIN);
            new.push_str(parts.next().unwrap_or_default());
            for part in parts {
                let (marker, rest) = part.split_once(" -->\n").expect("the end of a marker");
                let (_, rest) = rest.split_once(END).expect("the end of the options");
                let (_, begin, list) = lists
                    .iter()
                    .find(|(name, ..)| name == marker)
                    .unwrap_or_else(|| panic!("no list {marker}"));
                told.push(list.as_ptr());
                let _ = write!(new, "{BEGIN}{marker} -->\n{}{END}{rest}", table(list, begin));
            }
            expect_file![page].assert_eq(&new);
        }
        let missing: Vec<&str> = lists
            .iter()
            .filter(|(_, _, list)| !list.is_empty() && !told.contains(&list.as_ptr()))
            .map(|(name, ..)| name.as_str())
            .collect();
        assert!(missing.is_empty(), "the manual lacks the options of {missing:?}");
    }

    #[test]
    fn names_may_have_a_part_that_is_anything() {
        let [of_column, of_client] = ["fields.#.kind", "properties.*"].map(|name| text(name, "", ""));
        assert!(
            of_column.is("fields.a.b.kind") && !of_column.is("fields.kind") && !of_column.is("fields..kind")
        );
        assert!(of_client.is("properties.acks") && !of_client.is("property"));
    }
}
