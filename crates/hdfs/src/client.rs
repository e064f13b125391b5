//! The client of one file system, and its operations on absolute paths.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;

use crate::config::{Config, Keytab};
use crate::datanodes::FailedNodes;
use crate::namenode::NameService;
use crate::proto::{
    DataEncryptionKey, DeleteRequest, FsServerDefaults, GetFileInfoRequest, GetListingRequest,
    GetListingResponse, GetServerDefaultsResponse, HdfsFileStatus, Rename2Request, StatusResponse,
};

const DIRECTORY_TYPE: i32 = 1;

/// The NameNode's record of a file or a directory.
#[derive(Debug, Clone)]
pub struct FileStatus {
    /// The absolute path.
    pub path: String,
    /// The inode id, which a rename or an append does not change.
    pub inode: u64,
    /// The length in bytes. A file that is being written may be longer.
    pub length: u64,
    /// The modification time, in epoch milliseconds.
    pub modified_ms: u64,
    /// Whether the path is a directory.
    pub is_directory: bool,
}

impl FileStatus {
    fn new(path: String, status: &HdfsFileStatus) -> Self {
        Self {
            path,
            inode: status.file_id,
            length: status.length,
            modified_ms: status.modification_time,
            is_directory: status.file_type == DIRECTORY_TYPE,
        }
    }
}

/// The client of one file system. It connects on first use.
pub struct Client {
    pub(crate) config: Arc<Config>,
    /// The name under which the client holds its leases.
    pub(crate) name: String,
    pub(crate) namenode: NameService,
    pub(crate) failed_nodes: parking_lot::Mutex<FailedNodes>,
    pub(crate) encryption_key: Mutex<Option<DataEncryptionKey>>,
    pub(crate) leases_renewed_at: Mutex<Instant>,
    server_defaults: OnceCell<FsServerDefaults>,
}

impl Client {
    /// Creates a client for the authority of an `hdfs://` URL. Without a keytab, Kerberos uses the ticket cache.
    ///
    /// # Errors
    /// If neither the authority nor the configuration names a NameNode.
    pub fn new(authority: &str, config: Config, keytab: Option<Keytab>) -> io::Result<Self> {
        let config = Arc::new(config);
        Ok(Self {
            name: format!("DFSClient_streamkeeper_{:016x}", crate::random_u64()),
            namenode: NameService::new(authority, config.clone(), keytab)?,
            failed_nodes: parking_lot::Mutex::default(),
            encryption_key: Mutex::default(),
            leases_renewed_at: Mutex::new(Instant::now()),
            server_defaults: OnceCell::new(),
            config,
        })
    }

    /// The name service's id, or the NameNode's `host:port`.
    pub fn authority(&self) -> &str {
        &self.namenode.authority
    }

    /// The status of a file or a directory.
    ///
    /// # Errors
    /// With the kind `NotFound` if the path does not exist.
    pub async fn status(&self, path: &str) -> io::Result<FileStatus> {
        let request = GetFileInfoRequest { path: path.to_owned() };
        let response: StatusResponse = self.namenode.call("getFileInfo", request).await?;
        let status = response.status.ok_or_else(|| not_found(path))?;
        Ok(FileStatus::new(path.to_owned(), &status))
    }

    /// The entries of a directory. A file or a missing path has none.
    ///
    /// # Errors
    /// If the NameNode rejects the call, or does not respond.
    pub async fn list(&self, directory: &str) -> io::Result<Vec<FileStatus>> {
        let parent = directory.trim_end_matches('/');
        let mut request = GetListingRequest { path: directory.to_owned(), ..Default::default() };
        let mut entries = Vec::new();
        loop {
            let response: GetListingResponse = self.namenode.call("getListing", request.clone()).await?;
            let page = response.listing.unwrap_or_default();
            // A file is listed as one entry without a name.
            for entry in page.entries.iter().filter(|entry| !entry.name.is_empty()) {
                entries.push(FileStatus::new(
                    format!("{parent}/{}", String::from_utf8_lossy(&entry.name)),
                    entry,
                ));
            }
            match page.entries.last() {
                Some(last) if page.remaining_entries > 0 => request.start_after.clone_from(&last.name),
                _ => return Ok(entries),
            }
        }
    }

    /// Deletes a file or a directory. A missing one counts as deleted.
    ///
    /// # Errors
    /// With the kind `DirectoryNotEmpty` if a directory has entries, unless `is_recursive` is set.
    pub async fn delete(&self, path: &str, is_recursive: bool) -> io::Result<()> {
        self.namenode.call("delete", DeleteRequest { path: path.to_owned(), is_recursive }).await
    }

    /// Renames a file atomically.
    ///
    /// # Errors
    /// With the kind `AlreadyExists` if the target exists, unless `overwrites` is set. After a transient error,
    /// the file may have been renamed.
    pub async fn rename(&self, source: &str, target: &str, overwrites: bool) -> io::Result<()> {
        let request = Rename2Request { source: source.to_owned(), target: target.to_owned(), overwrites };
        self.namenode.call("rename2", request).await
    }

    pub(crate) async fn server_defaults(&self) -> io::Result<&FsServerDefaults> {
        if let Some(defaults) = self.server_defaults.get() {
            return Ok(defaults);
        }
        // Call outside the cell, so that concurrent callers do not wait for each other's timeouts.
        let response: GetServerDefaultsResponse = self.namenode.call("getServerDefaults", ()).await?;
        Ok(self.server_defaults.get_or_init(|| async { response.defaults }).await)
    }
}

pub(crate) fn not_found(path: &str) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("file not found: {path}"))
}
