//! An object store backed by a local directory, which creates directories with owner-only permissions.

use std::fmt;
use std::ops::Range;
use std::path::Path as FilePath;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result,
};

use crate::private;

/// A local object store that creates directories with owner-only permissions.
#[derive(Debug)]
struct OwnDirectory(LocalFileSystem);

/// Opens a directory as an object store, creating it if necessary. Writes are durable when they return. With
/// `cleans_up`, directories that become empty are removed.
///
/// # Errors
/// When the directory cannot be created or read.
pub fn own_directory(path: &FilePath, cleans_up: bool) -> std::io::Result<Arc<dyn ObjectStore>> {
    private::create_dir_all(path)?;
    let store = LocalFileSystem::new_with_prefix(path).map_err(std::io::Error::other)?;
    Ok(Arc::new(OwnDirectory(store.with_fsync(true).with_automatic_cleanup(cleans_up))))
}

impl OwnDirectory {
    /// Creates the parent directories, which the store itself would create world-readable.
    fn create_parents(&self, location: &Path) -> Result<()> {
        let path = self.0.path_to_filesystem(location)?;
        let directory = path.parent().filter(|directory| !directory.is_dir());
        let created = directory.map_or(Ok(()), private::create_dir_all);
        created.map_err(|error| Error::Generic { store: "directory", source: Box::new(error) })
    }
}

impl fmt::Display for OwnDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[async_trait]
impl ObjectStore for OwnDirectory {
    async fn put_opts(&self, to: &Path, content: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.create_parents(to)?;
        self.0.put_opts(to, content, options).await
    }

    async fn put_multipart_opts(
        &self,
        to: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.create_parents(to)?;
        self.0.put_multipart_opts(to, options).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.create_parents(to)?;
        self.0.copy_opts(from, to, options).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.create_parents(to)?;
        self.0.rename_opts(from, to, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.0.get_opts(location, options).await
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.0.get_ranges(location, ranges).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.0.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.0.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.0.list_with_delimiter(prefix).await
    }
}
