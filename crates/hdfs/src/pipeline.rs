//! Sends one block through a chain of DataNodes. Each node stores a packet and forwards it, and the
//! acknowledgements return along the chain.
//!
//! Invariant: when a method succeeds, every node has acknowledged every packet. When one fails, the node at
//! fault is excluded, and the pipeline is unusable.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::channel::{Channel, Operation};
use crate::client::Client;
use crate::error::malformed;
use crate::packet::{self, CHUNK_BYTES, PACKET_BYTES, WRITTEN_CHECKSUM};
use crate::proto::{
    DatanodeInfo, ExtendedBlock, LocatedBlock, OpWriteBlock, PacketHeader, PipelineAck, SUCCESS, Token,
};

/// The acknowledgements of this many packets fit any socket buffer, so sending never has to wait for reading.
const MAX_PACKETS_IN_FLIGHT: usize = 80;
const HEARTBEAT_SEQUENCE: i64 = -1;
/// Each node waits this much longer than its successor, so that the node next to a silent one reports it.
const TIMEOUT_PER_NODE: Duration = Duration::from_secs(5);
/// How long to wait for the acknowledgement that explains a failed send.
const ERROR_ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// A storage of a DataNode, which receives one replica.
#[derive(Clone, Default)]
pub(crate) struct Target {
    pub(crate) node: DatanodeInfo,
    pub(crate) storage_type: i32,
    pub(crate) storage_id: String,
}

/// A block and the targets of its replicas.
#[derive(Clone)]
pub(crate) struct Placement {
    /// The block, with the length that all targets have acknowledged.
    pub(crate) block: ExtendedBlock,
    pub(crate) token: Token,
    pub(crate) targets: Vec<Target>,
}

impl From<LocatedBlock> for Placement {
    fn from(located: LocatedBlock) -> Self {
        let storages = located.storage_types.into_iter().zip(located.storage_ids);
        let targets = located.nodes.into_iter().zip(storages);
        let targets =
            targets.map(|(node, (storage_type, storage_id))| Target { node, storage_type, storage_id });
        Self { block: located.block, token: located.token, targets: targets.collect() }
    }
}

impl Placement {
    pub(crate) fn nodes(&self) -> Vec<DatanodeInfo> {
        self.targets.iter().map(|target| target.node.clone()).collect()
    }
}

/// Why a pipeline is set up, with the number of Hadoop's `BlockConstructionStage`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Stage {
    /// Continues the replicas under a new generation stamp.
    StreamingRecovery = 3,
    /// Finalizes the replicas under a new generation stamp. No packets follow.
    CloseRecovery = 5,
    Create = 6,
}

/// The parameters of a pipeline's setup.
#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) stage: Stage,
    /// The generation stamp that the replicas get.
    pub(crate) generation_stamp: u64,
    /// An upper bound of the bytes that a replica has received.
    pub(crate) sent_bytes: u64,
}

impl Setup {
    pub(crate) fn create(block: &ExtendedBlock) -> Self {
        Self { stage: Stage::Create, generation_stamp: block.generation_stamp, sent_bytes: 0 }
    }
}

/// The failure of one DataNode.
pub(crate) struct NodeFailure {
    pub(crate) node: Box<DatanodeInfo>,
    cause: io::Error,
}

impl std::fmt::Display for NodeFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.node, self.cause)
    }
}

/// A failure somewhere in a pipeline.
struct PipelineError {
    /// The position of the node at fault, if the pipeline has reported it.
    position: Option<usize>,
    cause: io::Error,
}

impl From<io::Error> for PipelineError {
    fn from(cause: io::Error) -> Self {
        Self { position: None, cause }
    }
}

impl PipelineError {
    /// Excludes the node at fault: the reported one, or else one that does not respond, or else the first.
    async fn attribute(self, client: &Client, placement: &Placement) -> NodeFailure {
        let mut nodes = placement.nodes();
        let mut position = self.position.filter(|position| *position < nodes.len());
        if position.is_none() && nodes.len() > 1 {
            let responses = client.probe(&nodes, &placement.block, &placement.token).await;
            position = responses.iter().position(|has_responded| !has_responded);
        }

        let node = nodes.swap_remove(position.unwrap_or(0));
        client.exclude(&node, &self.cause);
        NodeFailure { node: Box::new(node), cause: self.cause }
    }
}

/// An open connection to the first of a block's targets.
pub(crate) struct Pipeline {
    client: Arc<Client>,
    pub(crate) placement: Placement,
    channel: Channel,
    next_sequence: i64,
    /// The sequence numbers and data lengths of the unacknowledged packets.
    in_flight: VecDeque<(i64, usize)>,
}

impl Pipeline {
    /// Sets up a pipeline through the targets, of which there must be at least one.
    pub(crate) async fn open(
        client: &Arc<Client>,
        mut placement: Placement,
        setup: Setup,
    ) -> Result<Self, NodeFailure> {
        let channel = match connect(client, &placement, setup).await {
            Ok(channel) => channel,
            Err(error) => return Err(error.attribute(client, &placement).await),
        };
        placement.targets.iter().for_each(|target| client.readmit(&target.node));
        placement.block.generation_stamp = setup.generation_stamp;
        Ok(Self { client: client.clone(), placement, channel, next_sequence: 0, in_flight: VecDeque::new() })
    }

    /// Appends data to the block. Without data, sends a heartbeat, because DataNodes close an idle pipeline.
    pub(crate) async fn write(&mut self, data: &[u8]) -> Result<(), NodeFailure> {
        let sent = if data.is_empty() {
            self.send(PacketHeader { sequence: HEARTBEAT_SEQUENCE, ..Default::default() }, &[]).await
        } else {
            self.send_data(data).await
        };
        self.settle(sent).await
    }

    /// Makes the DataNodes sync and finalize their replicas.
    pub(crate) async fn finish(&mut self) -> Result<(), NodeFailure> {
        let header = self.next_header(self.placement.block.length);
        let sent = self.send(PacketHeader { is_last: true, syncs: Some(true), ..header }, &[]).await;
        self.settle(sent).await
    }

    /// Closes the connection, so that the DataNodes release their replicas for recovery.
    pub(crate) fn into_placement(self) -> Placement {
        self.placement
    }

    fn next_header(&mut self, offset: u64) -> PacketHeader {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        PacketHeader { offset, sequence, ..Default::default() }
    }

    async fn send_data(&mut self, data: &[u8]) -> Result<(), PipelineError> {
        let mut offset = self.placement.block.length;
        debug_assert!(offset.is_multiple_of(CHUNK_BYTES as u64), "only a block's last chunk may be partial");
        for part in data.chunks(PACKET_BYTES) {
            self.await_acks(MAX_PACKETS_IN_FLIGHT - 1).await?;
            let header = self.next_header(offset);
            self.send(header, part).await?;
            offset += part.len() as u64;
        }
        Ok(())
    }

    async fn send(&mut self, header: PacketHeader, data: &[u8]) -> Result<(), PipelineError> {
        self.in_flight.push_back((header.sequence, data.len()));
        let Err(cause) = self.channel.write(packet::encode(header, data)).await else { return Ok(()) };
        match tokio::time::timeout(ERROR_ACK_TIMEOUT, self.await_acks(0)).await {
            Ok(Err(reported)) if reported.position.is_some() => Err(reported),
            _ => Err(cause.into()),
        }
    }

    /// Awaits the acknowledgements of the packets that were sent, and attributes a failure to its node.
    async fn settle(&mut self, mut result: Result<(), PipelineError>) -> Result<(), NodeFailure> {
        if result.is_ok() {
            result = self.await_acks(0).await;
        }
        match result {
            Ok(()) => Ok(()),
            Err(error) => Err(error.attribute(&self.client, &self.placement).await),
        }
    }

    /// Waits until at most `limit` packets are unacknowledged.
    async fn await_acks(&mut self, limit: usize) -> Result<(), PipelineError> {
        while self.in_flight.len() > limit {
            let ack: PipelineAck = self.channel.read_message().await?;
            if let Some(position) = ack.statuses.iter().rposition(|status| *status != SUCCESS) {
                let cause =
                    io::Error::other(format!("a packet failed with status {}", ack.statuses[position]));
                return Err(PipelineError { position: Some(position), cause });
            }
            match self.in_flight.pop_front() {
                Some((sequence, bytes)) if sequence == ack.sequence => {
                    self.placement.block.length += bytes as u64
                }
                _ => return Err(malformed("acknowledgement").into()),
            }
        }
        Ok(())
    }
}

async fn connect(client: &Client, placement: &Placement, setup: Setup) -> Result<Channel, PipelineError> {
    let Placement { block, token, targets } = placement;
    let (first, downstream) = targets.split_first().expect("a pipeline has a target");
    let request = OpWriteBlock {
        header: client.operation_header(block, token),
        downstream: downstream.iter().map(|target| target.node.clone()).collect(),
        stage: setup.stage as i32,
        pipeline_size: targets.len() as u32,
        min_bytes_received: block.length,
        max_bytes_received: setup.sent_bytes,
        latest_generation_stamp: setup.generation_stamp,
        checksum: WRITTEN_CHECKSUM,
        storage_type: first.storage_type,
        downstream_storage_types: downstream.iter().map(|target| target.storage_type).collect(),
        storage_id: first.storage_id.clone(),
        downstream_storage_ids: downstream.iter().map(|target| target.storage_id.clone()).collect(),
    };

    let timeout = client.config.socket_timeout + TIMEOUT_PER_NODE * targets.len() as u32;
    let connected = client.connect(&first.node, token, timeout).await;
    let mut channel = connected.map_err(|cause| PipelineError { position: Some(0), cause })?;
    let response = channel.request(Operation::Write, request).await?;
    if let Err(cause) = response.check() {
        let is_reported = |target: &Target| {
            response.first_bad_link
                == format!("{}:{}", target.node.id.ip_address, target.node.id.transfer_port)
        };
        return Err(PipelineError { position: targets.iter().position(is_reported), cause });
    }
    Ok(channel)
}
