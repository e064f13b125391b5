//! The audit log: one JSON line per request that changes something, per request that is denied to a client
//! that presented credentials, and per request that matches no route.
//!
//! Invariants: request bodies and passwords are never logged, because they are secrets. Rejected requests go
//! to separate files, so a client without write access cannot rotate other users' changes out of the log.
//! Line length is bounded, whatever the client sends.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use streamkeeper_coordination::catalog::Change;
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_diagnostics::warn;
use streamkeeper_files::private;
use streamkeeper_text::one_line;

use streamkeeper_cluster_common::logs::RotatingFile;

/// Files that record changes are retained for this long, up to [`MAX_RETAINED_FILES`] files.
const RETENTION: Duration = Duration::from_secs(90 * 24 * 60 * 60);
const MAX_RETAINED_FILES: usize = 100;

/// Client-supplied text is truncated to this many characters.
const MAX_FIELD_CHARS: usize = 300;

/// An audit log line names at most this many affected objects, and only counts the rest.
const MAX_OBJECTS: usize = 100;

/// Location and rotation limits of the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditOptions {
    /// The current file. Rotated files have a numeric suffix. Rejected requests go to a sibling file with
    /// `refused` before its extension.
    pub path: PathBuf,
    /// Maximum size of one file.
    pub max_bytes: u64,
    /// Number of rotated files to retain.
    pub kept: usize,
}

/// One line of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AuditEntry {
    /// The time of the response, in milliseconds since 1970.
    pub time_ms: i64,
    /// The user name; empty if it is unknown.
    pub user: String,
    /// The user's role.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub role: &'static str,
    /// The client's address, as `HOST:PORT`.
    pub from: String,
    /// The original client, as reported by the JobManager that forwarded the request.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub forwarded_for: String,
    /// The client's user agent.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub agent: String,
    /// The request's method.
    pub method: String,
    /// The request's path.
    pub path: String,
    /// The response's status code.
    pub status: u16,
}

/// An entry with the objects that its request affected.
#[derive(Serialize)]
struct AuditLine {
    #[serde(flatten)]
    entry: AuditEntry,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    objects: Vec<String>,
}

/// Names a catalog change in the audit log, such as `drop default_database.orders`.
pub fn catalog_object(change: &Change) -> String {
    let (name, has_content, version) = match change {
        Change::Database { database, content, version } => {
            (format!("database {database}"), content.is_some(), version)
        }
        Change::Object { database, object, content, version } => {
            (format!("{database}.{object}"), content.is_some(), version)
        }
    };
    let action = match (has_content, version) {
        (false, _) => "drop",
        (true, None) => "create",
        (true, Some(_)) => "alter",
    };
    format!("{action} {name}")
}

/// Appends entries to the audit log's files, and rotates them.
#[derive(Debug)]
pub struct AuditLogWriter {
    accepted_log: Mutex<RotatingFile>,
    /// The log of rejected requests. `None` if it cannot be created next to the main file, as with
    /// `/dev/stdout`.
    rejected_log: Option<Mutex<RotatingFile>>,
}

impl AuditLogWriter {
    /// Opens the audit log for appending.
    ///
    /// # Errors
    /// When it cannot be opened for writing.
    pub fn open(options: &AuditOptions) -> io::Result<Self> {
        let AuditOptions { path, max_bytes, kept } = options;
        if let Some(directory) = path.parent().filter(|directory| *directory != Path::new("")) {
            private::create_dir_all(directory)?;
        }

        let accepted_log =
            RotatingFile::open(path, *max_bytes, *kept)?.keeping_for(RETENTION, MAX_RETAINED_FILES);
        let rejected_log =
            RotatingFile::open(&rejected_log_path(path), *max_bytes, *kept).inspect_err(|error| {
                warn!(
                    Retry,
                    "rejected requests are recorded in this log instead, because {} cannot be written: \
                 {error}",
                    rejected_log_path(path).display()
                );
            });
        Ok(Self { accepted_log: Mutex::new(accepted_log), rejected_log: rejected_log.ok().map(Mutex::new) })
    }

    /// Logs a request, to the separate file of rejected requests if `is_rejected`. Call this before sending
    /// the response.
    pub fn write(&self, entry: &AuditEntry, is_rejected: bool) {
        self.write_with_objects(entry, &[], is_rejected);
    }

    /// Writes a line that names the tables and jobs that the request affected.
    pub fn write_with_objects(&self, entry: &AuditEntry, objects: &[String], is_rejected: bool) {
        let truncate = |text: &str| match text.char_indices().nth(MAX_FIELD_CHARS) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text.to_owned(),
        };
        let entry = AuditEntry {
            method: truncate(&entry.method),
            path: truncate(&hidden(&entry.path)),
            user: truncate(&entry.user),
            ..entry.clone()
        };
        let omitted = objects.len().checked_sub(MAX_OBJECTS).filter(|omitted| *omitted > 0);
        let objects = objects.iter().take(MAX_OBJECTS).map(|object| truncate(&hidden(object)));
        let line = AuditLine {
            entry,
            objects: objects.chain(omitted.map(|count| format!("{count} more"))).collect(),
        };

        // Serialization cannot fail: every field is representable in JSON.
        let line = one_line(&serde_json::to_string(&line).unwrap_or_default()).into_owned() + "\n";
        let file = if is_rejected { self.rejected_log.as_ref() } else { Some(&self.accepted_log) };
        let Some(file) = file else { return warn!(NoEffect, "refused: {}", line.trim_end()) };

        let mut file = file.lock();
        if let Err(error) = file.append(line.as_bytes()) {
            tracing::error!(
                "cannot write a request to the audit log {}: {error}: {line}",
                file.path().display()
            );
        }
    }
}

/// The path for rejected requests: `a.audit.refused.jsonl` for `a.audit.jsonl`.
fn rejected_log_path(path: &Path) -> PathBuf {
    let extension =
        path.extension().map_or_else(String::new, |extension| format!(".{}", extension.to_string_lossy()));
    path.with_extension(format!("refused{extension}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_requests_do_not_rotate_changes_out_of_the_log() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("a.audit.jsonl");
        let audit = AuditLogWriter::open(&AuditOptions { path: path.clone(), max_bytes: 2_000, kept: 1 })
            .expect("opened");
        let entry = |path: String| AuditEntry {
            time_ms: 1,
            user: "ann".into(),
            role: "see",
            from: "127.0.0.1:1".into(),
            forwarded_for: String::new(),
            agent: String::new(),
            method: "POST".into(),
            path,
            status: 403,
        };

        audit.write(&entry("/jobs".into()), false);
        for _ in 0..100 {
            let method = "M".repeat(60_000);
            audit.write(&AuditEntry { method, ..entry("ü".repeat(60_000)) }, true);
        }

        assert_eq!(std::fs::read_to_string(&path).expect("read").lines().count(), 1);
        let rejected_log =
            std::fs::read_to_string(directory.path().join("a.audit.refused.jsonl")).expect("read");
        assert!(
            rejected_log.len() < 2_001
                && rejected_log.lines().all(|line| line.len() < 1_200 && line.contains("ü…\""))
        );

        // Rotation retains recent files, even beyond the configured limit of one rotated file.
        for _ in 0..60 {
            audit.write(&entry("/jobs".into()), false);
        }

        let lines = |path: &Path| std::fs::read_to_string(path).expect("read").lines().count();
        let files = streamkeeper_cluster_common::logs::generations(&path, 99);
        assert!(files.len() > 2, "{files:?}");
        assert_eq!(files.iter().map(|file| lines(file)).sum::<usize>(), 61);
    }
}
