//! Basic operations on local and object store paths: metadata, listing, reading whole files, and removal.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use futures_util::TryStreamExt;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};

use crate::bucket::{native_metadata, remove_native_directory, store, wait};
use crate::metadata::PathMetadata;
use crate::path::{Service, is_remote, service, sibling_path};

/// Returns the metadata of a path.
///
/// # Errors
/// When the path does not exist, or its metadata cannot be read.
pub fn about(path: &Path) -> io::Result<PathMetadata> {
    if !is_remote(path) {
        return Ok(PathMetadata::from_local(&std::fs::metadata(path)?));
    }
    if let Some(metadata) = native_metadata(path)? {
        return Ok(metadata);
    }

    let (store, key) = store(path)?;
    if !key.is_root() {
        let store = store.clone();
        let key = key.clone();
        match wait(async move { store.head(&key).await }) {
            Ok(found) => return Ok(PathMetadata::from_object_meta(&found)),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    // List the prefix to detect a directory. The listing also reveals whether the bucket exists.
    let prefix = Some(key.clone()).filter(|key| !key.is_root());
    let is_root = key.is_root();
    let first = wait(async move { store.list(prefix.as_ref()).try_next().await })?;
    if first.is_some() || is_root { Ok(PathMetadata::DIRECTORY) } else { Err(ErrorKind::NotFound.into()) }
}

/// Whether a path is a file or an object. Returns false on error.
pub fn is_file(path: &Path) -> bool {
    try_is_file(path).unwrap_or(false)
}

/// Whether a path is a file or an object.
///
/// # Errors
/// When the object store fails. Such a failure must not be mistaken for a missing object.
pub fn try_is_file(path: &Path) -> io::Result<bool> {
    if !is_remote(path) {
        return Ok(path.is_file());
    }
    let (store, key) = store(path)?;
    match wait(async move { store.head(&key).await }) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => found.map(|_| true),
    }
}

/// Whether the store enforces the preconditions of conditional writes. Creates and removes the object
/// `probe`.
///
/// # Errors
/// When a conditional write fails. If the store does not support it, the kind is `InvalidInput`.
pub fn enforces_write_conditions(probe: &Path) -> io::Result<bool> {
    write_object(probe, Vec::new(), false)?;

    let (store, key) = store(probe)?;
    let stale = object_store::UpdateVersion { e_tag: Some("\"0\"".into()), version: Some("1".into()) };
    let options = PutMode::Update(stale).into();
    let replaced = wait(async move { store.put_opts(&key, Vec::new().into(), options).await });
    // Ignore a failed removal, because a leftover empty probe object is harmless.
    let _ = remove_file(probe);

    match replaced {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(true),
        replaced => replaced.map(|_| false),
    }
}

/// Checks that a remote directory is reachable. It may be empty.
///
/// # Errors
/// When the bucket does not exist, or the server is unreachable or rejects the request.
pub fn check_remote(directory: &Path) -> io::Result<()> {
    match native_metadata(directory) {
        Ok(None) => {}
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        Ok(Some(_)) | Err(_) => return Ok(()),
    }

    let (store, key) = store(directory)?;
    wait(async move { store.list(Some(&key)).try_next().await }).map(drop)
}

/// The canonical form of a path. An object's path is already canonical.
///
/// # Errors
/// When there is no such file.
pub fn canonical(path: &Path) -> io::Result<PathBuf> {
    if is_remote(path) { Ok(path.to_owned()) } else { path.canonicalize() }
}

/// A file's content.
///
/// # Errors
/// When the file is missing or unreadable.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    if !is_remote(path) {
        return std::fs::read(path);
    }
    let (store, key) = store(path)?;
    wait(async move { store.get(&key).await?.bytes().await }).map(Vec::from)
}

/// A file's text.
///
/// # Errors
/// When the file is missing, unreadable or not UTF-8.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// Writes a whole object.
///
/// # Errors
/// When the request fails.
pub fn write_remote(path: &Path, text: String) -> io::Result<()> {
    write_object(path, text.into_bytes(), true).map(drop)
}

/// Writes bytes as a whole object. Unless `replaces` is set, returns false if the object exists. It also
/// returns false if this call created the object but the response was lost.
///
/// # Errors
/// When the request fails.
pub fn write_object(path: &Path, bytes: Vec<u8>, replaces: bool) -> io::Result<bool> {
    let (store, key) = store(path)?;
    let mode = if replaces { PutMode::Overwrite } else { PutMode::Create };
    match wait(async move { store.put_opts(&key, bytes.into(), mode.into()).await }) {
        Err(error) if !replaces && error.kind() == ErrorKind::AlreadyExists => Ok(false),
        written => written.map(|_| true),
    }
}

/// Removes a file. Removing a missing object succeeds, because S3 does not report it.
///
/// # Errors
/// When a local file is missing, or the removal fails.
pub fn remove_file(path: &Path) -> io::Result<()> {
    if !is_remote(path) {
        return std::fs::remove_file(path);
    }
    let (store, key) = store(path)?;
    match wait(async move { store.delete(&key).await }) {
        Err(error) if error.kind() == ErrorKind::NotFound && service(path) != Some(Service::S3) => Ok(()),
        removed => removed,
    }
}

/// Removes files of one file system or bucket, with bulk requests where the store has them. A missing file counts as
/// removed.
///
/// # Errors
/// The first failure. The other files are still removed.
pub fn remove_files(paths: &[PathBuf]) -> io::Result<()> {
    let Some(first) = paths.first().filter(|first| is_remote(first)) else {
        let errors: Vec<_> = paths.iter().filter_map(|path| std::fs::remove_file(path).err()).collect();
        return errors.into_iter().find(|error| error.kind() != ErrorKind::NotFound).map_or(Ok(()), Err);
    };

    let (bucket, _) = store(first)?;
    let keys = paths.iter().map(|path| Ok(store(path)?.1)).collect::<io::Result<_>>()?;
    wait(async move { delete_objects(&*bucket, keys).await })
}

/// Lists all objects below a prefix, at any depth.
///
/// # Errors
/// When the store fails.
pub async fn list_objects(
    store: &dyn ObjectStore,
    prefix: &object_store::path::Path,
) -> object_store::Result<Vec<ObjectMeta>> {
    store.list(Some(prefix)).try_collect().await
}

/// Deletes objects, with bulk requests where the store has them. A missing object counts as deleted.
///
/// # Errors
/// The first failure. The other objects are still deleted.
pub async fn delete_objects(
    store: &dyn ObjectStore,
    keys: Vec<object_store::path::Path>,
) -> object_store::Result<()> {
    let mut results = store.delete_stream(Box::pin(futures_util::stream::iter(keys.into_iter().map(Ok))));
    let mut outcome = Ok(());
    loop {
        match results.try_next().await {
            Ok(None) => return outcome,
            Ok(Some(_)) | Err(object_store::Error::NotFound { .. }) => {}
            Err(error) => outcome = outcome.and(Err(error)),
        }
    }
}

/// Removes an empty directory. This is a no-op in a bucket, where a prefix disappears with its objects.
///
/// # Errors
/// When the directory is not empty, or cannot be removed.
pub fn remove_directory(path: &Path) -> io::Result<()> {
    if is_remote(path) { remove_native_directory(path, false).map(drop) } else { std::fs::remove_dir(path) }
}

/// Removes a remote directory with everything below it. A missing one counts as removed.
///
/// # Errors
/// When a request fails.
pub fn remove_remote_tree(directory: &Path) -> io::Result<()> {
    if remove_native_directory(directory, true)? {
        return Ok(());
    }
    all_below(directory)?.iter().try_for_each(|(object, _)| remove_file(object))
}

/// Lists a directory's entries by name.
///
/// # Errors
/// When the directory cannot be read, or is local and missing.
pub fn list(directory: &Path) -> io::Result<Vec<(String, PathMetadata)>> {
    if !is_remote(directory) {
        let mut entries = Vec::new();
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            match entry.metadata() {
                Ok(metadata) => entries.push((name, PathMetadata::from_local(&metadata))),
                // Skip an entry that was deleted during the listing.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        return Ok(entries);
    }
    let (store, key) = store(directory)?;
    let listed = wait(async move { store.list_with_delimiter(Some(&key)).await })?;
    let name = |key: &object_store::path::Path| key.filename().unwrap_or_default().to_owned();
    let directories = listed.common_prefixes.iter().map(|key| (name(key), PathMetadata::DIRECTORY));
    let files =
        listed.objects.iter().map(|object| (name(&object.location), PathMetadata::from_object_meta(object)));
    Ok(directories.chain(files).collect())
}

/// Lists all objects below a remote prefix, in the order of their keys.
///
/// # Errors
/// When the objects cannot be listed.
pub fn all_below(prefix: &Path) -> io::Result<Vec<(PathBuf, PathMetadata)>> {
    let (store, key) = store(prefix)?;
    let found: Vec<ObjectMeta> = wait(async move { store.list(Some(&key)).try_collect().await })?;
    // Skip the empty objects that web consoles create as directory markers.
    let is_directory = |index: usize| {
        let below = |next: &ObjectMeta| next.location.prefix_matches(&found[index].location);
        found[index].size == 0 && found.get(index + 1).is_some_and(below)
    };
    let objects = found.iter().enumerate().filter(|(index, _)| !is_directory(*index));
    Ok(objects
        .map(|(_, object)| {
            (sibling_path(prefix, object.location.as_ref()), PathMetadata::from_object_meta(object))
        })
        .collect())
}
