//! Writes an object in chunks, as a [staged file](crate::spill::staged) or by multipart upload if it is large.
//! The object becomes visible only when it is finished.

use std::io;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt, PutPayload, Result};
use tokio::task::JoinSet;

use super::storage::CheckpointStorage;
use super::stored_file::MIN_LARGE_FILE_BYTES;
use crate::base::shared_file::FileContent;
use crate::spill::staged::StagedFile;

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
    storage: &'a CheckpointStorage,
    object: String,
    path: Path,
    /// The chunks of the next part.
    buffered: Vec<Bytes>,
    buffered_bytes: usize,
    part_count: usize,
    staged: Option<StagedFile>,
    upload: Option<Box<dyn MultipartUpload>>,
    in_flight: JoinSet<Result<()>>,
}

impl<'a> ChunkedUpload<'a> {
    pub(super) fn new(storage: &'a CheckpointStorage, object: &str) -> Self {
        Self {
            storage,
            object: object.to_owned(),
            path: storage.path(object),
            buffered: Vec::new(),
            buffered_bytes: 0,
            part_count: 0,
            staged: None,
            upload: None,
            in_flight: JoinSet::new(),
        }
    }

    /// Appends a chunk. A failure aborts the upload.
    pub(super) async fn put(&mut self, mut chunk: Bytes) -> Result<()> {
        loop {
            let part_bytes =
                if self.storage.is_remote { remote_part_bytes(self.part_count) } else { LOCAL_PART_BYTES };
            let piece = chunk.split_to(chunk.len().min(part_bytes - self.buffered_bytes));
            self.buffered_bytes += piece.len();
            self.buffered.push(piece);
            if chunk.is_empty() {
                return Ok(());
            }

            if let Err(error) = self.send_part(MAX_IN_FLIGHT_BYTES / part_bytes).await {
                self.abort().await;
                return Err(error);
            }
        }
    }

    /// Sends the buffered chunks, and waits until at most `max_in_flight` parts are unfinished.
    async fn send_part(&mut self, max_in_flight: usize) -> Result<()> {
        if self.part_count == 0 {
            self.staged =
                self.storage.staging_directory().and_then(|directory| StagedFile::create(&directory));
        }
        let chunks = std::mem::take(&mut self.buffered);
        self.buffered_bytes = 0;
        self.part_count += 1;

        match &mut self.staged {
            Some(file) => {
                file.append(&Vec::from_iter(chunks.iter().map(Bytes::as_ref))).map_err(staging_error)
            }
            None => self.upload_part(chunks.into_iter().collect(), max_in_flight).await,
        }
    }

    async fn upload_part(&mut self, payload: PutPayload, max_in_flight: usize) -> Result<()> {
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none => none.insert(self.storage.store.put_multipart(&self.path).await?),
        };
        let part = upload.put_part(payload);
        if !self.storage.is_remote {
            return part.await;
        }

        self.in_flight.spawn(part);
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
        let is_worth_staging =
            self.buffered_bytes as u64 >= MIN_LARGE_FILE_BYTES && self.storage.staging_directory().is_some();
        if self.part_count == 0 && !is_worth_staging {
            let payload: PutPayload = self.buffered.into_iter().collect();
            return self.storage.store.put(&self.path, payload).await.map(drop);
        }

        let result = self.complete().await;
        if result.is_err() {
            self.abort().await;
        }
        result
    }

    async fn complete(&mut self) -> Result<()> {
        self.send_part(0).await?;
        if let Some(file) = self.staged.take() {
            if self.storage.file_system_path(&self.object).is_some_and(|path| file.link(&path).is_ok()) {
                return Ok(());
            }
            // The object exists already, or links are impossible. A copy succeeds or reports the cause.
            for start in (0..file.size()).step_by(LOCAL_PART_BYTES) {
                let part = file.read_range(&(start..file.size().min(start + LOCAL_PART_BYTES as u64)));
                self.upload_part(part.map_err(staging_error)?.into(), 0).await?;
            }
        }

        let upload = self.upload.as_mut().expect("a part was uploaded");
        upload.complete().await.map(drop)
    }
}

fn staging_error(error: io::Error) -> object_store::Error {
    object_store::Error::Generic { store: "directory", source: Box::new(error) }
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
        let directory = tempfile::tempdir().unwrap();
        let local = CheckpointStorage::directory(directory.path(), "l").unwrap();
        let remote = CheckpointStorage::simulated(&SimulatedObjectStore::default(), "l").unwrap();
        for (storage, part_bytes) in [(local, LOCAL_PART_BYTES), (remote, FIRST_PART_BYTES)] {
            let content = Bytes::from(Vec::from_iter(0..251).repeat(part_bytes / 100));
            let sizes = [0, 300_001, part_bytes, part_bytes + 1, 2 * part_bytes, content.len()];
            // The last upload replaces an object.
            for (index, size) in sizes.into_iter().enumerate() {
                let object = index.min(4).to_string();
                let mut upload = ChunkedUpload::new(&storage, &object);
                for chunk in content[..size].chunks(3_000_000) {
                    storage.block_on(upload.put(content.slice_ref(chunk))).unwrap();
                }
                storage.block_on(upload.finish()).unwrap();
                assert!(storage.get(&object).unwrap().unwrap() == content[..size], "{size} bytes");
            }
        }
    }
}
