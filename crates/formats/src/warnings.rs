//! Collects warnings about a statement's tables during planning.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_diagnostics::WarningKind;

/// A set of planning warnings. Clones share it, and duplicates are dropped.
#[derive(Debug, Clone, Default)]
pub struct Warnings(Arc<Mutex<WarningSet>>);

#[derive(Debug, Default)]
struct WarningSet {
    /// The ignored options, by table.
    ignored_options: BTreeMap<String, BTreeSet<String>>,
    other_warnings: BTreeSet<String>,
}

impl Warnings {
    /// Adds a warning. The kind states why it is safe to continue, and is not shown.
    pub fn add(&self, _kind: WarningKind, text: impl Into<String>) {
        self.0.lock().other_warnings.insert(text.into());
    }

    /// Records an ignored option. All ignored options of a table are reported in one warning.
    pub fn add_ignored(&self, table: &str, option: impl Into<String>) {
        self.0.lock().ignored_options.entry(table.to_owned()).or_default().insert(option.into());
    }

    /// Takes the warnings collected since the last call.
    pub fn take(&self) -> Vec<String> {
        let WarningSet { ignored_options: ignored, other_warnings: others } =
            std::mem::take(&mut *self.0.lock());
        let sentence = |(table, options): (String, BTreeSet<String>)| {
            let names: Vec<String> = options.iter().map(|name| format!("'{name}'")).collect();
            let change = if names.len() == 1 { "changes" } else { "change" };
            format!("table `{table}`: {} {change} nothing here", names.join(", "))
        };
        ignored.into_iter().map(sentence).chain(others).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_options_of_a_table_share_one_warning() {
        let warnings = Warnings::default();
        let shared = warnings.clone();
        for option in ["sink.parallelism", "a", "a"] {
            shared.add_ignored("t", option);
        }
        shared.add_ignored("u", "b");
        shared.add(WarningKind::Speed, "something else");
        let expected = [
            "table `t`: 'a', 'sink.parallelism' change nothing here",
            "table `u`: 'b' changes nothing here",
            "something else",
        ];
        assert_eq!(warnings.take(), expected);
        assert!(warnings.take().is_empty());
    }
}
