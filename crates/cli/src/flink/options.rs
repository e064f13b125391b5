//! Translates what Flink does not understand in a script: Streamkeeper-only table options and configuration
//! keys, and relative file paths.
//!
//! Invariant: an option is dropped only if that does not change the rows that Flink computes from the same
//! input. Otherwise it is rejected.

use std::path::Path;

use streamkeeper_dataflow::config::RECOVERY_PATH;

/// How an option or configuration key is translated for Flink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OptionTranslation {
    /// Sent unchanged.
    Unchanged,
    /// Sent with a different value.
    Changed(String),
    /// Replaced by these options.
    Replaced(Vec<(String, String)>),
    /// Omitted, with a notice to the user.
    Dropped,
    /// The option is rejected for this reason. It cannot be omitted, because that would change Flink's
    /// result.
    Rejected(String),
}

/// Streamkeeper-only connector options that are safe to drop: they affect only the read rate, random
/// rows and unparsable rows.
const STREAMKEEPER_ONLY_OPTIONS: [&str; 5] =
    ["source.max-rows-per-second", "seed", "open-loop", "source.dead-letter.path", "scan.dead-letter.topic"];

/// Configuration keys that Flink does not have.
const STREAMKEEPER_ONLY_KEYS: [&str; 8] = [
    "env.log.format",
    "env.log.max-file-bytes",
    "high-availability.zookeeper.client.digest",
    "high-availability.zookeeper.client.sasl",
    "jobmanager.event-journal.max-bytes",
    "security.ssl.internal.ca",
    "security.ssl.internal.cert",
    "security.ssl.internal.key",
];

/// The configuration key that gives Streamkeeper's Flink library (`java/flink`) the ZooKeeper quorum.
pub(crate) const LIBRARY_QUORUM: &str = "streamkeeper.zookeeper.quorum";

/// The configuration key that gives Streamkeeper's Flink library the cluster's znode path, under which it
/// finds the configuration documents.
pub(crate) const LIBRARY_CLUSTER_PATH: &str = "streamkeeper.cluster-path";

/// Keys whose values are directories, which Flink requires as URIs.
const DIRECTORY_KEYS: [&str; 7] = [
    "execution.checkpointing.dir",
    "execution.checkpointing.savepoint-dir",
    RECOVERY_PATH,
    "savepoints.state.backend.fs.dir",
    "state.backend.fs.checkpointdir",
    "state.checkpoints.dir",
    "state.savepoints.dir",
];

/// Translates a table option. `connector` is the table's connector, if known. Relative paths resolve against
/// `directory`.
pub(super) fn translate_option(
    connector: Option<&str>,
    key: &str,
    value: &str,
    directory: &Path,
) -> OptionTranslation {
    let is_filesystem = connector.is_none_or(|connector| connector == "filesystem");
    match key {
        "csv.ignore-first-line" if value.eq_ignore_ascii_case("true") => OptionTranslation::Rejected(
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
        | "json.charset"
        | "canal-json.charset"
        | "debezium-json.charset"
        | "maxwell-json.charset"
        | "ogg-json.charset"
        | "csv.sheet"
        | "json.multi-line" => OptionTranslation::Rejected(format!(
            "Flink does not support '{key}': first convert the file to plain CSV or JSON with \
                 `streamkeeper sql` and --output"
        )),
        "json.timestamp-format.standard" if value == "ANY" => OptionTranslation::Rejected(
            "Flink reads timestamps only in SQL or ISO-8601 format, without an offset".into(),
        ),
        "format" if ["apache", "nginx", "syslog"].contains(&value) => {
            OptionTranslation::Rejected(format!("Flink has no format '{value}'"))
        }
        _ if STREAMKEEPER_ONLY_OPTIONS.contains(&key) => OptionTranslation::Dropped,
        "path" if is_filesystem => translate_path(value, directory),
        _ => OptionTranslation::Unchanged,
    }
}

fn translate_path(value: &str, directory: &Path) -> OptionTranslation {
    if value.ends_with(".zip") {
        return OptionTranslation::Rejected(
            "Flink cannot read .zip archives: unpack them, or compress the files with gzip".into(),
        );
    }
    if value.contains("://") || value.starts_with("file:") {
        return OptionTranslation::Unchanged;
    }

    let resolved = absolute_path(value, directory);
    // Treat the name of an existing file literally, even if it looks like a glob.
    if !resolved.contains(['*', '?']) || Path::new(&resolved).exists() {
        return if resolved == value {
            OptionTranslation::Unchanged
        } else {
            OptionTranslation::Changed(resolved)
        };
    }

    let first_wildcard = resolved.find(['*', '?']).unwrap_or(resolved.len());
    let parent = resolved[..first_wildcard]
        .rfind('/')
        .map_or("/", |end| if end == 0 { "/" } else { &resolved[..end] });
    // Also match the files under a matching directory.
    let pattern = format!("{}(/.*)?", glob_to_regex(&resolved));
    OptionTranslation::Replaced(vec![
        ("path".into(), parent.into()),
        ("source.path.regex-pattern".into(), pattern),
    ])
}

/// Converts a glob with `*` and `?` to a Java regular expression.
fn glob_to_regex(pattern: &str) -> String {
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
pub(super) fn translate_setting(key: &str, value: &str, directory: &Path) -> OptionTranslation {
    let translation_for = |resolved: String| {
        if resolved == value { OptionTranslation::Unchanged } else { OptionTranslation::Changed(resolved) }
    };
    if key.starts_with("streamkeeper.zookeeper.") || key == LIBRARY_CLUSTER_PATH {
        OptionTranslation::Unchanged
    } else if key.starts_with("streamkeeper.")
        || key.starts_with("java.")
        || STREAMKEEPER_ONLY_KEYS.contains(&key)
    {
        OptionTranslation::Dropped
    } else if DIRECTORY_KEYS.contains(&key) && !value.contains("://") && !value.starts_with("file:") {
        translation_for(format!("file://{}", absolute_path(value, directory)))
    } else if matches!(key, "python.files" | "python.archives" | "python.requirements") {
        let separator = if key == "python.requirements" { "#" } else { "," };
        let file = |file: &str| match file.trim() {
            file if file.is_empty() || file.contains("://") => file.to_owned(),
            file => absolute_path(file, directory),
        };
        translation_for(value.split(separator).map(file).collect::<Vec<_>>().join(separator))
    } else {
        OptionTranslation::Unchanged
    }
}

/// Makes a path absolute. Removes `.` components, but preserves `..` and a trailing slash.
pub(super) fn absolute_path(path: &str, directory: &Path) -> String {
    let is_directory = path.ends_with('/') && path.len() > 1;
    let resolved: std::path::PathBuf = directory.join(path).components().collect();
    format!("{}{}", resolved.display(), if is_directory { "/" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_paths_are_made_absolute_for_flink() {
        let translate =
            |value: &str| translate_option(Some("filesystem"), "path", value, Path::new("/home/me"));
        assert_eq!(translate("data/./a.csv"), OptionTranslation::Changed("/home/me/data/a.csv".into()));
        assert_eq!(translate("/data"), OptionTranslation::Unchanged);
        assert_eq!(translate("s3://bucket/a"), OptionTranslation::Unchanged);

        let pattern = |path: &str, pattern: &str| {
            OptionTranslation::Replaced(vec![
                ("path".into(), path.into()),
                ("source.path.regex-pattern".into(), pattern.into()),
            ])
        };
        assert_eq!(translate("in/*/a?.csv"), pattern("/home/me/in", r"/home/me/in/[^/]*/a[^/]\.csv(/.*)?"));
        assert_eq!(translate("/*.csv"), pattern("/", r"/[^/]*\.csv(/.*)?"));

        assert!(matches!(translate("a.zip"), OptionTranslation::Rejected(_)));
        assert_eq!(translate_option(Some("jdbc"), "path", "a", Path::new("/")), OptionTranslation::Unchanged);
    }

    #[test]
    fn streamkeeper_only_options_are_dropped_unless_they_affect_rows() {
        let working_dir = Path::new("/here");
        let translate = |key: &str, value: &str| translate_option(None, key, value, working_dir);
        assert_eq!(translate("seed", "1"), OptionTranslation::Dropped);
        assert_eq!(translate("csv.ignore-first-line", "false"), OptionTranslation::Dropped);
        assert!(matches!(translate("csv.ignore-first-line", "TRUE"), OptionTranslation::Rejected(_)));
        assert!(matches!(translate("csv.decimal-separator", ","), OptionTranslation::Rejected(_)));
        assert_eq!(translate("connector", "zookeeper"), OptionTranslation::Unchanged);
        assert_eq!(translate("csv.null-literal", ""), OptionTranslation::Unchanged);

        assert_eq!(
            translate_setting("streamkeeper.data-plane-grace", "1 s", working_dir),
            OptionTranslation::Dropped
        );
        let directory = translate_setting("execution.checkpointing.dir", "chk", working_dir);
        assert_eq!(directory, OptionTranslation::Changed("file:///here/chk".into()));
        assert_eq!(
            translate_setting("execution.checkpointing.dir", "hdfs:///chk", working_dir),
            OptionTranslation::Unchanged
        );

        assert_eq!(
            translate_setting("python.files", "a.py, /b.zip", working_dir),
            OptionTranslation::Changed("/here/a.py,/b.zip".into())
        );
        assert_eq!(translate_setting("parallelism.default", "2", working_dir), OptionTranslation::Unchanged);
    }
}
