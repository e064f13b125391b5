//! Read-only browsing of the cluster's znodes.
//!
//! Invariant: it never exposes znodes outside the cluster, anything below `secrets`, the key of the REST API,
//! or the alert settings, whose receiver URLs can be as sensitive as passwords.

use streamkeeper_zookeeper::Error as ZkError;

use crate::cluster::Cluster;
use crate::error::{Error, Result};

/// Maximum number of children that are listed per znode.
pub(crate) const MAX_CHILDREN: usize = 1_000;

/// A znode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Znode {
    /// The absolute path in ZooKeeper.
    pub path: String,
    /// The znode's data, or `None` if it is hidden as sensitive.
    pub data: Option<Vec<u8>>,
    /// The length of the data in bytes.
    pub bytes: usize,
    /// The data version, which counts the updates.
    pub version: i32,
    /// The zxid of the transaction that created the znode.
    pub czxid: i64,
    /// The zxid of the transaction that last modified the znode.
    pub mzxid: i64,
    /// The time of the last modification, in milliseconds since the Unix epoch.
    pub mtime_ms: i64,
    /// The session that owns an ephemeral znode, or 0 for a persistent one.
    pub ephemeral_owner: i64,
    /// The names of its children, in order; at most [`MAX_CHILDREN`].
    pub children: Vec<String>,
    /// The total number of children.
    pub num_children: usize,
}

fn is_data_visible(parts: &[&str]) -> bool {
    !matches!(parts, ["secrets", ..] | ["rest-key"] | ["config" | "config-history", "alerts", ..])
}

/// Reads a znode. `path` is relative to the cluster's root, as in `/jobs`. The root itself is `/` or empty.
///
/// # Errors
/// [`Error::InvalidName`] for a malformed path, [`Error::NotFound`], [`Error::ZooKeeper`].
pub async fn look(cluster: &Cluster, path: &str) -> Result<Znode> {
    let relative = path.trim_end_matches('/');
    let parts: Vec<&str> = relative.split('/').skip(1).collect();
    let is_path = relative.is_empty() || relative.starts_with('/');
    let invalid =
        |reason| Error::InvalidName { what: "znode path".to_owned(), name: path.to_owned(), reason };
    if !is_path || parts.iter().any(|part| part.is_empty() || *part == "." || *part == "..") {
        return Err(invalid("it must be a path relative to the cluster's root, such as /jobs".to_owned()));
    }
    parts.iter().try_for_each(|part| crate::name::check_characters(part)).map_err(invalid)?;

    let full = format!("{}{relative}", cluster.layout().base());
    let found = async {
        let (data, stat) = cluster.zookeeper().get(&full).await?;
        let (names, _) = cluster.zookeeper().children(&full).await?;
        Ok::<_, ZkError>((data, stat, names))
    };
    let (data, stat, mut names) = found.await.map_err(|error| match error {
        ZkError::NoNode { .. } => Error::NotFound(format!("there is no znode {full}")),
        error => error.into(),
    })?;

    names.sort();
    let num_children = names.len();
    names.truncate(MAX_CHILDREN);
    Ok(Znode {
        path: full,
        bytes: data.len(),
        data: is_data_visible(&parts).then_some(data),
        version: stat.version,
        czxid: stat.czxid,
        mzxid: stat.mzxid,
        mtime_ms: stat.mtime,
        ephemeral_owner: stat.ephemeral_owner,
        children: names,
        num_children,
    })
}
