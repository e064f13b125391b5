//! Multipart uploads. An object is invisible until its upload is completed, which any process can do.
//!
//! Invariant: an upload that is neither completed nor aborted can be found by its key. Azure is the
//! exception: it discards uncommitted blocks by itself, after seven days.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use object_store::ObjectStore;
use object_store::aws::AmazonS3;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path as Key;
use object_store::signer::{Method, SignedUrlOptions, Signer};
use serde::{Deserialize, Serialize};
use streamkeeper_net::blocking::begin;
use streamkeeper_net::form::encode_component;

use crate::bucket::{Bucket, await_result, bucket, get_text, wait};
use crate::error_codes::Rejection;
use crate::gcs::GcsBucket;
use crate::hdfs::HdfsStore;
use crate::path::sibling_path;
use crate::xml::{element_text, elements};

/// The exact size of each part but the last, since Cloudflare R2 rejects unequal parts.
const PART_BYTES: usize = 8 << 20;
/// S3 allows 10,000 parts. After this many parts (39 GiB) the part size increases, so that an object can
/// reach 1 TiB.
const MAX_SMALL_PARTS: usize = 5_000;
const LARGE_PART_BYTES: usize = 202 << 20;

/// An object that is being written.
pub struct Upload {
    bucket: Bucket,
    key: Key,
    pending: PendingUpload,
    buffer: Vec<u8>,
    /// Receives the result of the part that is being uploaded.
    part_in_flight: Option<mpsc::Receiver<object_store::Result<PartId>>>,
}

/// An upload whose parts are all sent, and which only has to be completed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingUpload {
    /// The path of the future object.
    pub path: PathBuf,
    /// The object's size in bytes.
    pub bytes: u64,
    /// The multipart upload id.
    upload: String,
    /// The content ids (ETags) of the uploaded parts, in order.
    parts: Vec<String>,
}

fn multipart_store(path: &Path) -> io::Result<(Arc<dyn MultipartStore>, Key)> {
    bucket(path).map(|(bucket, key)| (bucket.uploads(), key))
}

impl Upload {
    /// Starts a multipart upload.
    ///
    /// # Errors
    /// When the request fails.
    pub fn begin(path: &Path) -> io::Result<Self> {
        let (bucket, key) = bucket(path)?;
        let store = bucket.uploads();
        let owned_key = key.clone();
        let upload = wait(async move { store.create_multipart(&owned_key).await })?;
        let pending = PendingUpload { path: path.to_owned(), bytes: 0, upload, parts: Vec::new() };
        Ok(Self { bucket, key, pending, buffer: Vec::new(), part_in_flight: None })
    }

    /// Appends bytes. One part is uploaded while the next is filled.
    ///
    /// # Errors
    /// When uploading a part fails.
    pub fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.pending.bytes += bytes.len() as u64;
        loop {
            let part_bytes =
                if self.pending.parts.len() < MAX_SMALL_PARTS { PART_BYTES } else { LARGE_PART_BYTES };
            let Some((head, rest)) = bytes.split_at_checked(part_bytes - self.buffer.len()) else {
                self.buffer.extend_from_slice(bytes);
                return Ok(());
            };
            self.buffer.extend_from_slice(head);
            self.send_part()?;
            bytes = rest;
        }
    }

    fn send_part(&mut self) -> io::Result<()> {
        self.await_part()?;
        let store = self.bucket.uploads();
        let key = self.key.clone();
        let upload = self.pending.upload.clone();
        let part = std::mem::take(&mut self.buffer);
        let number = self.pending.parts.len();
        self.part_in_flight =
            Some(begin(async move { store.put_part(&key, &upload, number, part.into()).await })?);
        Ok(())
    }

    fn await_part(&mut self) -> io::Result<()> {
        if let Some(sent) = self.part_in_flight.take() {
            self.pending.parts.push(await_result(&sent)?.content_id);
        }
        Ok(())
    }

    /// Uploads the remaining bytes. The data is then durable, but not yet visible.
    ///
    /// # Errors
    /// When uploading a part fails.
    pub fn finish(mut self) -> io::Result<PendingUpload> {
        if !self.buffer.is_empty() {
            self.send_part()?;
        }
        self.await_part()?;
        if let Bucket::Hdfs(store) = &self.bucket {
            store.close_upload(&self.pending.upload)?;
        }

        let path = self.pending.path.clone();
        Ok(std::mem::replace(
            &mut self.pending,
            PendingUpload { path, bytes: 0, upload: String::new(), parts: Vec::new() },
        ))
    }
}

/// The number of uploads completed concurrently.
const COMPLETE_CONCURRENCY: usize = 16;

/// Completes uploads, which makes their objects visible. A result is false if the upload no longer exists,
/// because it was already completed or aborted.
pub fn complete(uploads: &[&PendingUpload]) -> Vec<io::Result<bool>> {
    let begin = |pending: &&PendingUpload| {
        let (store, key) = multipart_store(&pending.path)?;
        let upload = pending.upload.clone();
        let parts = pending.parts.clone();
        let parts = parts.into_iter().map(|content_id| PartId { content_id }).collect();
        begin(async move { store.complete_multipart(&key, &upload, parts).await })
    };
    let finish = |receiver: io::Result<mpsc::Receiver<_>>| match receiver
        .and_then(|receiver| await_result(&receiver))
    {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    };
    let complete_chunk = |chunk: &[&PendingUpload]| {
        chunk.iter().map(begin).collect::<Vec<_>>().into_iter().map(finish).collect::<Vec<_>>()
    };
    uploads.chunks(COMPLETE_CONCURRENCY).flat_map(complete_chunk).collect()
}

/// Aborts an unfinished upload.
impl Drop for Upload {
    fn drop(&mut self) {
        let store = self.bucket.uploads();
        let key = self.key.clone();
        let upload = std::mem::take(&mut self.pending.upload);
        if !upload.is_empty() {
            // Do not wait for the abort. If it fails, the next writer finds the leftover upload.
            drop(begin(async move { store.abort_multipart(&key, &upload).await }));
        }
    }
}

/// An upload that was started, but neither completed nor aborted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnfinishedUpload {
    /// The upload's target path.
    pub path: PathBuf,
    /// The multipart upload id.
    upload: String,
}

impl UnfinishedUpload {
    /// Aborts the upload. Succeeds if it no longer exists.
    ///
    /// # Errors
    /// When the request fails.
    pub fn abort(&self) -> io::Result<()> {
        let (store, key) = multipart_store(&self.path)?;
        let upload = self.upload.clone();
        match wait(async move { store.abort_multipart(&key, &upload).await }) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Lists the unfinished uploads whose target paths are below a remote directory. Azure reports none.
///
/// # Errors
/// When the uploads cannot be listed.
pub fn unfinished(directory: &Path) -> io::Result<Vec<UnfinishedUpload>> {
    let (bucket, key) = bucket(directory)?;
    let prefix = if key.is_root() { String::new() } else { format!("{key}/") };
    let mut found = Vec::new();
    let mut page_marker: Option<(String, String)> = None;

    loop {
        let mut query = vec![("uploads".to_owned(), String::new()), ("prefix".to_owned(), prefix.clone())];
        if let Some((key, upload)) = page_marker {
            query.extend([("key-marker".to_owned(), key), ("upload-id-marker".to_owned(), upload)]);
        }
        let page = match &bucket {
            Bucket::S3(store) => list_in_s3(store, &prefix, &query),
            Bucket::Gcs(bucket) => list_in_gcs(bucket, &query),
            Bucket::Azure(_) => return Ok(found),
            Bucket::Hdfs(store) => return list_in_hdfs(store, directory, &key),
        };
        // Uploads are listed only after the job has already run, so treat any failure as transient.
        let page = page.map_err(io::Error::other)?;

        let uploads = elements(&page, "Upload").filter_map(|upload| {
            Some(UnfinishedUpload {
                path: sibling_path(directory, &element_text(upload, "Key")?),
                upload: element_text(upload, "UploadId")?,
            })
        });
        found.extend(uploads);

        let is_last = element_text(&page, "IsTruncated").is_none_or(|truncated| truncated != "true");
        let key = element_text(&page, "NextKeyMarker").filter(|key| !is_last && !key.is_empty());
        page_marker = key.zip(element_text(&page, "NextUploadIdMarker"));
        if page_marker.is_none() {
            return Ok(found);
        }
    }
}

fn list_in_hdfs(store: &HdfsStore, directory: &Path, key: &Key) -> io::Result<Vec<UnfinishedUpload>> {
    let to_upload = |(target, upload): (Key, String)| UnfinishedUpload {
        path: sibling_path(directory, target.as_ref()),
        upload,
    };
    Ok(store.unfinished_uploads(key)?.into_iter().map(to_upload).collect())
}

/// Returns one page of a `ListMultipartUploads` response.
fn list_in_s3(store: &Arc<AmazonS3>, prefix: &str, query: &[(String, String)]) -> io::Result<String> {
    let request_page = || {
        let store = store.clone();
        let options = SignedUrlOptions::new().with_query(query.to_vec());
        let url = wait(async move {
            store.signed_url_opts(Method::GET, &Key::ROOT, Duration::from_secs(300), &options).await
        })?;
        get_text(url.as_str(), None)
    };
    match request_page() {
        Err(error) if Rejection::from_io_error(&error).is_some_and(Rejection::concerns_credentials) => {
            // Trigger a credential renewal, which only the client's own requests do. If this request fails,
            // the next one reports the cause.
            let store = store.clone();
            let unused_prefix = Key::from(format!("{prefix}.uploads"));
            drop(wait(async move { store.list_with_delimiter(Some(&unused_prefix)).await }));
            request_page()
        }
        page => page,
    }
}

/// Returns one page of a `ListMultipartUploads` response from Google's XML API.
fn list_in_gcs(bucket: &GcsBucket, query: &[(String, String)]) -> io::Result<String> {
    let store = bucket.store.clone();
    let credential = wait(async move { store.credentials().get_credential().await })?;
    let parameter = |(name, value): &(String, String)| match value.is_empty() && name == "uploads" {
        true => name.clone(),
        false => format!("{name}={}", encode_component(value)),
    };
    let query: Vec<String> = query.iter().map(parameter).collect();
    let bearer = Some(credential.bearer.as_str()).filter(|token| !token.is_empty());
    get_text(&format!("{}?{}", bucket.url, query.join("&")), bearer)
}
