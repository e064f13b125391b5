//! Connects to DataNodes, and tracks those that have failed.
//!
//! The NameNode offers a stopped DataNode for ten more minutes. All files of a client share one list of failed
//! nodes, so a frozen node costs one timeout, not one per file. The list is only a preference: after a rolling
//! restart it names every node.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use hadoop_native::HadoopError;
use hadoop_native::rpc::{RpcCallError, RpcConnection, RpcConnectionSettings};
use hadoop_native::security::user;
use prost::Message;
use streamkeeper_diagnostics::warn;
use tokio::runtime::Handle;

use crate::channel::Channel;
use crate::client::Client;
use crate::error::within;
use crate::proto::{
    BaseHeader, ClientOperationHeader, DataEncryptionKey, DatanodeInfo, ExtendedBlock,
    GetDataEncryptionKeyResponse, GetReplicaVisibleLengthRequest, GetReplicaVisibleLengthResponse, Token,
};
use crate::sasl::{self, Credentials};

/// A DataNode that has just restarted can take seconds for its first response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The next probe is due after this multiple of the last one's duration, so that writers rarely wait for a frozen
/// node. A stopped node refuses a probe at once, and is therefore readmitted soon after its restart.
const PROBE_BACKOFF_FACTOR: u32 = 4;
/// The minimum time from a node's failure, or from its last probe, to the next probe.
const MIN_PROBE_DELAY: Duration = Duration::from_secs(2);
/// This many known nodes can replace any realistic number of failed ones.
const MAX_KNOWN_NODES: usize = 256;
/// Hadoop trusts a DataNode on a lower port without a handshake, because only root can listen there.
const FIRST_UNPRIVILEGED_PORT: u32 = 1024;

/// The DataNodes that have failed recently. The caller supplies the time.
#[derive(Default)]
pub(crate) struct FailedNodes {
    /// In the order of their last failure.
    nodes: Vec<FailedNode>,
    /// The ids of the nodes that the NameNode has offered. Listing all nodes can require a superuser.
    known: BTreeSet<String>,
}

struct FailedNode {
    node: DatanodeInfo,
    expires_at: Instant,
    next_probe_at: Instant,
}

impl FailedNodes {
    fn insert(&mut self, node: &DatanodeInfo, now: Instant, exclusion_time: Duration) {
        self.remove(node);
        self.nodes.push(FailedNode {
            node: node.clone(),
            expires_at: now + exclusion_time,
            next_probe_at: now + MIN_PROBE_DELAY,
        });
    }

    fn remove(&mut self, node: &DatanodeInfo) {
        self.nodes.retain(|failed| failed.node.id != node.id);
    }

    fn current(&mut self, now: Instant) -> Vec<DatanodeInfo> {
        self.nodes.retain(|failed| failed.expires_at > now);
        self.nodes.iter().map(|failed| failed.node.clone()).collect()
    }

    fn record_offer(&mut self, nodes: &[DatanodeInfo]) {
        let room = MAX_KNOWN_NODES - self.known.len();
        self.known.extend(nodes.iter().take(room).map(|node| node.id.uuid.clone()));
    }

    /// The latest failed nodes without which `width` known nodes remain.
    fn replaceable(&mut self, width: usize, now: Instant) -> Vec<DatanodeInfo> {
        let spare_count = self.known.len().saturating_sub(width);
        self.current(now).into_iter().rev().take(spare_count).collect()
    }

    /// Returns the nodes whose probe is due, and assumes that it will time out.
    fn take_due_probes(&mut self, now: Instant) -> Vec<DatanodeInfo> {
        let due = self.nodes.iter().filter(|failed| failed.next_probe_at <= now);
        let due: Vec<_> = due.map(|failed| failed.node.clone()).collect();
        self.schedule_probes(&due, now, PROBE_TIMEOUT);
        due
    }

    /// Schedules the probes that follow one with this start and duration.
    fn schedule_probes(&mut self, nodes: &[DatanodeInfo], started: Instant, duration: Duration) {
        let delay = MIN_PROBE_DELAY.max(duration * PROBE_BACKOFF_FACTOR);
        for failed in self.nodes.iter_mut().filter(|failed| nodes.contains(&failed.node)) {
            failed.next_probe_at = started + delay;
        }
    }
}

impl Client {
    /// The nodes that reads and writes should avoid.
    pub(crate) fn excluded_nodes(&self) -> Vec<DatanodeInfo> {
        self.failed_nodes.lock().current(Instant::now())
    }

    /// The excluded nodes that a block group of `width` units can do without.
    pub(crate) fn replaceable_excluded_nodes(&self, width: usize) -> Vec<DatanodeInfo> {
        self.failed_nodes.lock().replaceable(width, Instant::now())
    }

    pub(crate) fn record_offered_nodes(&self, nodes: &[DatanodeInfo]) {
        self.failed_nodes.lock().record_offer(nodes);
    }

    pub(crate) fn is_excluded(&self, node: &DatanodeInfo) -> bool {
        self.excluded_nodes().iter().any(|excluded| excluded.id == node.id)
    }

    pub(crate) fn exclude(&self, node: &DatanodeInfo, cause: &io::Error) {
        if !self.is_excluded(node) {
            warn!(Retry, "excluding {node} of hdfs://{}: {cause}", self.authority());
        }
        self.failed_nodes.lock().insert(node, Instant::now(), self.config.exclusion_time);
    }

    pub(crate) fn readmit(&self, node: &DatanodeInfo) {
        self.failed_nodes.lock().remove(node);
    }

    /// Readmits the excluded nodes that respond again, and returns whether there are any. Any block serves for
    /// the probe.
    pub(crate) async fn readmit_responsive_nodes(&self, block: &ExtendedBlock, token: &Token) -> bool {
        let started = Instant::now();
        let nodes = self.failed_nodes.lock().take_due_probes(started);
        let responses = self.probe(&nodes, block, token).await;
        self.failed_nodes.lock().schedule_probes(&nodes, started, started.elapsed());

        for (node, _) in nodes.iter().zip(&responses).filter(|(_, has_responded)| **has_responded) {
            self.readmit(node);
        }
        responses.contains(&true)
    }

    /// Returns for each node whether it responds to a call, even if with an exception.
    pub(crate) async fn probe(
        &self,
        nodes: &[DatanodeInfo],
        block: &ExtendedBlock,
        token: &Token,
    ) -> Vec<bool> {
        let calls: Vec<_> =
            nodes.iter().map(|node| self.visible_length(node, block, token, PROBE_TIMEOUT)).collect();
        let results = join_all(calls).await;
        results.iter().map(|result| !matches!(result, Err(HadoopError::IOError(_)))).collect()
    }

    /// Asks a DataNode how many bytes of its replica can be read. The result is negative if the replica awaits
    /// recovery after the node's restart.
    pub(crate) async fn visible_length(
        &self,
        node: &DatanodeInfo,
        block: &ExtendedBlock,
        token: &Token,
        timeout: Duration,
    ) -> Result<i64, HadoopError> {
        let address = self.address(node, node.id.ipc_port);
        let credentials =
            user::Token::new(token.identifier.clone(), token.password.clone(), &token.kind, &address);
        let settings = RpcConnectionSettings {
            protocol: "org.apache.hadoop.hdfs.protocol.ClientDatanodeProtocol",
            token_kind: "HDFS_BLOCK_TOKEN",
            token_service: &address,
            token_service_aliases: &[],
            token: (!token.identifier.is_empty()).then_some(credentials),
            effective_user: None,
            auth: None,
            server_principal: None,
        };
        let request =
            GetReplicaVisibleLengthRequest { block: block.clone() }.encode_length_delimited_to_vec();

        let call = async {
            let runtime = Handle::current();
            let connection =
                RpcConnection::<()>::connect(&address, settings, None, &self.config.hadoop, &runtime).await?;
            connection.call("getReplicaVisibleLength", &request).await.map_err(RpcCallError::into_error)
        };
        let response = within(timeout, async { Ok(call.await) }).await??;
        Ok(GetReplicaVisibleLengthResponse::decode_length_delimited(response)?.length)
    }

    fn address(&self, node: &DatanodeInfo, port: u32) -> String {
        let uses_name = self.config.hadoop.get_boolean("dfs.client.use.datanode.hostname", false);
        let host = if uses_name { &node.id.host_name } else { &node.id.ip_address };
        format!("{host}:{port}")
    }

    /// Opens a data transfer connection, and authenticates if the cluster requires it.
    pub(crate) async fn connect(
        &self,
        node: &DatanodeInfo,
        token: &Token,
        timeout: Duration,
    ) -> io::Result<Channel> {
        let credentials = self.transfer_credentials(node, token).await?;
        let mut channel = Channel::connect(&self.address(node, node.id.transfer_port), timeout).await?;
        if let Some(credentials) = credentials
            && let Err(error) = sasl::handshake(&mut channel, credentials).await
        {
            // The NameNode may have replaced its keys in a restart.
            *self.encryption_key.lock().await = None;
            return Err(error);
        }
        Ok(channel)
    }

    async fn transfer_credentials(
        &self,
        node: &DatanodeInfo,
        token: &Token,
    ) -> io::Result<Option<Credentials>> {
        if self.server_defaults().await?.encrypts_data_transfer {
            return Ok(self.current_encryption_key().await?.as_ref().map(Credentials::from_key));
        }

        let needs_handshake = self.config.is_secure()
            && self
                .config
                .hadoop
                .get("dfs.data.transfer.protection")
                .is_some_and(|levels| !levels.is_empty())
            && node.id.transfer_port >= FIRST_UNPRIVILEGED_PORT
            && !token.identifier.is_empty();
        Ok(needs_handshake.then(|| Credentials::from_token(token)))
    }

    async fn current_encryption_key(&self) -> io::Result<Option<DataEncryptionKey>> {
        let cached = self.encryption_key.lock().await.clone();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        if cached.as_ref().is_some_and(|key| Duration::from_millis(key.expires_at_ms) > now) {
            return Ok(cached);
        }

        let response: GetDataEncryptionKeyResponse = self.namenode.call("getDataEncryptionKey", ()).await?;
        self.encryption_key.lock().await.clone_from(&response.key);
        Ok(response.key)
    }

    pub(crate) fn operation_header(&self, block: &ExtendedBlock, token: &Token) -> ClientOperationHeader {
        let base = BaseHeader { block: block.clone(), token: token.clone() };
        ClientOperationHeader { base, client_name: self.name.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROBE_INTERVAL: Duration = Duration::from_secs(20);

    #[test]
    fn group_avoids_the_latest_failed_nodes_that_others_can_replace() {
        let now = Instant::now();
        let mut cluster = vec![DatanodeInfo::default(); 5];
        for (number, node) in cluster.iter_mut().enumerate() {
            node.id.uuid = number.to_string();
        }
        let mut nodes = FailedNodes::default();
        nodes.record_offer(&cluster);
        cluster[..2].iter().for_each(|node| nodes.insert(node, now, PROBE_INTERVAL));

        let avoided = [6, 5, 4, 3, 2].map(|width| {
            nodes.replaceable(width, now).into_iter().map(|node| node.id.uuid).collect::<String>()
        });
        assert_eq!(avoided, ["", "", "1", "10", "10"]);
    }

    #[test]
    fn node_that_refuses_a_probe_is_probed_again_soon() {
        let start = Instant::now();
        let mut nodes = FailedNodes::default();
        nodes.insert(&DatanodeInfo::default(), start, PROBE_INTERVAL);

        let probed = nodes.take_due_probes(start + MIN_PROBE_DELAY);
        nodes.schedule_probes(&probed, start + MIN_PROBE_DELAY, Duration::from_millis(1));
        assert_eq!([1, 2].map(|step| nodes.take_due_probes(start + MIN_PROBE_DELAY * step).len()), [0, 1]);
    }

    #[test]
    fn frozen_node_is_probed_once_per_interval_until_its_exclusion_expires() {
        let start = Instant::now();
        let mut nodes = FailedNodes::default();
        for _ in 0..2 {
            nodes.insert(&DatanodeInfo::default(), start, PROBE_INTERVAL * 3);
        }

        let probes = [0, 1, 1, 2].map(|step| nodes.take_due_probes(start + PROBE_INTERVAL * step).len());
        assert_eq!(probes, [0, 1, 0, 1]);
        assert_eq!([2, 3].map(|step| nodes.current(start + PROBE_INTERVAL * step).len()), [1, 0]);
    }
}
