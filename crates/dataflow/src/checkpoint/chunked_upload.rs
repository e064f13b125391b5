//! Writes an object in chunks, by multipart upload where needed. The object becomes visible only when it is
//! finished.

use bytes::Bytes;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload, Result};
use tokio::task::JoinSet;

use super::storage::CheckpointStorage;

/// The size of an object's first parts. A smaller object takes one request, instead of at least three.
const FIRST_PART_BYTES: usize = 16 << 20;

/// The part size doubles after this many parts, so that S3's limit of 10,000 parts does not limit an object. It is
/// constant until then, because some stores require that.
const PARTS_PER_DOUBLING: usize = 1_000;

/// With this many doublings, a part stays below S3's limit of 5 GiB.
const MAX_DOUBLINGS: usize = 8;

/// Maximum total size of the parts that are uploaded concurrently.
const MAX_IN_FLIGHT_BYTES: usize = 3 * FIRST_PART_BYTES;

/// The size of the writes to a local file.
const LOCAL_PART_BYTES: usize = 4 << 20;

pub(super) struct ChunkedUpload<'a> {
    store: &'a dyn ObjectStore,
    path: Path,
    is_remote: bool,
    /// The chunks of the next part.
    buffered: Vec<Bytes>,
    buffered_bytes: usize,
    part_count: usize,
    upload: Option<Box<dyn MultipartUpload>>,
    in_flight: JoinSet<Result<()>>,
}

impl<'a> ChunkedUpload<'a> {
    pub(super) fn new(storage: &'a CheckpointStorage, path: Path) -> Self {
        Self {
            store: &*storage.store,
            path,
            is_remote: storage.is_remote,
            buffered: Vec::new(),
            buffered_bytes: 0,
            part_count: 0,
            upload: None,
            in_flight: JoinSet::new(),
        }
    }

    /// Appends a chunk. A failure aborts the upload.
    pub(super) async fn put(&mut self, mut chunk: Bytes) -> Result<()> {
        loop {
            let part_bytes =
                if self.is_remote { remote_part_bytes(self.part_count) } else { LOCAL_PART_BYTES };
            let piece = chunk.split_to(chunk.len().min(part_bytes - self.buffered_bytes));
            self.buffered_bytes += piece.len();
            self.buffered.push(piece);
            if chunk.is_empty() {
                return Ok(());
            }

            let max_in_flight = if self.is_remote { MAX_IN_FLIGHT_BYTES / part_bytes } else { 0 };
            if let Err(error) = self.send_part(max_in_flight).await {
                self.abort().await;
                return Err(error);
            }
        }
    }

    /// Sends the buffered chunks, and waits until at most `max_in_flight` parts are unfinished.
    async fn send_part(&mut self, max_in_flight: usize) -> Result<()> {
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none => none.insert(self.store.put_multipart(&self.path).await?),
        };
        self.in_flight.spawn(upload.put_part(self.buffered.drain(..).collect()));
        self.buffered_bytes = 0;
        self.part_count += 1;

        while self.in_flight.len() > max_in_flight
            && let Some(result) = self.in_flight.join_next().await
        {
            result??;
        }
        Ok(())
    }

    pub(super) async fn abort(&mut self) {
        self.in_flight.shutdown().await;
        if let Some(mut upload) = self.upload.take() {
            // Ignore a failed abort, which only leaves the uploaded parts as garbage.
            let _ = upload.abort().await;
        }
    }

    pub(super) async fn finish(mut self) -> Result<()> {
        if self.upload.is_none() {
            let payload: PutPayload = self.buffered.into_iter().collect();
            return self.store.put(&self.path, payload).await.map(drop);
        }

        let mut result = self.send_part(0).await;
        if let (Ok(()), Some(upload)) = (&result, &mut self.upload) {
            result = upload.complete().await.map(drop);
        }
        if result.is_err() {
            self.abort().await;
        }
        result
    }
}

fn remote_part_bytes(part_index: usize) -> usize {
    FIRST_PART_BYTES << (part_index / PARTS_PER_DOUBLING).min(MAX_DOUBLINGS)
}

#[cfg(test)]
mod tests {
    use streamkeeper_files::simulated::SimulatedObjectStore;

    use super::*;

    #[test]
    fn five_terabytes_fit_within_the_part_limits_of_s3() {
        let parts: Vec<usize> = (0..10_000).map(remote_part_bytes).collect();
        assert!(parts.iter().sum::<usize>() >= 5 << 40);
        assert!(parts.iter().all(|bytes| (5 << 20..=5 << 30).contains(bytes)));
    }

    #[test]
    fn chunks_are_stored_in_order_across_part_boundaries() {
        let storage = CheckpointStorage::simulated(&SimulatedObjectStore::default(), "l", true).unwrap();
        let content = Bytes::from(Vec::from_iter(0..251).repeat(FIRST_PART_BYTES / 100));
        for size in [0, FIRST_PART_BYTES, FIRST_PART_BYTES + 1, 2 * FIRST_PART_BYTES, content.len()] {
            let mut upload = ChunkedUpload::new(&storage, storage.path("object"));
            for chunk in content[..size].chunks(3_000_000) {
                storage.runtime.block_on(upload.put(content.slice_ref(chunk))).unwrap();
            }
            storage.runtime.block_on(upload.finish()).unwrap();
            assert!(storage.get("object").unwrap().unwrap() == content[..size], "{size} bytes");
        }
    }
}
