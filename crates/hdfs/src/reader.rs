//! Reads ranges of a file. A failed replica is replaced by another, and a failed unit is reconstructed.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::try_join_all;
use hadoop_native::HadoopError;
use prost::Message;
use streamkeeper_diagnostics::warn;

use crate::channel::Operation;
use crate::client::{Client, not_found};
use crate::erasure::Coding;
use crate::error::{exception_class, malformed, to_io};
use crate::packet;
use crate::proto::{
    ClientReadStatus, DatanodeInfo, GetBlockLocationsRequest, GetBlockLocationsResponse, LocatedBlock,
    OpReadBlock,
};

const CHECKSUM_OK: i32 = 6;

/// A file's blocks, as they were when it was opened.
pub struct FileReader {
    client: Arc<Client>,
    blocks: Vec<LocatedBlock>,
    coding: Option<Coding>,
    length: u64,
    is_being_written: bool,
}

impl FileReader {
    /// Opens a file. If it is still being written, the reader sees the bytes that have been flushed.
    ///
    /// # Errors
    /// If the file is missing, unreadable or in an encryption zone.
    pub async fn open(client: Arc<Client>, path: &str) -> io::Result<Self> {
        let request = GetBlockLocationsRequest { path: path.to_owned(), offset: 0, length: i64::MAX as u64 };
        let response: GetBlockLocationsResponse = client.namenode.call("getBlockLocations", request).await?;
        let file = response.locations.ok_or_else(|| not_found(path))?;
        if file.encryption_info.is_some() {
            let message =
                format!("{path} is in an encryption zone, which is not supported: copy it out of the zone");
            return Err(io::Error::new(ErrorKind::Unsupported, message));
        }

        let mut reader = Self {
            client,
            blocks: file.blocks,
            coding: file.erasure_coding.as_ref().map(Coding::from_policy).transpose()?,
            length: file.complete_length,
            is_being_written: file.is_under_construction,
        };
        if let Some(mut last) = file.last_block.filter(|_| !file.is_last_block_complete) {
            if reader.is_being_written {
                last.block.length = reader.flushed_length(&last).await?;
            }
            last.offset = reader.length;
            reader.length += last.block.length;
            reader.blocks.retain(|located| located.block.id != last.block.id);
            reader.blocks.push(last);
        }
        Ok(reader)
    }

    /// The number of readable bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Whether a writer had the file open, so that it may grow.
    pub fn is_being_written(&self) -> bool {
        self.is_being_written
    }

    /// The readable length of a block that is being written, which only its DataNodes know.
    async fn flushed_length(&self, located: &LocatedBlock) -> io::Result<u64> {
        // Erasure-coded files cannot be flushed.
        if self.coding.is_some() {
            return Ok(0);
        }

        let LocatedBlock { block, token, .. } = located;
        let mut failures = Vec::new();
        for node in self.nodes_by_preference(located) {
            match self.client.visible_length(node, block, token, self.client.config.socket_timeout).await {
                Ok(length) if length >= 0 => return Ok(length.cast_unsigned()),
                Ok(_) => failures.push(format!("{node}: the replica awaits recovery")),
                // The writer has not set up its pipeline yet.
                Err(error) if exception_class(&error) == Some("ReplicaNotFoundException") => {}
                Err(error) => {
                    if let HadoopError::IOError(cause) = &error {
                        self.client.exclude(node, cause);
                    }
                    failures.push(format!("{node}: {}", to_io(error)));
                }
            }
        }
        if failures.is_empty() && block.length == 0 {
            return Ok(0);
        }
        Err(io::Error::other(format!(
            "cannot obtain block length for {block} of an open file ({}). If its writer has crashed, run \
             `hdfs debug recoverLease -path FILE`",
            describe(&failures)
        )))
    }

    /// Reads a range, which must be within the file's length.
    ///
    /// # Errors
    /// If too many of a block's DataNodes fail.
    pub async fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let length = (range.end - range.start) as usize;
        let mut bytes = Vec::with_capacity(length);
        for located in &self.blocks {
            let start = range.start.saturating_sub(located.offset);
            let end = range.end.saturating_sub(located.offset).min(located.block.length);
            if start >= end {
                continue;
            }
            match &self.coding {
                Some(coding) => self.read_group(coding, located, start..end, &mut bytes).await?,
                None => bytes.extend(self.read_block(located, start..end).await?),
            }
        }
        if bytes.len() == length { Ok(bytes) } else { Err(malformed("list of blocks")) }
    }

    /// A block's nodes in the NameNode's order, which is by distance, but with the excluded ones last.
    fn nodes_by_preference<'a>(&self, located: &'a LocatedBlock) -> Vec<&'a DatanodeInfo> {
        let mut nodes: Vec<_> = located.nodes.iter().collect();
        nodes.sort_by_cached_key(|node| self.client.is_excluded(node));
        nodes
    }

    fn has_healthy_node(&self, located: &LocatedBlock) -> bool {
        located.nodes.iter().any(|node| !self.client.is_excluded(node))
    }

    /// Reads the part of a range that is within a block, from the first replica that works.
    async fn read_block(&self, located: &LocatedBlock, range: Range<u64>) -> io::Result<Vec<u8>> {
        let range = range.start..range.end.min(located.block.length);
        if range.is_empty() {
            return Ok(Vec::new());
        }

        let mut failures = Vec::new();
        for node in self.nodes_by_preference(located) {
            let error = match self.read_replica(node, located, &range).await {
                Ok(bytes) => {
                    self.client.readmit(node);
                    return Ok(bytes);
                }
                Err(error) => error,
            };
            // A missing or corrupt replica says nothing about the node's other blocks.
            if error.kind() == ErrorKind::InvalidData {
                warn!(Retry, "cannot read {} from {node}: {error}", located.block);
            } else {
                self.client.exclude(node, &error);
            }
            failures.push(format!("{node}: {error}"));
        }
        Err(io::Error::other(format!("could not obtain block {}: {}", located.block, describe(&failures))))
    }

    async fn read_replica(
        &self,
        node: &DatanodeInfo,
        located: &LocatedBlock,
        range: &Range<u64>,
    ) -> io::Result<Vec<u8>> {
        let length = (range.end - range.start) as usize;
        let header = self.client.operation_header(&located.block, &located.token);
        let request = OpReadBlock { header, offset: range.start, length: length as u64 };
        let mut channel =
            self.client.connect(node, &located.token, self.client.config.socket_timeout).await?;
        let response = channel.request(Operation::Read, request).await?;
        response.check()?;

        let checksum = &response.checksum_info.checksum;
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            // The DataNode extends the range to whole chunks.
            let (header, data) = packet::read(&mut channel, checksum).await?;
            let skipped = (range.start + bytes.len() as u64).checked_sub(header.offset);
            let wanted = skipped.and_then(|skipped| data.get(skipped as usize..));
            let wanted =
                wanted.filter(|wanted| !wanted.is_empty()).ok_or_else(|| malformed("packet offset"))?;
            bytes.extend_from_slice(&wanted[..wanted.len().min(length - bytes.len())]);
        }

        // The DataNode logs an error unless the client reads the empty last packet, and confirms it.
        packet::read(&mut channel, checksum).await?;
        channel.write(ClientReadStatus { status: CHECKSUM_OK }.encode_length_delimited_to_vec()).await?;
        Ok(bytes)
    }

    async fn read_group(
        &self,
        coding: &Coding,
        group: &LocatedBlock,
        range: Range<u64>,
        output: &mut Vec<u8>,
    ) -> io::Result<()> {
        let units: Vec<_> = (0..coding.units()).map(|unit| coding.locate_unit(group, unit)).collect();
        let mut reads = Vec::new();
        for unit in 0..coding.data_units {
            let part = coding.unit_length(unit, range.start)..coding.unit_length(unit, range.end);
            reads.push(self.read_unit(coding, &units, unit, part));
        }
        coding.interleave(range.start, &try_join_all(reads).await?, output);
        Ok(())
    }

    /// Reads a range of the data unit `wanted`, or reconstructs it from the other units.
    async fn read_unit(
        &self,
        coding: &Coding,
        units: &[LocatedBlock],
        wanted: usize,
        range: Range<u64>,
    ) -> io::Result<Vec<u8>> {
        let mut candidates: Vec<_> = units.iter().enumerate().collect();
        candidates.sort_by_cached_key(|(unit, located)| {
            let needs_read = range.start < range.end.min(located.block.length);
            (needs_read && !self.has_healthy_node(located), *unit != wanted)
        });

        let mut sources = Vec::new();
        let mut failures = Vec::new();
        for (unit, located) in candidates {
            match self.read_block(located, range.clone()).await {
                Ok(bytes) if unit == wanted => return Ok(bytes),
                Ok(bytes) => sources.push((unit, bytes)),
                Err(error) => failures.push(error.to_string()),
            }
            if let Some(bytes) = coding.reconstruct(wanted, (range.end - range.start) as usize, &sources) {
                return Ok(bytes);
            }
        }
        Err(io::Error::other(format!("too many erasure-coded blocks are missing: {}", describe(&failures))))
    }
}

fn describe(failures: &[String]) -> String {
    if failures.is_empty() { "no live DataNode has it".to_owned() } else { failures.join("; ") }
}
