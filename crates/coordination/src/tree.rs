//! Read-only browsing of the cluster's znodes.
//!
//! Invariant: it never exposes znodes outside the cluster, anything below `secrets`, the key of the REST API,
//! or the alert settings, whose receiver URLs can be as sensitive as passwords.

use streamkeeper_zookeeper::Error as ZkError;

use crate::cluster::Cluster;
use crate::error::{Error, Result};

/// Maximum number of children that are listed per znode.
pub const MAX_CHILDREN: usize = 1_000;

/// A znode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Znode {
    /// Its path in ZooKeeper.
    pub path: String,
    /// What is in it; `None`: it is not shown.
    pub data: Option<Vec<u8>>,
    /// Its length in bytes.
    pub bytes: usize,
    /// How often it was written.
    pub version: i32,
    /// The transaction that made it, and the latest that wrote it.
    pub czxid: i64,
    /// See [`Znode::czxid`].
    pub mzxid: i64,
    /// When it was written, milliseconds since 1970.
    pub mtime_ms: i64,
    /// The session that it ends with; 0: it stays.
    pub ephemeral_owner: i64,
    /// The names of its children, in order; at most [`MAX_CHILDREN`].
    pub children: Vec<String>,
    /// How many there are.
    pub num_children: usize,
}

fn is_shown(parts: &[&str]) -> bool {
    !matches!(parts, ["secrets", ..] | ["rest-key"] | ["config" | "config-history", "alerts", ..])
}

/// Looks at a znode of the cluster; `path` is below the cluster's own (`/jobs`), and empty or `/` for that.
///
/// # Errors
/// [`Error::InvalidName`] for a path that is none, [`Error::NotFound`], [`Error::ZooKeeper`].
pub async fn look(cluster: &Cluster, path: &str) -> Result<Znode> {
    let below = path.trim_end_matches('/');
    let parts: Vec<&str> = below.split('/').skip(1).collect();
    let is_path = below.is_empty() || below.starts_with('/');
    if !is_path
        || parts.iter().any(|part| part.is_empty() || *part == "." || *part == "..")
        || below.contains('\0')
    {
        let reason = "it must be a path relative to the cluster's root, such as /jobs".to_owned();
        return Err(Error::InvalidName { what: "znode path".to_owned(), name: path.to_owned(), reason });
    }
    let full = format!("{}{below}", cluster.layout().base());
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
        data: is_shown(&parts).then_some(data),
        version: stat.version,
        czxid: stat.czxid,
        mzxid: stat.mzxid,
        mtime_ms: stat.mtime,
        ephemeral_owner: stat.ephemeral_owner,
        children: names,
        num_children,
    })
}
