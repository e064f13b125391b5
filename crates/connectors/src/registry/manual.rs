//! Checks the manual's tables of options and of fences against the declarations. `UPDATE_EXPECT=1` rewrites them.

use std::fmt::Write as _;
use std::path::Path;

use expect_test::expect_file;
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_formats::declared::{Kind, OptionSpec};

const BEGIN: &str = "<!-- options: ";
const END: &str = "<!-- end of options -->";

/// The manual's table for a list of options, with the prefix `prefix` before each name.
fn render_table(options: &[OptionSpec], prefix: &str) -> String {
    let of_kind = |kind| options.iter().filter(move |option| option.kind == kind);
    let effective_options: Vec<_> = options.iter().filter(|option| option.has_effect()).collect();
    let mut lines = String::new();
    if !effective_options.is_empty() {
        lines.push_str("| option | default | description |\n|---|---|---|\n");
    }

    for OptionSpec { name, kind, default, help } in effective_options {
        let (default, choices) = match kind {
            Kind::OneOf(values) => {
                let choices: Vec<String> = values.iter().map(|value| format!("`{value}`")).collect();
                let separator = if help.is_empty() { "" } else { "; " };
                (format!("`{default}`"), format!("one of {}{separator}", choices.join(", ")))
            }
            _ => ((*default).to_owned(), String::new()),
        };
        let _ = writeln!(lines, "| `{prefix}{name}` | {default} | {choices}{help} |");
    }

    let without_effect = [
        (Kind::Ignored, "Ignored with a warning"),
        (Kind::Needless, "Accepted for compatibility, without effect"),
    ];
    for (kind, label) in without_effect {
        let describe = |option: &OptionSpec| match option.fixed_values().as_slice() {
            [] => format!("`{prefix}{}`", option.name),
            values => format!("`{prefix}{}` (only `{}`)", option.name, values.join("` or `")),
        };
        let names: Vec<String> = of_kind(kind).map(describe).collect();
        let gap = if lines.is_empty() { "" } else { "\n" };
        if !names.is_empty() {
            let _ = writeln!(lines, "{gap}{label}: {}.", names.join(", "));
        }
    }
    lines
}

/// A marker such as `<!-- options: kafka 2 -->` precedes the second option list of `kafka`.
#[test]
fn the_manual_has_all_options() {
    let mut lists: Vec<(String, String, &[OptionSpec])> = Vec::new();
    let connectors = super::BUILT_IN.iter().map(|(c, _)| (c.name, String::new(), c.options));
    let formats = streamkeeper_formats::format::all_formats()
        .map(|format| (format.name, format!("{}.", format.name), format.options));
    let models = ("openai", String::new(), streamkeeper_openai::OPTIONS);
    for (name, prefix, options) in connectors.chain(formats).chain([models]) {
        for (at, list) in options.iter().enumerate() {
            let marker = if at == 0 { name.to_owned() } else { format!("{name} {}", at + 1) };
            lists.push((marker, prefix.clone(), list));
        }
    }

    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let mut documented: Vec<*const OptionSpec> = Vec::new();
    let files = ["connectors", "sql"]
        .into_iter()
        .flat_map(|part| std::fs::read_dir(docs.join(part)).expect("the manual"))
        .map(|file| file.expect("a file").path());
    for page in files.filter(|file| file.extension().is_some_and(|extension| extension == "md")) {
        let old = std::fs::read_to_string(&page).expect("a page of the manual");
        let mut new = String::new();
        let mut parts = old.split(BEGIN);
        new.push_str(parts.next().unwrap_or_default());
        for part in parts {
            let (marker, rest) = part.split_once(" -->\n").expect("the end of a marker");
            let (_, rest) = rest.split_once(END).expect("the end of the options");
            let (_, prefix, list) =
                lists.iter().find(|(name, ..)| name == marker).unwrap_or_else(|| panic!("no list {marker}"));
            documented.push(list.as_ptr());
            let _ = write!(new, "{BEGIN}{marker} -->\n{}{END}{rest}", render_table(list, prefix));
        }
        expect_file![page].assert_eq(&new);
    }

    let missing: Vec<&str> = lists
        .iter()
        .filter(|(_, _, list)| !list.is_empty() && !documented.contains(&list.as_ptr()))
        .map(|(name, ..)| name.as_str())
        .collect();
    assert!(missing.is_empty(), "the manual lacks the options of {missing:?}");
}

#[test]
fn the_guarantees_list_the_fence_of_each_connector() {
    const BEGIN: &str = "<!-- fences -->\n";
    const END: &str = "<!-- end of fences -->";
    let fences = [
        (Fencing::Commit, "rows are visible only after their checkpoint", "yes"),
        (Fencing::Sessions, "the new task ends the old task's sessions", "yes"),
        (Fencing::Epochs, "the brokers reject the old task's epoch", "yes"),
        (Fencing::Lease, "the old task starts no write without its lease", "no"),
    ];

    let mut table = String::from("| fence | stops a started write | sinks | sources |\n|---|---|---|---|\n");
    for (fencing, description, is_exact) in fences {
        let mut sinks = Vec::new();
        let mut sources = Vec::new();
        for (connector, _) in super::BUILT_IN {
            let name = format!("`{}`", connector.name);
            sinks.extend(connector.sink.filter(|sink| sink.fencing == fencing).map(|_| name.clone()));
            sources.extend(connector.source.filter(|source| source.fencing == fencing).map(|_| name));
        }
        let _ =
            writeln!(table, "| {description} | {is_exact} | {} | {} |", sinks.join(", "), sources.join(", "));
    }

    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/concepts/guarantees.md");
    let old = std::fs::read_to_string(&page).expect("a page of the manual");
    let (before, rest) = old.split_once(BEGIN).expect("the start of the table");
    let (_, after) = rest.split_once(END).expect("the end of the table");
    expect_file![page].assert_eq(&format!("{before}{BEGIN}{table}{END}{after}"));
}
