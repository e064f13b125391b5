//! `python.archives`: data files, such as models, that Python UDFs open relative to their working directory.
//!
//! The workers of a runtime share one temporary directory. The workers unpack the archives, because Python
//! supports their formats.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::udf::ScratchDirectory;

/// An entry of `python.archives`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Archive {
    pub path: PathBuf,
    /// The name of the directory to unpack it into.
    pub target: String,
}

impl Archive {
    /// Parses a comma-separated list of `FILE` or `FILE#TARGET`. Relative paths are resolved against `base_dir`.
    pub fn parse_list(list: &str, base_dir: &Path) -> Vec<Self> {
        let mut archives = Vec::new();
        for entry in list.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let file_name = entry.rsplit('/').next().unwrap_or(entry);
            let (file, target) = entry.split_once('#').unwrap_or((entry, file_name));
            let file = file.strip_prefix("file://").or(file.strip_prefix("file:")).unwrap_or(file);
            archives.push(Self { path: base_dir.join(file), target: target.to_owned() });
        }
        archives
    }
}

/// The directory with the unpacked archives. It is created for the first worker.
#[derive(Debug, Default)]
pub(super) struct WorkingDirectory {
    archives: Vec<Archive>,
    parent: PathBuf,
    directory: Mutex<Option<ScratchDirectory>>,
}

impl WorkingDirectory {
    pub(super) fn new(archives: Vec<Archive>, parent: PathBuf) -> Self {
        Self { archives, parent, directory: Mutex::default() }
    }

    pub(super) fn archives(&self) -> &[Archive] {
        &self.archives
    }

    /// The payload of the request that changes a worker's working directory. `None` if there are no archives.
    pub(super) fn request(&self) -> Result<Option<String>, String> {
        if self.archives.is_empty() {
            return Ok(None);
        }

        let mut directory = self.directory.lock();
        let directory = match &mut *directory {
            Some(directory) => directory,
            absent => absent.insert(create_directory(&self.parent)?),
        };

        let mut fields = vec![directory.path().to_string_lossy()];
        for Archive { path, target } in &self.archives {
            fields.extend([path.to_string_lossy(), target.into()]);
        }
        Ok(Some(fields.join("\0")))
    }
}

fn create_directory(parent: &Path) -> Result<ScratchDirectory, String> {
    ScratchDirectory::create(parent, "streamkeeper-python-").map_err(|error| {
        format!("cannot unpack 'python.archives' in {}: {error}. Set 'io.tmp.dirs'", parent.display())
    })
}
