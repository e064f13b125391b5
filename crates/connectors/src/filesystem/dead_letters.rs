//! Writes malformed records to a dead letter directory as JSON lines, which can be read as a table.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::json;
use streamkeeper_dataflow::api::bad_rows::{DeadLetterQueue, TableDeadLetters};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_files::path::is_remote;
use streamkeeper_text::base64;

/// The buffer is written once it exceeds this size.
const MAX_BUFFER_BYTES: usize = 1 << 20;

pub(super) type DeadLetters = TableDeadLetters<DeadLetterDirectory>;

pub(super) struct MalformedLine<'a> {
    pub(super) path: &'a Path,
    pub(super) line: Option<u64>,
    pub(super) record: &'a [u8],
}

pub(super) struct DeadLetterDirectory {
    directory: PathBuf,
    /// The unique name prefix of this writer's files.
    name: String,
    /// The local file, created on the first write.
    file: Option<File>,
    /// The number of objects written to the object store.
    object_count: u64,
    lines: Vec<u8>,
}

impl DeadLetterQueue for DeadLetterDirectory {
    type Record<'a> = MalformedLine<'a>;

    fn name(&self) -> String {
        self.directory.display().to_string()
    }

    /// A record that is not UTF-8 is stored as Base64 in a separate field.
    fn add(
        &mut self,
        MalformedLine { path, line, record }: MalformedLine<'_>,
        reason: &str,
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
        if self.lines.len() > MAX_BUFFER_BYTES { self.write() } else { Ok(()) }
    }

    fn flush(&mut self) -> OperatorResult<()> {
        if self.lines.is_empty() { Ok(()) } else { self.write() }
    }
}

impl DeadLetterDirectory {
    pub(super) fn new(directory: PathBuf) -> Self {
        static NEXT_WRITER_ID: AtomicU64 = AtomicU64::new(0);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let writer = NEXT_WRITER_ID.fetch_add(1, Ordering::Relaxed);
        let name = format!("unreadable-{now}-{:x}-{writer}", std::process::id());
        Self { directory, name, file: None, object_count: 0, lines: Vec::new() }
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
            let path = self.directory.join(format!("{}-{}.json", self.name, self.object_count));
            disk::write_remote(&path, String::from_utf8_lossy(&self.lines).into_owned())?;
            self.object_count += 1;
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

/// Finds the first invalid UTF-8 sequence, and returns the offsets of its line and of the sequence. A
/// character that is merely cut off counts only at the end of the file.
pub(super) fn find_invalid_utf8(bytes: &[u8], eof: bool) -> Option<(usize, usize)> {
    let error = std::str::from_utf8(bytes).err()?;
    let at = error.valid_up_to();
    // Ignore a truncated character, which may continue in the next read.
    if error.error_len().is_none() && !eof {
        return None;
    }
    Some((memchr::memrchr(b'\n', &bytes[..at]).map_or(0, |end| end + 1), at))
}
