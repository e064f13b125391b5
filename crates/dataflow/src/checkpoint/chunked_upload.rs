//! Writes an object in chunks, by multipart upload where needed. The object becomes visible only when it is
//! finished.

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload, Result, WriteMultipart};

use super::storage::CheckpointStorage;

/// Maximum size of an object that is uploaded to S3 in one request. A multipart upload takes at least three.
const MAX_SINGLE_PUT_BYTES: usize = 16 << 20;
/// Maximum number of parts that are uploaded to S3 concurrently.
const MAX_CONCURRENT_PARTS: usize = 4;

pub(super) struct ChunkedUpload<'a> {
    store: &'a dyn ObjectStore,
    path: Path,
    is_remote: bool,
    /// What waits until there is enough for parts.
    held: Vec<Bytes>,
    bytes: usize,
    upload: Option<WriteMultipart>,
}

impl<'a> ChunkedUpload<'a> {
    pub(super) fn new(storage: &'a CheckpointStorage, path: Path) -> Self {
        let (store, is_remote) = (&*storage.store, storage.is_remote);
        Self { store, path, is_remote, held: Vec::new(), bytes: 0, upload: None }
    }

    pub(super) async fn put(&mut self, piece: Bytes) -> Result<()> {
        self.bytes += piece.len();
        self.held.push(piece);
        if self.is_remote && self.bytes <= MAX_SINGLE_PUT_BYTES {
            return Ok(());
        }
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none => {
                let upload = self.store.put_multipart(&self.path).await?;
                none.insert(match self.is_remote {
                    true => WriteMultipart::new_with_chunk_size(upload, MAX_SINGLE_PUT_BYTES),
                    false => WriteMultipart::new(upload),
                })
            }
        };
        self.held.drain(..).for_each(|piece| upload.put(piece));
        let waited = upload.wait_for_capacity(if self.is_remote { MAX_CONCURRENT_PARTS } else { 1 }).await;
        if waited.is_err()
            && let Some(upload) = self.upload.take()
        {
            // What cannot be given up either stays as garbage.
            let _ = upload.abort().await;
        }
        waited
    }

    pub(super) async fn finish(self) -> Result<()> {
        match self.upload {
            Some(upload) => upload.finish().await.map(drop),
            None => {
                let payload: PutPayload = self.held.into_iter().collect();
                self.store.put(&self.path, payload).await.map(drop)
            }
        }
    }
}
