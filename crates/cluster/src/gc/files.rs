//! Lists and deletes the files of checkpoint directories: `<directory>/<chain>/chk-<id>/<file>`. Anything
//! else in them is ignored.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use streamkeeper_dataflow::checkpoint::storage::name_on_disk;
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_files::disk;
use streamkeeper_files::metadata::{Kind, PathMetadata};
use streamkeeper_files::path::is_remote;

use super::claims::ChainLocation;

/// The files found for one checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CheckpointListing {
    pub(super) location: ChainLocation,
    pub(super) checkpoint: u64,
    pub(super) path: PathBuf,
    pub(super) files: Vec<CheckpointFile>,
    /// When the directory was last written to, milliseconds since 1970.
    pub(super) modified_ms: i64,
}

impl CheckpointListing {
    pub(super) fn has_manifest(&self) -> bool {
        self.files.iter().any(|file| file.name == "_metadata")
    }
}

/// One file of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CheckpointFile {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) modified_ms: i64,
}

/// Lists all checkpoints in a directory, complete or not. A missing directory has none.
pub(super) fn list(directory: &Path) -> io::Result<Vec<CheckpointListing>> {
    let mut found = Vec::new();
    for (chain_id, metadata) in entries(directory)? {
        let is_chain = chain_id.len() == 32 && chain_id.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_chain || metadata.kind != Kind::Directory {
            continue;
        }

        let chain_directory = directory.join(&chain_id);
        for (name, metadata) in entries(&chain_directory)? {
            let checkpoint = name.strip_prefix("chk-").and_then(|n| n.parse().ok());
            if let Some(checkpoint) = checkpoint
                && metadata.kind == Kind::Directory
            {
                let location =
                    ChainLocation { directory: directory.to_path_buf(), chain_id: chain_id.clone() };
                found.push(list_checkpoint(location, checkpoint, chain_directory.join(name), &metadata)?);
            }
        }
    }
    Ok(found)
}

fn list_checkpoint(
    location: ChainLocation,
    checkpoint: u64,
    path: PathBuf,
    metadata: &PathMetadata,
) -> io::Result<CheckpointListing> {
    let files = entries(&path)?.into_iter().filter(|(_, metadata)| metadata.kind == Kind::File);
    let mut files: Vec<CheckpointFile> = files
        .map(|(name, metadata)| CheckpointFile {
            name,
            bytes: metadata.length,
            modified_ms: modified_ms(&metadata),
        })
        .collect();
    files.sort_by(|a, b| a.name.cmp(&b.name));

    // An S3 directory is only a prefix, and has no modification time.
    let modified_ms = if is_remote(&path) { 0 } else { modified_ms(metadata) };
    Ok(CheckpointListing { location, checkpoint, path, files, modified_ms })
}

/// The modification time. An unknown one counts as the newest possible.
pub(super) fn modified_ms(metadata: &PathMetadata) -> i64 {
    let since = metadata.modified.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    since.and_then(|since| i64::try_from(since.as_millis()).ok()).unwrap_or(i64::MAX)
}

/// Lists a directory. A missing directory counts as empty.
pub(super) fn entries(directory: &Path) -> io::Result<Vec<(String, PathMetadata)>> {
    match disk::list(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed,
    }
}

/// Returns the paths of a checkpoint's manifest and of the files that it protects, relative to the checkpoint
/// chain. Returns `None` if the checkpoint does not exist.
///
/// # Errors
/// When the manifest cannot be read.
pub(super) fn referenced_files(
    location: &ChainLocation,
    checkpoint: u64,
) -> Result<Option<BTreeSet<String>>, String> {
    let name = format!("chk-{checkpoint}/_metadata");
    let path = location.directory.join(&location.chain_id).join(&name);
    let text = match disk::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| format!("{}: {error}", path.display()))?,
    };
    let manifest = Manifest::decode(&text).map_err(|reason| format!("{}: {reason}", path.display()))?;
    Ok(Some(manifest.protected_objects().into_iter().map(name_on_disk).chain([name]).collect()))
}

/// Deletes a file. A missing file is not an error.
pub(super) fn remove(file: &Path) -> io::Result<()> {
    match disk::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
