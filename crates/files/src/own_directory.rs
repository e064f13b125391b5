//! An object store backed by a local directory, which creates directories with owner-only permissions.
//!
//! Invariant: while the directory lacks its [identity](crate::identity), nothing is written or deleted, and no file
//! is reported as absent. A write checks before and after, because the disk can go in between.

use std::fmt;
use std::ops::Range;
use std::path::{Path as FilePath, PathBuf};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result,
};

use crate::{identity, private};

/// A local object store that creates directories with owner-only permissions.
#[derive(Debug)]
struct OwnDirectory {
    path: PathBuf,
    /// Whether directories that become empty are removed.
    cleans_up: bool,
    /// The underlying store. It is opened on first use, because opening requires the directory to exist.
    store: OnceLock<LocalFileSystem>,
}

/// Opens a directory as an object store, creating it if necessary. Writes are durable when they return. With
/// `cleans_up`, directories that become empty are removed.
///
/// # Errors
/// When the directory cannot be created or read.
pub fn own_directory(path: &FilePath, cleans_up: bool) -> std::io::Result<Arc<dyn ObjectStore>> {
    let directory = OwnDirectory { path: path.to_owned(), cleans_up, store: OnceLock::new() };
    directory.open()?;
    Ok(Arc::new(directory))
}

/// Like [`own_directory`], for a directory that may be inaccessible now. Each request tries to open it.
pub fn lazy_own_directory(path: &FilePath, cleans_up: bool) -> Arc<dyn ObjectStore> {
    Arc::new(OwnDirectory { path: path.to_owned(), cleans_up, store: OnceLock::new() })
}

fn directory_error(error: std::io::Error) -> Error {
    Error::Generic { store: "directory", source: Box::new(error) }
}

impl OwnDirectory {
    fn open(&self) -> std::io::Result<&LocalFileSystem> {
        if let Some(store) = self.store.get() {
            return Ok(store);
        }
        private::create_dir_all(&self.path)?;
        let store = LocalFileSystem::new_with_prefix(&self.path).map_err(std::io::Error::other)?;
        Ok(self.store.get_or_init(|| store.with_fsync(true).with_automatic_cleanup(self.cleans_up)))
    }

    fn store(&self) -> Result<&LocalFileSystem> {
        self.open().map_err(directory_error)
    }

    /// The store, for a request that must not reach another disk.
    fn verified_store(&self) -> Result<&LocalFileSystem> {
        identity::check(&self.path).map_err(directory_error)?;
        self.store()
    }

    /// Passes on the result of a request, unless it may come from another disk.
    fn verified<T>(&self, result: Result<T>) -> Result<T> {
        identity::check(&self.path).map_err(directory_error)?;
        result
    }

    /// Creates the parent directories, which the store itself would create world-readable.
    fn create_parents(&self, location: &Path) -> Result<()> {
        let path = self.verified_store()?.path_to_filesystem(location)?;
        let directory = path.parent().filter(|directory| !directory.is_dir());
        let created = directory.map_or(Ok(()), private::create_dir_all_unchecked);
        created.map_err(directory_error)
    }
}

impl fmt::Display for OwnDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())
    }
}

#[async_trait]
impl ObjectStore for OwnDirectory {
    async fn put_opts(&self, to: &Path, content: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.create_parents(to)?;
        self.verified(self.store()?.put_opts(to, content, options).await)
    }

    async fn put_multipart_opts(
        &self,
        to: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.create_parents(to)?;
        self.verified(self.store()?.put_multipart_opts(to, options).await)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.create_parents(to)?;
        self.verified(self.store()?.copy_opts(from, to, options).await)
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.create_parents(to)?;
        self.verified(self.store()?.rename_opts(from, to, options).await)
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.store()?.get_opts(location, options).await.or_else(|error| self.verified(Err(error)))
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.store()?.get_ranges(location, ranges).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        match self.verified_store() {
            Ok(store) => store.delete_stream(locations),
            Err(error) => Box::pin(stream::iter([Err(error)])),
        }
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let path = self.path.clone();
        let final_check = std::iter::once_with(move || identity::check(&path).err()).flatten();
        let final_check = stream::iter(final_check.map(|error| Err(directory_error(error))));
        match self.verified_store() {
            Ok(store) => Box::pin(store.list(prefix).chain(final_check)),
            Err(error) => Box::pin(stream::iter([Err(error)])),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.verified(self.verified_store()?.list_with_delimiter(prefix).await)
    }
}
