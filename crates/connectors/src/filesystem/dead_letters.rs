//! Writes malformed records to a dead letter directory as JSON lines, which can be read as a table.
//!
//! Invariant: they are on disk before the following rows are emitted. So none is lost, and some may be
//! duplicated after a restart.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::json;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_files::path::is_remote;
use streamkeeper_text::base64;

/// Maximum size of the write buffer, plus one record.
const MAX_BYTES: usize = 1 << 20;

pub(super) struct DeadLetters {
    directory: PathBuf,
    /// How the name of this writer's files begins, which no other has.
    name: String,
    /// A file of this machine, once there was a record.
    file: Option<File>,
    /// How many objects were written.
    objects: u64,
    lines: Vec<u8>,
    /// Since they were told.
    count: u64,
}

impl DeadLetters {
    pub(super) fn new(directory: PathBuf) -> Self {
        static WRITERS: AtomicU64 = AtomicU64::new(0);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let writer = WRITERS.fetch_add(1, Ordering::Relaxed);
        let name = format!("unreadable-{now}-{:x}-{writer}", std::process::id());
        Self { directory, name, file: None, objects: 0, lines: Vec::new(), count: 0 }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Adds a record, with its place and what is wrong with it. Bytes that are no text are in base64, in a field of their own.
    pub(super) fn add(
        &mut self,
        (path, line): (&Path, Option<u64>),
        reason: &str,
        record: &[u8],
    ) -> OperatorResult<()> {
        let (text, bytes) = match std::str::from_utf8(record) {
            Ok(text) => (Some(text), None),
            Err(_) => {
                let mut encoded = Vec::new();
                base64::encode(record, &mut encoded);
                (None, Some(String::from_utf8_lossy(&encoded).into_owned()))
            }
        };
        let path = path.to_string_lossy();
        let letter = json!({"path": path, "line": line, "reason": reason, "record": text, "bytes": bytes});
        self.lines.extend_from_slice(letter.to_string().as_bytes());
        self.lines.push(b'\n');
        self.count += 1;
        if self.lines.len() > MAX_BYTES { self.write() } else { Ok(()) }
    }

    /// Returns when they are written, and tells how many there were.
    pub(super) fn flush(&mut self) -> OperatorResult<u64> {
        if !self.lines.is_empty() {
            self.write()?;
        }
        Ok(std::mem::take(&mut self.count))
    }

    fn write(&mut self) -> OperatorResult<()> {
        self.try_write().map_err(|e| {
            let directory = self.directory.display();
            OperatorError::io(
                format!("cannot write a malformed record to the dead letter directory {directory}"),
                &e,
            )
        })?;
        self.lines.clear();
        Ok(())
    }

    fn try_write(&mut self) -> io::Result<()> {
        if is_remote(&self.directory) {
            let path = self.directory.join(format!("{}-{}.json", self.name, self.objects));
            disk::write_remote(&path, String::from_utf8_lossy(&self.lines).into_owned())?;
            self.objects += 1;
            return Ok(());
        }
        let file = match &mut self.file {
            Some(file) => file,
            none => {
                std::fs::create_dir_all(&self.directory)?;
                let path = self.directory.join(format!("{}.json", self.name));
                none.insert(OpenOptions::new().create_new(true).append(true).open(path)?)
            }
        };
        file.write_all(&self.lines)?;
        file.sync_data()
    }
}

/// The first line that is no UTF-8, and where it is wrong; `None`: there is none, or its end is not at hand yet.
pub(super) fn no_text(bytes: &[u8]) -> Option<(usize, usize)> {
    let error = std::str::from_utf8(bytes).err()?;
    let at = error.valid_up_to();
    // A character may go on behind the bytes at hand.
    error.error_len()?;
    Some((memchr::memrchr(b'\n', &bytes[..at]).map_or(0, |end| end + 1), at))
}
