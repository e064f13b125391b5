//! Implements `ObjectStore` for one HDFS cluster.

use std::collections::HashMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;
use object_store::{
    CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use streamkeeper_hdfs::{Client, FileAccess, FileReader, FileStatus, FileWriter};

use super::connection::Connection;
use super::staging::{self, file_version};
use crate::metadata::PathMetadata;
use crate::responses::wait;
use crate::settings::Settings;
use crate::tag;

/// Maximum size of one read request. A failed request is repeated as a whole.
const MAX_READ_BYTES: usize = 8 << 20;
const MAX_CONCURRENT_DELETIONS: usize = 8;

/// The client for one HDFS cluster. Clones share their connection.
#[derive(Clone)]
pub(crate) struct HdfsStore {
    pub(super) connection: Arc<Connection>,
    /// The files of the uploads that this process is writing, by upload id. A write removes its file from the
    /// map, and puts it back only on success.
    pub(super) open_uploads: Arc<Mutex<HashMap<String, Option<FileWriter>>>>,
    /// Directories below this one are removed with their last file. Directories elsewhere are retained,
    /// because they may carry permissions and quotas.
    owned_directory: Option<Key>,
}

/// The absolute path of a key.
pub(super) fn absolute_path(key: &Key) -> String {
    format!("/{key}")
}

pub(super) fn put_result(e_tag: Option<String>) -> PutResult {
    PutResult { e_tag, version: None, extensions: Default::default() }
}

/// Wraps an I/O error in the `object_store::Error` variant that matches its kind.
pub(super) fn to_store(path: &str, error: io::Error) -> object_store::Error {
    let path = path.to_owned();
    match error.kind() {
        ErrorKind::NotFound => object_store::Error::NotFound { path, source: error.into() },
        ErrorKind::AlreadyExists => object_store::Error::AlreadyExists { path, source: error.into() },
        _ => object_store::Error::Generic { store: "HDFS", source: error.into() },
    }
}

fn object_meta(key: &Key, status: &FileStatus) -> ObjectMeta {
    ObjectMeta {
        location: key.clone(),
        last_modified: chrono::DateTime::from_timestamp_millis(status.modified_ms as i64).unwrap_or_default(),
        size: status.length,
        e_tag: Some(file_version(status)),
        version: None,
    }
}

async fn file_status(client: &Client, path: &str) -> io::Result<FileStatus> {
    let status = client.status(path).await?;
    if status.is_directory {
        Err(io::Error::new(ErrorKind::NotFound, format!("{path} is a directory")))
    } else {
        Ok(status)
    }
}

/// Opens a file, and returns the status of the version that was opened.
async fn open(client: Arc<Client>, path: String) -> io::Result<(FileStatus, FileReader)> {
    let status = file_status(&client, &path).await?;
    let reader = FileReader::open(client.clone(), &path).await?;
    if file_status(&client, &path).await?.inode != status.inode {
        return Err(io::Error::other(format!("{path} was replaced while it was opened")));
    }
    Ok((status, reader))
}

impl HdfsStore {
    pub(crate) fn new(authority: &str, settings: &Settings) -> io::Result<Self> {
        let connection = Arc::new(Connection::new(authority, settings)?);
        Ok(Self { connection, open_uploads: Arc::default(), owned_directory: None })
    }

    /// Returns this client as an object store, which removes empty directories below `owned_directory`, and makes
    /// its files private.
    pub(crate) fn to_object_store(&self, owned_directory: Option<Key>) -> Arc<dyn ObjectStore> {
        Arc::new(Self { owned_directory, ..self.clone() })
    }

    pub(super) fn file_access(&self) -> FileAccess {
        if self.owned_directory.is_some() { FileAccess::Private } else { FileAccess::Umask }
    }

    pub(crate) fn uploads(&self) -> Arc<dyn MultipartStore> {
        Arc::new(self.clone())
    }

    /// Runs an idempotent request for the absolute path of a key.
    pub(super) async fn request<T, F>(
        &self,
        key: &Key,
        request: impl Fn(Arc<Client>, String) -> F + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<T>> + Send,
    {
        let path = absolute_path(key);
        let result = self.connection.retry(move |client| request(client, path.clone())).await;
        result.map_err(|error| to_store(key.as_ref(), error))
    }

    async fn status(&self, key: &Key) -> Result<FileStatus> {
        self.request(key, |client, path| async move { client.status(&path).await }).await
    }

    /// Deletes a file or a directory. A missing one counts as deleted.
    pub(super) async fn remove(&self, key: &Key, is_recursive: bool) -> Result<()> {
        let delete =
            move |client: Arc<Client>, path: String| async move { client.delete(&path, is_recursive).await };
        self.request(key, delete).await
    }

    /// The metadata of a file or a directory, which may be empty.
    pub(crate) fn metadata(&self, key: &Key) -> io::Result<PathMetadata> {
        let store = self.clone();
        let owned_key = key.clone();
        let status = wait(async move { store.status(&owned_key).await })?;
        Ok(if status.is_directory {
            PathMetadata::DIRECTORY
        } else {
            PathMetadata::from_object_meta(&object_meta(key, &status))
        })
    }

    pub(crate) fn remove_directory(&self, key: &Key, is_recursive: bool) -> io::Result<()> {
        let store = self.clone();
        let key = key.clone();
        wait(async move { store.remove(&key, is_recursive).await })
    }

    /// Deletes a file, and then its empty ancestors below the owned directory.
    async fn remove_file(self, key: Key) -> Result<Key> {
        self.remove(&key, false).await?;

        let Some(owned) = &self.owned_directory else { return Ok(key) };
        let mut ancestor = key.parent();
        while let Some(directory) =
            ancestor.filter(|directory| directory != owned && directory.prefix_matches(owned))
        {
            // Stop at the first error: HDFS atomically rejects the removal of a non-empty directory. After
            // any other error, the empty directory remains.
            if self.remove(&directory, false).await.is_err() {
                break;
            }
            ancestor = directory.parent();
        }
        Ok(key)
    }

    /// All files below a directory, in the order of their keys. Each directory is a separate request.
    pub(super) async fn list_recursively(&self, directory: Key) -> Result<Vec<ObjectMeta>> {
        let mut files = Vec::new();
        let mut directories = vec![directory];
        while let Some(directory) = directories.pop() {
            let listing = self.list_with_delimiter(Some(&directory)).await?;
            files.extend(listing.objects);
            directories.extend(listing.common_prefixes);
        }
        files.sort_unstable_by(|a, b| a.location.cmp(&b.location));
        Ok(files)
    }

    /// Reads a range of an open file, in requests of limited size.
    fn read(&self, key: &Key, reader: FileReader, range: std::ops::Range<u64>) -> GetResultPayload {
        let store = self.clone();
        let key = key.clone();
        let reader = Arc::new(reader);
        let end = range.end;
        let read_chunk = move |start: u64| {
            let store = store.clone();
            let key = key.clone();
            let reader = reader.clone();
            let request = move |_, _| {
                let reader = reader.clone();
                async move { reader.read(start..end.min(start + MAX_READ_BYTES as u64)).await.map(Bytes::from) }
            };
            async move { store.request(&key, request).await }
        };
        GetResultPayload::Stream(stream::iter(range.step_by(MAX_READ_BYTES)).then(read_chunk).boxed())
    }
}

#[async_trait]
impl ObjectStore for HdfsStore {
    async fn put_opts(&self, key: &Key, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let access = self.file_access();
        let put = move |client: Arc<Client>, path: String| {
            let payload = payload.clone();
            let mode = options.mode.clone();
            async move { staging::put(&client, &path, payload, &mode, access).await }
        };
        Ok(put_result(Some(self.request(key, put).await?)))
    }

    async fn put_multipart_opts(
        &self,
        key: &Key,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Ok(Box::new(self.start_multipart_upload(key).await?))
    }

    async fn get_opts(&self, key: &Key, mut options: GetOptions) -> Result<GetResult> {
        // Even a HEAD request opens the file, because the NameNode does not know the length of a growing one.
        let (status, reader) = self.request(key, open).await?;
        let mut version = file_version(&status);
        if reader.is_being_written() {
            version.push(tag::GROWING_SUFFIX);
        }
        // An append does not change the ranges that an earlier version had.
        options.if_match.take_if(|earlier| tag::continues(earlier, &version));
        let meta = ObjectMeta { size: reader.length(), e_tag: Some(version), ..object_meta(key, &status) };
        options.check_preconditions(&meta)?;

        let range = options.range.map_or(Ok(0..meta.size), |range| range.as_range(meta.size));
        let range =
            range.map_err(|error| to_store(key.as_ref(), io::Error::new(ErrorKind::UnexpectedEof, error)))?;
        let payload = self.read(key, reader, if options.head { 0..0 } else { range.clone() });
        Ok(GetResult { payload, meta, range, attributes: Default::default(), extensions: Default::default() })
    }

    fn delete_stream(&self, keys: BoxStream<'static, Result<Key>>) -> BoxStream<'static, Result<Key>> {
        let store = self.clone();
        let remove = move |key: Result<Key>| {
            let store = store.clone();
            async move { store.remove_file(key?).await }
        };
        keys.map(remove).buffered(MAX_CONCURRENT_DELETIONS).boxed()
    }

    fn list(&self, prefix: Option<&Key>) -> BoxStream<'static, Result<ObjectMeta>> {
        let store = self.clone();
        let directory = prefix.cloned().unwrap_or_default();
        let files = stream::once(async move { store.list_recursively(directory).await });
        files.map_ok(|files| stream::iter(files).map(Ok)).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Key>) -> Result<ListResult> {
        let directory = prefix.cloned().unwrap_or_default();
        let entries =
            self.request(&directory, |client, path| async move { client.list(&path).await }).await?;

        let mut listing =
            ListResult { common_prefixes: Vec::new(), objects: Vec::new(), extensions: Default::default() };
        for entry in entries {
            let key = Key::parse(&entry.path)?;
            if entry.is_directory {
                listing.common_prefixes.push(key);
            } else {
                listing.objects.push(object_meta(&key, &entry));
            }
        }
        Ok(listing)
    }

    /// HDFS cannot copy a file on the server, so callers stream the content themselves.
    async fn copy_opts(&self, _from: &Key, _to: &Key, _options: CopyOptions) -> Result<()> {
        Err(object_store::Error::NotImplemented { operation: "copy".into(), implementer: self.to_string() })
    }
}

impl fmt::Display for HdfsStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "hdfs://{}", self.connection.authority())
    }
}

impl fmt::Debug for HdfsStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
