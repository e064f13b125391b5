//! The SQL shell's history file, with one statement per line. Each is appended as soon as it is entered, so
//! concurrent or killed shells lose nothing.
//!
//! Invariant: only the user can read the file, and it holds at most [`MAX_ENTRIES`] entries plus those that
//! one shell adds.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use streamkeeper_files::private;

/// Maximum number of statements in the history.
pub(super) const MAX_ENTRIES: usize = 1000;

/// Maximum size of a statement that is saved in the history.
const MAX_ENTRY_BYTES: usize = 16 << 10;

/// Maximum number of bytes that are read from the history file. The shell never writes a larger one.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// The history file.
pub(super) struct History {
    path: PathBuf,
}

impl History {
    /// The default history path, in the XDG state directory.
    pub(super) fn default_path() -> Option<PathBuf> {
        Some(crate::local_secrets::state_directory()?.join("sql_history"))
    }

    /// Opens the file, which need not exist yet, and returns its entries, oldest first.
    pub(super) fn open(path: PathBuf) -> Result<(Self, Vec<String>), String> {
        Self::read(&path)
            .map(|entries| (Self { path: path.clone() }, entries))
            .map_err(|error| format!("cannot save the history in {}: {error}", path.display()))
    }

    /// Reads the newest entries. Trims a file that has grown too long, and creates a missing directory.
    fn read(path: &Path) -> std::io::Result<Vec<String>> {
        // Take the lock, because another shell may append to or trim the file.
        let _lock = private::turn(private::directory(path));
        let mut bytes = Vec::new();
        match File::open(path) {
            Ok(file) => drop(file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                private::create_dir_all(private::directory(path))?;
            }
            Err(error) => return Err(error),
        }

        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text.lines().collect();
        let retained = &lines[lines.len().saturating_sub(MAX_ENTRIES)..];
        if lines.len() > 2 * MAX_ENTRIES {
            private::write(path, (retained.join("\n") + "\n").as_bytes())?;
        }
        Ok(retained.iter().map(|line| decode(line)).collect())
    }

    /// Appends a statement to the file, unless it exceeds [`MAX_ENTRY_BYTES`].
    pub(super) fn add(&self, entry: &str) -> std::io::Result<()> {
        if entry.len() > MAX_ENTRY_BYTES {
            return Ok(());
        }
        let _lock = private::turn(private::directory(&self.path));
        let mut file = owner_only(OpenOptions::new().append(true).create(true)).open(&self.path)?;
        // Use a single write, because another shell may append concurrently.
        file.write_all(format!("{}\n", encode(entry)).as_bytes())
    }
}

/// Makes a new file accessible only to its owner, because statements may contain secrets.
fn owner_only(options: &mut OpenOptions) -> &mut OpenOptions {
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(options, 0o600);
    options
}

/// Escapes a statement so that it occupies one line.
fn encode(entry: &str) -> String {
    entry.replace('\\', "\\\\").replace('\n', "\\n").replace('\r', "")
}

fn decode(line: &str) -> String {
    let mut out = String::with_capacity(line.len());
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => match characters.next() {
                Some('n') => out.push('\n'),
                other => out.extend(other),
            },
            other => out.push(other),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_reloaded_and_oldest_entries_are_evicted() {
        let directory = tempfile::tempdir().expect("temp dir should be created");
        let path = directory.path().join("new/history");
        let (history, entries) = History::open(path.clone()).expect("history should open");
        assert!(entries.is_empty());

        let text = "SELECT '\\n',\n  'ü' ;";
        history.add(text).expect("entry should be added");
        history
            .add(&"x".repeat(MAX_ENTRY_BYTES + 1))
            .expect("oversized entry should be skipped without an error");
        assert_eq!(History::open(path.clone()).expect("history should open").1, [text]);

        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            assert_eq!(
                std::fs::metadata(&path).expect("file should exist").permissions().mode() & 0o777,
                0o600
            );
        }

        (0..2 * MAX_ENTRIES)
            .for_each(|i| history.add(&format!("SELECT {i};")).expect("entry should be added"));
        let retained = History::open(path.clone()).expect("history should open").1;
        assert_eq!((retained.len(), retained[0].as_str()), (MAX_ENTRIES, "SELECT 1000;"));
        let lines = std::fs::read_to_string(&path).expect("file should be readable").lines().count();
        assert_eq!(lines, MAX_ENTRIES, "the history file should be trimmed too");
    }

    #[test]
    fn unwritable_history_file_is_reported() {
        let directory = tempfile::tempdir().expect("temp dir should be created");
        let message =
            History::open(directory.path().to_owned()).err().expect("opening a directory should fail");
        assert!(message.contains("cannot save the history in"), "{message}");
    }
}
