//! Packs a job's files into chunks, and extracts them again.
//!
//! The content of a directory is the postcard encoding of its files' relative paths and bytes, sorted by path.
//! Invariants: equal files have equal chunks. Extraction verifies every digest, and writes only below its
//! destination.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Component, Path, PathBuf};

use streamkeeper_coordination::jobs::{FileKind, JobFile};
use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_files::disk;

/// Maximum size of a chunk. In Base64 it fits the body of a REST request.
pub(super) const MAX_CHUNK_BYTES: usize = 2 << 20;

pub(crate) fn digest(chunk: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, chunk))
}

/// A job's file with its content, ready for upload.
#[derive(Debug)]
pub struct PackedFile {
    file: JobFile,
    content: Vec<u8>,
}

impl PackedFile {
    /// Packs a single file.
    pub fn new(kind: FileKind, path: PathBuf, content: Vec<u8>) -> Self {
        let chunks = content.chunks(MAX_CHUNK_BYTES).map(digest).collect();
        Self { file: JobFile { kind, path, chunks }, content }
    }

    /// Packs files of the directory `path`, given by their relative paths.
    ///
    /// # Errors
    /// When they cannot be encoded.
    pub fn modules(path: PathBuf, files: &BTreeMap<String, Vec<u8>>) -> Result<Self, ConfigError> {
        let content = postcard::to_vec(files).map_err(|error| error.to_string())?;
        Ok(Self::new(FileKind::PythonModules, path, content))
    }

    /// The entry for the job's spec.
    pub fn file(&self) -> &JobFile {
        &self.file
    }

    /// Each chunk with its digest.
    pub fn chunks(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.file.chunks.iter().map(String::as_str).zip(self.content.chunks(MAX_CHUNK_BYTES))
    }
}

/// Copies a file from a chunk store into an empty directory. Returns the path to use instead of the
/// original path.
///
/// # Errors
/// When a chunk is missing or corrupt, or the copy cannot be written.
pub fn extract(file: &JobFile, store: &Path, directory: &Path) -> io::Result<PathBuf> {
    if file.kind != FileKind::PythonModules {
        let copy =
            directory.join(file.path.file_name().ok_or_else(|| corruption_error("it has no file name"))?);
        copy_chunks(file, store, &mut File::create(&copy)?)?;
        return Ok(copy);
    }

    let mut content = Vec::new();
    copy_chunks(file, store, &mut content)?;
    let files: Vec<(&str, &[u8])> = postcard::from_bytes(&content).map_err(corruption_error)?;
    for (name, bytes) in files {
        if name.is_empty() || !Path::new(name).components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(corruption_error(format!("`{name}` is not a path within the directory")));
        }
        let path = directory.join(name);
        std::fs::create_dir_all(path.parent().unwrap_or(directory))?;
        std::fs::write(path, bytes)?;
    }
    Ok(directory.to_owned())
}

fn copy_chunks(file: &JobFile, store: &Path, to: &mut impl Write) -> io::Result<()> {
    for name in &file.chunks {
        let path = store.join(name);
        let chunk = disk::read(&path)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
        if digest(&chunk) != *name {
            return Err(corruption_error(format!("{} does not match its digest", path.display())));
        }
        to.write_all(&chunk)?;
    }
    Ok(())
}

fn corruption_error(reason: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store_and_extract(packed: &PackedFile, corruption: &[u8]) -> io::Result<(tempfile::TempDir, PathBuf)> {
        let store = tempfile::tempdir()?;
        let directory = tempfile::tempdir()?;
        for (name, chunk) in packed.chunks() {
            std::fs::write(store.path().join(name), [chunk, corruption].concat())?;
        }
        let copy = extract(packed.file(), store.path(), directory.path())?;
        Ok((directory, copy))
    }

    #[test]
    fn multi_chunk_file_is_extracted_unless_a_chunk_is_corrupt() {
        let content = [vec![1; MAX_CHUNK_BYTES], vec![2; 5]].concat();
        let packed = PackedFile::new(FileKind::Jar, "/home/ann/shop.jar".into(), content.clone());
        assert_eq!(packed.file().chunks.len(), 2);
        let (_directory, copy) = store_and_extract(&packed, b"").expect("intact");
        assert!(copy.ends_with("shop.jar") && std::fs::read(copy).expect("written") == content);
        assert_eq!(store_and_extract(&packed, b"x").expect_err("corrupt").kind(), ErrorKind::InvalidData);
    }

    #[test]
    fn module_paths_cannot_escape_their_directory() {
        let pack = |name: &str| {
            PackedFile::modules("/jobs".into(), &BTreeMap::from([(name.to_owned(), b"x = 1".to_vec())]))
        };
        let (_directory, copy) =
            store_and_extract(&pack("shop/tax.py").expect("packed"), b"").expect("intact");
        assert_eq!(std::fs::read(copy.join("shop/tax.py")).expect("written"), b"x = 1");
        for name in ["", "..", "shop/../.."] {
            let error = store_and_extract(&pack(name).expect("packed"), b"").expect_err("rejected");
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{name}");
        }
    }
}
