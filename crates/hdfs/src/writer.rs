//! Writes a new file, block by block. A background task maintains its lease and its idle pipelines.
//!
//! Invariant: after a failed or cancelled write, the file can be neither continued nor closed.

use std::io;
use std::sync::{Arc, Weak};

use tokio::sync::Mutex;

use crate::client::Client;
use crate::config::FileAccess;
use crate::erasure::Coding;
use crate::lease::{LeasedFile, renew_leases};
use crate::packet::CHUNK_BYTES;
use crate::pipeline::{Pipeline, Setup};
use crate::proto::ExtendedBlock;
use crate::replicated;
use crate::striped::GroupWriter;

/// Less data is buffered, because each write waits for its acknowledgements.
const MIN_WRITE_BYTES: usize = 1 << 20;
/// More data is written in several steps, which bounds the buffer.
const MAX_WRITE_BYTES: usize = 8 << 20;
/// How many DataNodes may fail while one block is allocated.
const MAX_ALLOCATION_FAILURES: usize = 10;

/// The stream of a file, or the reason why it has failed.
type SharedStream = Mutex<Result<Box<BlockStream>, String>>;

/// The writer of a new file. Dropping it leaves the file open and incomplete.
pub struct FileWriter {
    stream: Arc<SharedStream>,
    buffer: Vec<u8>,
    alignment: usize,
}

impl FileWriter {
    /// Creates a file and its parent directories.
    ///
    /// # Errors
    /// With the kind `AlreadyExists` if the file exists.
    pub async fn create(client: Arc<Client>, path: &str, access: FileAccess) -> io::Result<Self> {
        let file = LeasedFile::create(client.clone(), path, access).await?;
        let stream = Box::new(BlockStream { file, current: None, previous: None });
        let alignment = stream.alignment();
        let stream = Arc::new(Mutex::new(Ok(stream)));
        tokio::spawn(keep_alive(client, Arc::downgrade(&stream)));
        Ok(Self { stream, buffer: Vec::new(), alignment })
    }

    /// Appends data.
    ///
    /// # Errors
    /// If too many DataNodes fail, or the NameNode rejects a new block.
    pub async fn write(&mut self, data: &[u8]) -> io::Result<()> {
        let mut shared = self.stream.lock().await;
        let mut stream = take_stream(&mut shared)?;
        for part in data.chunks(MAX_WRITE_BYTES) {
            self.buffer.extend_from_slice(part);
            let aligned = self.buffer.len() - self.buffer.len() % self.alignment;
            if aligned >= MIN_WRITE_BYTES {
                Box::pin(stream.write(&self.buffer[..aligned])).await?;
                self.buffer = self.buffer.split_off(aligned);
            }
        }
        *shared = Ok(stream);
        Ok(())
    }

    /// Closes the file, after the DataNodes have synced it to disk.
    ///
    /// # Errors
    /// As [`FileWriter::write`].
    pub async fn close(self) -> io::Result<()> {
        let mut stream = take_stream(&mut *self.stream.lock().await)?;
        Box::pin(stream.write(&self.buffer)).await?;
        Box::pin(stream.finish_block()).await?;
        stream.file.complete(stream.previous.take()).await
    }
}

/// Takes the stream for one operation, which must put it back if it succeeds.
fn take_stream(shared: &mut Result<Box<BlockStream>, String>) -> io::Result<Box<BlockStream>> {
    std::mem::replace(shared, Err("an earlier write to the file has failed".to_owned()))
        .map_err(io::Error::other)
}

/// Renews the lease and sends heartbeats until the writer is dropped.
async fn keep_alive(client: Arc<Client>, stream: Weak<SharedStream>) {
    loop {
        tokio::time::sleep(client.config.heartbeat_interval()).await;
        let Some(stream) = stream.upgrade() else { return };
        // An unavailable NameNode must not delay the heartbeats.
        tokio::spawn(renew_leases(client.clone()));

        if let Ok(mut shared) = stream.try_lock()
            && let Ok(idle) = &mut *shared
            && let Err(error) = Box::pin(idle.write_to_block(&[])).await
        {
            *shared = Err(error.to_string());
        }
    }
}

/// Divides a file's data into blocks.
struct BlockStream {
    file: LeasedFile,
    current: Option<OpenBlock>,
    /// The last finished block.
    previous: Option<ExtendedBlock>,
}

enum OpenBlock {
    Replicated(Box<Pipeline>),
    Striped(GroupWriter),
}

impl BlockStream {
    /// The length of each write but the last must be a multiple of this.
    fn alignment(&self) -> usize {
        self.file.coding.as_ref().map_or(CHUNK_BYTES, Coding::stripe_bytes)
    }

    /// How many more bytes fit into the current block or block group.
    fn remaining_bytes(&self) -> u64 {
        let data_units = self.file.coding.as_ref().map_or(1, |coding| coding.data_units as u64);
        let alignment = self.alignment() as u64;
        let capacity = (self.file.block_size.saturating_mul(data_units) / alignment).max(1) * alignment;
        match &self.current {
            Some(OpenBlock::Replicated(pipeline)) => capacity - pipeline.placement.block.length,
            Some(OpenBlock::Striped(writer)) => capacity - writer.group.length,
            None => capacity,
        }
    }

    async fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let length = self.remaining_bytes().min(data.len() as u64);
            if self.current.is_none() {
                self.current = Some(self.open_block(length).await?);
            }

            let (part, rest) = data.split_at(length as usize);
            self.write_to_block(part).await?;
            if self.remaining_bytes() == 0 {
                self.finish_block().await?;
            }
            data = rest;
        }
        Ok(())
    }

    /// Allocates a block or a block group, and connects to its DataNodes.
    async fn open_block(&self, first_bytes: u64) -> io::Result<OpenBlock> {
        let Some(coding) = &self.file.coding else {
            return Ok(OpenBlock::Replicated(Box::new(self.open_replicated_block().await?)));
        };
        let located = self.file.allocate_group(self.previous.as_ref()).await?;
        GroupWriter::open(&self.file, coding, &located, first_bytes).await.map(OpenBlock::Striped)
    }

    /// If a DataNode fails, abandons the block and requests another.
    async fn open_replicated_block(&self) -> io::Result<Pipeline> {
        let file = &self.file;
        let mut failed = Vec::new();
        let mut located = file.allocate_block(self.previous.as_ref(), &failed).await?;
        loop {
            let setup = Setup::create(&located.block);
            let failure = match Pipeline::open(&file.client, located.clone().into(), setup).await {
                Ok(pipeline) => return Ok(pipeline),
                Err(failure) => failure,
            };

            let problem = format!("cannot create a block of {}: {failure}", file.path);
            failed.push(*failure.node);
            file.abandon_block(&located.block).await?;
            if failed.len() == MAX_ALLOCATION_FAILURES {
                return Err(io::Error::other(problem));
            }
            let allocated = file.allocate_block(self.previous.as_ref(), &failed).await;
            located =
                allocated.map_err(|error| io::Error::new(error.kind(), format!("{problem}; {error}")))?;
        }
    }

    /// Appends data to the current block. Without data, sends a heartbeat if there is such a block.
    async fn write_to_block(&mut self, data: &[u8]) -> io::Result<()> {
        let Some(mut block) = self.current.take() else {
            debug_assert!(data.is_empty());
            return Ok(());
        };
        match block {
            OpenBlock::Replicated(pipeline) => {
                block =
                    OpenBlock::Replicated(Box::new(replicated::write(&self.file, *pipeline, data).await?));
            }
            OpenBlock::Striped(ref mut writer) => writer.write(&self.file, data).await?,
        }
        self.current = Some(block);
        Ok(())
    }

    async fn finish_block(&mut self) -> io::Result<()> {
        self.previous = Some(match self.current.take() {
            Some(OpenBlock::Replicated(pipeline)) => replicated::finish(&self.file, *pipeline).await?,
            Some(OpenBlock::Striped(writer)) => writer.finish(&self.file).await?,
            None => return Ok(()),
        });
        Ok(())
    }
}
