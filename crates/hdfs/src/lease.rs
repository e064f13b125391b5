//! A new file on which the client holds the lease, and the NameNode calls that only its writer may make.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_diagnostics::warn;
use streamkeeper_net::backoff::Backoff;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::config::FileAccess;
use crate::erasure::Coding;
use crate::error::malformed;
use crate::pipeline::{Placement, Target};
use crate::proto::{
    AbandonBlockRequest, AddBlockRequest, BlockResponse, CompleteRequest, CompleteResponse, CreateRequest,
    DatanodeInfo, ExtendedBlock, FsPermission, GetAdditionalDatanodeRequest, LocatedBlock, RenewLeaseRequest,
    StatusResponse, UpdateBlockForPipelineRequest, UpdatePipelineRequest,
};

const CREATE_FLAG: u32 = 1;
/// Another client may acquire a lease that has not been renewed for a minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);
const COMPLETE_BACKOFF: Backoff = Backoff::from_millis(5, 1000);

/// A file that is being written.
pub(crate) struct LeasedFile {
    pub(crate) client: Arc<Client>,
    pub(crate) path: String,
    pub(crate) block_size: u64,
    pub(crate) coding: Option<Coding>,
    /// The number of DataNodes that a block or a block group should have.
    pub(crate) width: usize,
    file_id: u64,
}

impl LeasedFile {
    /// Creates a file and its parent directories. The file inherits their erasure coding policy.
    pub(crate) async fn create(client: Arc<Client>, path: &str, access: FileAccess) -> io::Result<Self> {
        let defaults = client.server_defaults().await?;
        let replication = client.config.replication.unwrap_or(defaults.replication);
        let block_size = client.config.block_size.unwrap_or(defaults.block_size);
        let request = CreateRequest {
            path: path.to_owned(),
            permission: FsPermission { mode: client.config.file_mode(access) },
            client_name: client.name.clone(),
            flags: CREATE_FLAG,
            creates_parent: true,
            replication,
            block_size,
        };
        let response: StatusResponse = client.namenode.call("create", request).await?;

        let status = response.status.ok_or_else(|| malformed("file status"))?;
        let coding = status.erasure_coding.as_ref().map(Coding::from_policy).transpose()?;
        let width = coding.as_ref().map_or(replication as usize, Coding::units);
        Ok(Self { client, path: path.to_owned(), block_size, coding, width, file_id: status.file_id })
    }

    /// Allocates the replicated block after `previous`. It avoids the nodes in `failed`, and the client's other
    /// excluded nodes unless the block needs them.
    pub(crate) async fn allocate_block(
        &self,
        previous: Option<&ExtendedBlock>,
        failed: &[DatanodeInfo],
    ) -> io::Result<LocatedBlock> {
        let excluded = self.nodes_to_avoid(failed);
        let has_alternatives = excluded.len() > failed.len();
        let located = match self.add_block(previous, excluded).await {
            // The NameNode reports a lack of nodes as a plain `IOException`.
            Err(error) if error.kind() == ErrorKind::Other && has_alternatives => {
                return self.add_block(previous, failed.to_vec()).await;
            }
            result => result?,
        };

        if self.readmit_needed_nodes(&located).await {
            self.abandon_block(&located.block).await?;
            return self.add_block(previous, self.nodes_to_avoid(failed)).await;
        }
        Ok(located)
    }

    /// Allocates the block group after `previous`. The result is final, because the NameNode ignores a request to
    /// abandon a group. So an excluded node is only avoided if another can take its unit.
    pub(crate) async fn allocate_group(&self, previous: Option<&ExtendedBlock>) -> io::Result<LocatedBlock> {
        let excluded = self.client.replaceable_excluded_nodes(self.width);
        let has_alternatives = !excluded.is_empty();
        let located = match self.add_block(previous, excluded).await {
            Err(error) if error.kind() == ErrorKind::Other && has_alternatives => {
                self.add_block(previous, Vec::new()).await?
            }
            result => result?,
        };

        self.readmit_needed_nodes(&located).await;
        Ok(located)
    }

    /// Probes the excluded nodes if a block has too few others, and returns whether any responds again.
    async fn readmit_needed_nodes(&self, located: &LocatedBlock) -> bool {
        let healthy_nodes = located.nodes.iter().filter(|node| !self.client.is_excluded(node)).count();
        healthy_nodes < self.width
            && self.client.readmit_responsive_nodes(&located.block, &located.token).await
    }

    fn nodes_to_avoid(&self, failed: &[DatanodeInfo]) -> Vec<DatanodeInfo> {
        let mut nodes = self.client.excluded_nodes();
        nodes.retain(|node| !failed.contains(node));
        nodes.extend_from_slice(failed);
        nodes
    }

    async fn add_block(
        &self,
        previous: Option<&ExtendedBlock>,
        excluded: Vec<DatanodeInfo>,
    ) -> io::Result<LocatedBlock> {
        let request = AddBlockRequest {
            path: self.path.clone(),
            client_name: self.client.name.clone(),
            previous: previous.cloned(),
            excluded,
            file_id: self.file_id,
        };
        let BlockResponse { located } = self.client.namenode.call("addBlock", request).await?;
        if Placement::from(located.clone()).targets.is_empty() {
            return Err(io::Error::other(format!("the NameNode offers no DataNode for {}", self.path)));
        }
        self.client.record_offered_nodes(&located.nodes);
        Ok(located)
    }

    pub(crate) async fn abandon_block(&self, block: &ExtendedBlock) -> io::Result<()> {
        let request = AbandonBlockRequest {
            block: block.clone(),
            path: self.path.clone(),
            client_name: self.client.name.clone(),
            file_id: self.file_id,
        };
        self.client.namenode.call("abandonBlock", request).await
    }

    /// Asks for one more target for a block. The result has only that target, if there is one, and a token
    /// for copying the block.
    pub(crate) async fn additional_target(
        &self,
        current: &Placement,
        failed: &[DatanodeInfo],
    ) -> io::Result<Placement> {
        let request = GetAdditionalDatanodeRequest {
            path: self.path.clone(),
            block: current.block.clone(),
            existing: current.nodes(),
            excluded: self.nodes_to_avoid(failed),
            count: 1,
            client_name: self.client.name.clone(),
            existing_storage_ids: current.targets.iter().map(|target| target.storage_id.clone()).collect(),
            file_id: self.file_id,
        };
        let response: BlockResponse = self.client.namenode.call("getAdditionalDatanode", request).await?;

        let mut offer = Placement::from(response.located);
        offer.targets.retain(|new| current.targets.iter().all(|old| old.node.id.uuid != new.node.id.uuid));
        Ok(offer)
    }

    /// Returns the block with a new generation stamp and a new token, but without nodes.
    pub(crate) async fn next_generation(&self, block: &ExtendedBlock) -> io::Result<LocatedBlock> {
        let request =
            UpdateBlockForPipelineRequest { block: block.clone(), client_name: self.client.name.clone() };
        let response: BlockResponse = self.client.namenode.call("updateBlockForPipeline", request).await?;
        Ok(response.located)
    }

    /// Records a recovered pipeline. The NameNode then discards the replicas with older generation stamps.
    pub(crate) async fn update_pipeline(
        &self,
        block: &ExtendedBlock,
        generation_stamp: u64,
        targets: &[Target],
    ) -> io::Result<()> {
        let request = UpdatePipelineRequest {
            client_name: self.client.name.clone(),
            old_block: block.clone(),
            new_block: ExtendedBlock { generation_stamp, ..block.clone() },
            nodes: targets.iter().map(|target| target.node.id.clone()).collect(),
            storage_ids: targets.iter().map(|target| target.storage_id.clone()).collect(),
        };
        self.client.namenode.call("updatePipeline", request).await
    }

    /// Closes the file, once the DataNodes have reported its last block to the NameNode.
    pub(crate) async fn complete(&self, last: Option<ExtendedBlock>) -> io::Result<()> {
        let client_name = self.client.name.clone();
        let request = CompleteRequest { path: self.path.clone(), client_name, last, file_id: self.file_id };
        let deadline = Instant::now() + self.client.config.rpc_timeout;
        let mut backoff = COMPLETE_BACKOFF;
        loop {
            let response: CompleteResponse = self.client.namenode.call("complete", request.clone()).await?;
            if response.is_complete {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let message =
                    format!("cannot close {}: its last block does not have enough replicas", self.path);
                return Err(io::Error::other(message));
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

/// Renews the leases of all of a client's files, unless that was done recently or is being done.
pub(crate) async fn renew_leases(client: Arc<Client>) {
    let Ok(mut renewed_at) = client.leases_renewed_at.try_lock() else { return };
    if renewed_at.elapsed() < RENEWAL_INTERVAL {
        return;
    }
    match client.namenode.call("renewLease", RenewLeaseRequest { client_name: client.name.clone() }).await {
        Ok(()) => *renewed_at = Instant::now(),
        Err(error) => warn!(Retry, "cannot renew the leases in hdfs://{}: {error}", client.authority()),
    }
}
