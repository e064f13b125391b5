//! Lists a process's log files, and reads them in chunks.
//!
//! Invariant: only files in the process's log directory whose name starts with the process's name and a dot
//! are listed, and only listed files can be read. This rules out path traversal.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

/// Maximum number of files that are listed.
const MAX_FILES: usize = 1_000;

/// Maximum size of a chunk.
pub const MAX_CHUNK_BYTES: u64 = 1 << 20;

/// The log files of one process.
#[derive(Debug, Clone)]
pub struct LogFiles {
    directory: PathBuf,
    prefix: String,
}

/// The name, size and modification time of a log file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogFile {
    /// The file name.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// The modification time, in milliseconds since 1970.
    #[serde(rename = "mtime")]
    pub modified_ms: u64,
}

/// A chunk of a log file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogChunk {
    /// The chunk's content.
    pub bytes: Vec<u8>,
    /// The size of the whole file, in bytes.
    pub size: u64,
}

impl LogFiles {
    /// The log files of the process called `name`.
    pub fn new(directory: &Path, name: &str) -> Self {
        Self { directory: directory.to_owned(), prefix: format!("{name}.") }
    }

    /// The name of the log that is being written.
    pub fn log(&self) -> String {
        format!("{}log", self.prefix)
    }

    /// The name of the standard output file.
    pub fn out(&self) -> String {
        format!("{}out", self.prefix)
    }

    /// Lists the files, sorted by name.
    pub fn list(&self) -> Vec<LogFile> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            // `DirEntry::metadata` does not follow symbolic links, so links are skipped below.
            let Ok(metadata) = entry.metadata() else { continue };
            let (Ok(name), true) = (entry.file_name().into_string(), metadata.is_file()) else { continue };
            if !name.starts_with(&self.prefix) {
                continue;
            }
            let modified = metadata.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            let modified_ms = modified.map_or(0, |at| u64::try_from(at.as_millis()).unwrap_or(0));
            files.push(LogFile { name, size: metadata.len(), modified_ms });
            if files.len() == MAX_FILES {
                break;
            }
        }
        files.sort_by(|a, b| a.name.cmp(&b.name));
        files
    }

    /// Reads at most [`MAX_CHUNK_BYTES`] from `offset`. Past the end of the file, the chunk is empty.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] for a name that is not listed.
    pub fn read(&self, name: &str, offset: u64) -> io::Result<LogChunk> {
        if !self.list().iter().any(|file| file.name == name) {
            return Err(io::Error::new(io::ErrorKind::NotFound, format!("there is no log file {name}")));
        }
        let mut file = File::open(self.directory.join(name))?;
        let size = file.metadata()?.len();
        let mut bytes = Vec::new();
        if offset < size {
            file.seek(SeekFrom::Start(offset))?;
            file.take(MAX_CHUNK_BYTES).read_to_end(&mut bytes)?;
        }
        Ok(LogChunk { bytes, size })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_files_of_other_processes_are_not_read() {
        let directory = tempfile::tempdir().expect("a directory");
        let write = |name: &str| std::fs::write(directory.path().join(name), "one\ntwo\n").expect("written");
        for name in ["tm-1.log", "tm-1.log.1", "tm-10.log", "other.log"] {
            write(name);
        }
        std::fs::create_dir(directory.path().join("tm-1.d")).expect("made");

        let files = LogFiles::new(directory.path(), "tm-1");
        let names: Vec<String> = files.list().into_iter().map(|file| file.name).collect();
        assert_eq!(names, ["tm-1.log", "tm-1.log.1"]);

        assert_eq!(
            files.read(&files.log(), 4).expect("read"),
            LogChunk { bytes: b"two\n".to_vec(), size: 8 }
        );
        assert_eq!(files.read(&files.log(), 99).expect("read").bytes, b"");

        for name in ["other.log", "tm-10.log", "../x", "tm-1./../other.log", "", "tm-1.d", "/etc/passwd"] {
            assert_eq!(files.read(name, 0).expect_err(name).kind(), io::ErrorKind::NotFound);
        }
    }

    #[cfg(unix)]
    #[test]
    fn symbolic_link_is_not_followed() {
        let directory = tempfile::tempdir().expect("a directory");
        std::os::unix::fs::symlink("/etc/hostname", directory.path().join("tm-1.log")).expect("made");
        let files = LogFiles::new(directory.path(), "tm-1");
        assert!(files.list().is_empty() && files.read("tm-1.log", 0).is_err());
    }

    #[test]
    fn chunk_size_is_bounded() {
        let directory = tempfile::tempdir().expect("a directory");
        let length = MAX_CHUNK_BYTES as usize + 10;
        std::fs::write(directory.path().join("a.log"), vec![b'x'; length]).expect("written");
        let files = LogFiles::new(directory.path(), "a");
        assert_eq!(files.read("a.log", 0).expect("read").bytes.len() as u64, MAX_CHUNK_BYTES);
        assert_eq!(files.read("a.log", MAX_CHUNK_BYTES).expect("read").bytes.len(), 10);
    }
}
