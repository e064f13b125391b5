//! Uploads to HDFS. An upload is the hidden file `.NAME.ID.inprogress` beside its target. Completing it renames
//! the file, and aborting it deletes the file.
//!
//! Invariant: parts are appended in order, and an upload with a failed part cannot be closed. Once it is closed,
//! any process can complete it, but only once.

use std::collections::hash_map::Entry;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path as Key;
use object_store::{MultipartId, MultipartUpload, PutPayload, PutResult, Result, UploadPart};
use streamkeeper_hdfs::{Client, FileWriter};
use tokio::sync::oneshot;

use super::connection::spawn;
use super::staging::{self, hidden_path, parse_hidden_path, unique_id};
use super::store::{HdfsStore, absolute_path, put_result, to_store};
use crate::responses::wait;

const IN_PROGRESS_SUFFIX: &str = "inprogress";

impl HdfsStore {
    /// Appends a part to an open upload, or closes the upload if `part` is `None`. Neither operation can be
    /// retried.
    async fn append_or_close_upload(&self, id: &str, part: Option<PutPayload>) -> Result<()> {
        let writer = self.open_uploads.lock().get_mut(id).and_then(Option::take);
        let written = spawn(async move {
            let mut writer =
                writer.ok_or_else(|| io::Error::other("an earlier write to the file has failed"))?;
            match part {
                Some(part) => staging::append(&mut writer, part).await.map(|()| Some(writer)),
                None => writer.close().await.map(|()| None),
            }
        });

        let writer = written.await.map_err(|error| to_store(id, error))?;
        // Put the writer back, unless the upload was closed or has been aborted meanwhile.
        if let Entry::Occupied(mut entry) = self.open_uploads.lock().entry(id.to_owned()) {
            match writer {
                Some(writer) => entry.insert(Some(writer)),
                None => entry.remove(),
            };
        }
        Ok(())
    }

    /// Makes an upload's data durable, so that the upload can be completed.
    pub(crate) fn close_upload(&self, id: &str) -> io::Result<()> {
        let store = self.clone();
        let id = id.to_owned();
        wait(async move { store.append_or_close_upload(&id, None).await })
    }

    /// The targets and ids of the uploads below a directory.
    pub(crate) fn unfinished_uploads(&self, directory: &Key) -> io::Result<Vec<(Key, String)>> {
        let store = self.clone();
        let directory = directory.clone();
        let mut uploads = Vec::new();
        for file in wait(async move { store.list_recursively(directory).await })? {
            if let Some((target, id)) = parse_hidden_path(&absolute_path(&file.location), IN_PROGRESS_SUFFIX)
            {
                uploads.push((Key::parse(target).map_err(io::Error::other)?, id.to_owned()));
            }
        }
        Ok(uploads)
    }

    pub(super) async fn start_multipart_upload(&self, key: &Key) -> Result<OrderedUpload> {
        let id = self.create_multipart(key).await?;
        Ok(OrderedUpload { store: self.clone(), key: key.clone(), id, last_part: None })
    }
}

#[async_trait]
impl MultipartStore for HdfsStore {
    async fn create_multipart(&self, key: &Key) -> Result<MultipartId> {
        let access = self.file_access();
        let create = move |client: Arc<Client>, target: String| async move {
            let id = unique_id();
            let writer =
                FileWriter::create(client, &hidden_path(&target, &id, IN_PROGRESS_SUFFIX), access).await?;
            Ok((id, writer))
        };
        let (id, writer) = self.request(key, create).await?;
        self.open_uploads.lock().insert(id.clone(), Some(writer));
        Ok(id)
    }

    /// Appends a part. The caller must await the previous one first.
    async fn put_part(&self, _: &Key, id: &MultipartId, _: usize, data: PutPayload) -> Result<PartId> {
        self.append_or_close_upload(id, Some(data)).await?;
        Ok(PartId { content_id: String::new() })
    }

    async fn complete_multipart(&self, key: &Key, id: &MultipartId, _: Vec<PartId>) -> Result<PutResult> {
        let id = id.clone();
        let rename = move |client: Arc<Client>, target: String| {
            let hidden = hidden_path(&target, &id, IN_PROGRESS_SUFFIX);
            async move { client.rename(&hidden, &target, true).await }
        };
        self.request(key, rename).await?;
        Ok(put_result(None))
    }

    async fn abort_multipart(&self, key: &Key, id: &MultipartId) -> Result<()> {
        self.open_uploads.lock().remove(id);
        self.remove(&Key::parse(hidden_path(&absolute_path(key), id, IN_PROGRESS_SUFFIX))?, false).await
    }
}

/// An upload that one process writes and completes. Parts may be polled concurrently, but are appended in
/// order.
#[derive(Debug)]
pub(super) struct OrderedUpload {
    store: HdfsStore,
    key: Key,
    id: String,
    /// Receives a message when the most recent part has been appended.
    last_part: Option<oneshot::Receiver<()>>,
}

async fn await_part(part: Option<oneshot::Receiver<()>>, id: &str) -> Result<()> {
    let Some(part) = part else { return Ok(()) };
    part.await.map_err(|_| to_store(id, io::Error::other("an earlier write to the file has failed")))
}

#[async_trait]
impl MultipartUpload for OrderedUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (appended, receiver) = oneshot::channel();
        let previous = self.last_part.replace(receiver);
        let store = self.store.clone();
        let id = self.id.clone();
        Box::pin(async move {
            await_part(previous, &id).await?;
            store.append_or_close_upload(&id, Some(data)).await?;
            // Ignore a send error: the receiver is gone if the upload was dropped.
            let _ = appended.send(());
            Ok(())
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        await_part(self.last_part.take(), &self.id).await?;
        self.store.append_or_close_upload(&self.id, None).await?;
        self.store.complete_multipart(&self.key, &self.id, Vec::new()).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.store.abort_multipart(&self.key, &self.id).await
    }
}

/// Stops renewing the file's lease. The hidden file is deleted with its directory.
impl Drop for OrderedUpload {
    fn drop(&mut self) {
        self.store.open_uploads.lock().remove(&self.id);
    }
}
