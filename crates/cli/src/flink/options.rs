//! Translates what Flink does not understand in a script: Streamkeeper-only table options and configuration
//! keys, and relative file paths.
//!
//! Invariant: an option is dropped only if that does not change the rows that Flink computes from the same
//! input. Otherwise it is rejected.

use std::path::Path;

/// How an option or configuration key is translated for Flink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OptionTranslation {
    /// Sent unchanged.
    Kept,
    /// Sent with a different value.
    Changed(String),
    /// Replaced by these options.
    Replaced(Vec<(String, String)>),
    /// Omitted, with a notice to the user.
    Dropped,
    /// Rejected for this reason, because omitting it would change Flink's result.
    Refused(String),
}

/// Streamkeeper-only connector options that affect only random rows and unparsable rows.
const ADDED_OPTIONS: [&str; 5] =
    ["source.max-rows-per-second", "seed", "open-loop", "source.dead-letter.path", "scan.dead-letter.topic"];

/// Configuration keys that Flink does not have.
const ADDED_KEYS: [&str; 8] = [
    "env.log.format",
    "env.log.max-file-bytes",
    "high-availability.zookeeper.client.digest",
    "high-availability.zookeeper.client.sasl",
    "jobmanager.event-journal.max-bytes",
    "security.ssl.internal.ca",
    "security.ssl.internal.cert",
    "security.ssl.internal.key",
];

/// Keys whose values are directories, which Flink requires as URIs.
const DIRECTORY_KEYS: [&str; 5] = [
    "execution.checkpointing.dir",
    "execution.checkpointing.savepoint-dir",
    "execution.state-recovery.path",
    "state.checkpoints.dir",
    "state.savepoints.dir",
];

/// Translates a table option. `connector` is the table's connector, if known. Relative paths resolve against
/// `directory`.
pub(super) fn option(connector: Option<&str>, key: &str, value: &str, directory: &Path) -> OptionTranslation {
    let is_files = connector.is_none_or(|connector| connector == "filesystem");
    match key {
        "connector" if value == "zookeeper" => {
            OptionTranslation::Refused("Flink has no ZooKeeper connector".into())
        }
        "csv.ignore-first-line" if value.eq_ignore_ascii_case("true") => OptionTranslation::Refused(
            "Flink would read the header of a CSV file as a row: use files without a header, and \
             remove this option"
                .into(),
        ),
        "csv.ignore-first-line" | "csv.skip-footer" | "source.inference.scan-size" => {
            OptionTranslation::Dropped
        }
        "csv.columns-by-name"
        | "csv.decimal-separator"
        | "csv.decimal-separator.except"
        | "csv.date-order"
        | "csv.missing-values"
        | "csv.charset"
        | "csv.sheet"
        | "json.multi-line" => OptionTranslation::Refused(format!(
            "Flink does not support '{key}': first convert the file to plain CSV or JSON with \
                 `streamkeeper sql` and --output"
        )),
        "json.timestamp-format.standard" if value == "ANY" => OptionTranslation::Refused(
            "Flink reads timestamps only in SQL or ISO-8601 format, without an offset".into(),
        ),
        "format" if ["apache", "nginx", "syslog"].contains(&value) => {
            OptionTranslation::Refused(format!("Flink has no format '{value}'"))
        }
        _ if ADDED_OPTIONS.contains(&key) => OptionTranslation::Dropped,
        "path" if is_files => path(value, directory),
        _ => OptionTranslation::Kept,
    }
}

fn path(value: &str, directory: &Path) -> OptionTranslation {
    if value.ends_with(".zip") {
        return OptionTranslation::Refused(
            "Flink cannot read .zip archives: unpack them, or compress the files with gzip".into(),
        );
    }
    if value.contains("://") || value.starts_with("file:") {
        return OptionTranslation::Kept;
    }
    let whole = absolute(value, directory);
    // The name of an existing file is literal, even if it looks like a glob.
    if !whole.contains(['*', '?']) || Path::new(&whole).exists() {
        return if whole == value { OptionTranslation::Kept } else { OptionTranslation::Changed(whole) };
    }
    let first = whole.find(['*', '?']).unwrap_or(whole.len());
    let parent = whole[..first].rfind('/').map_or("/", |end| if end == 0 { "/" } else { &whole[..end] });
    // Files under a matching directory are read too.
    let pattern = format!("{}(/.*)?", regular(&whole));
    OptionTranslation::Replaced(vec![
        ("path".into(), parent.into()),
        ("source.path.regex-pattern".into(), pattern),
    ])
}

/// Converts a glob with `*` and `?` to a Java regular expression.
fn regular(pattern: &str) -> String {
    let mut out = String::new();
    for character in pattern.chars() {
        match character {
            '*' => out.push_str("[^/]*"),
            '?' => out.push_str("[^/]"),
            c if "\\.+^$|()[]{}".contains(c) => out.extend(['\\', c]),
            c => out.push(c),
        }
    }
    out
}

/// Translates a configuration entry.
pub(super) fn key(key: &str, value: &str, directory: &Path) -> OptionTranslation {
    let change = |whole: String| {
        if whole == value { OptionTranslation::Kept } else { OptionTranslation::Changed(whole) }
    };
    if key.starts_with("streamkeeper.") || key.starts_with("java.") || ADDED_KEYS.contains(&key) {
        OptionTranslation::Dropped
    } else if DIRECTORY_KEYS.contains(&key) && !value.contains("://") && !value.starts_with("file:") {
        change(format!("file://{}", absolute(value, directory)))
    } else if key == "python.files" {
        let file = |file: &str| match file.trim() {
            file if file.is_empty() || file.contains("://") => file.to_owned(),
            file => absolute(file, directory),
        };
        change(value.split(',').map(file).collect::<Vec<_>>().join(","))
    } else {
        OptionTranslation::Kept
    }
}

/// Makes a path absolute. Removes `.`, and resolves `..` where it is known to mean the parent directory.
pub(super) fn absolute(path: &str, directory: &Path) -> String {
    let is_directory = path.ends_with('/') && path.len() > 1;
    let whole: std::path::PathBuf = directory.join(path).components().collect();
    format!("{}{}", whole.display(), if is_directory { "/" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_paths_are_made_absolute_for_flink() {
        let of = |value: &str| option(Some("filesystem"), "path", value, Path::new("/home/me"));
        assert_eq!(of("data/./a.csv"), OptionTranslation::Changed("/home/me/data/a.csv".into()));
        assert_eq!(of("/data"), OptionTranslation::Kept);
        assert_eq!(of("s3://bucket/a"), OptionTranslation::Kept);
        let pattern = |path: &str, pattern: &str| {
            OptionTranslation::Replaced(vec![
                ("path".into(), path.into()),
                ("source.path.regex-pattern".into(), pattern.into()),
            ])
        };
        assert_eq!(of("in/*/a?.csv"), pattern("/home/me/in", r"/home/me/in/[^/]*/a[^/]\.csv(/.*)?"));
        assert_eq!(of("/*.csv"), pattern("/", r"/[^/]*\.csv(/.*)?"));
        assert!(matches!(of("a.zip"), OptionTranslation::Refused(_)));
        assert_eq!(option(Some("jdbc"), "path", "a", Path::new("/")), OptionTranslation::Kept);
    }

    #[test]
    fn streamkeeper_only_options_are_dropped_unless_they_affect_rows() {
        let here = Path::new("/here");
        let of = |key: &str, value: &str| option(None, key, value, here);
        assert_eq!(of("seed", "1"), OptionTranslation::Dropped);
        assert_eq!(of("csv.ignore-first-line", "false"), OptionTranslation::Dropped);
        assert!(matches!(of("csv.ignore-first-line", "TRUE"), OptionTranslation::Refused(_)));
        assert!(matches!(of("csv.decimal-separator", ","), OptionTranslation::Refused(_)));
        assert!(matches!(of("connector", "zookeeper"), OptionTranslation::Refused(_)));
        assert_eq!(of("csv.null-literal", ""), OptionTranslation::Kept);
        assert_eq!(key("streamkeeper.data-plane-grace", "1 s", here), OptionTranslation::Dropped);
        let directory = key("execution.checkpointing.dir", "chk", here);
        assert_eq!(directory, OptionTranslation::Changed("file:///here/chk".into()));
        assert_eq!(key("execution.checkpointing.dir", "hdfs:///chk", here), OptionTranslation::Kept);
        assert_eq!(
            key("python.files", "a.py, /b.zip", here),
            OptionTranslation::Changed("/here/a.py,/b.zip".into())
        );
        assert_eq!(key("parallelism.default", "2", here), OptionTranslation::Kept);
    }
}
