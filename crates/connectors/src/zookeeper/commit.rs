//! Commits a checkpoint's changes to ZooKeeper exactly once.
//!
//! A fence znode per job checkpoint chain, sink and subtask records the last committed changes. The changes
//! and the fence are written in one `multi`, conditional on the fence being unchanged since it was read. So a
//! repeated commit has no effect, in any process, and the fence shows the outcome after a lost connection.
//!
//! A restore increments the fence's epoch. Writes by earlier attempts are then rejected, and their checkpoint
//! ids may be reused.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_zookeeper::{CreateMode, Error, Multi, Outcome, ZooKeeper};

use super::znode::Mode;

/// Maximum attempts of a commit that conflicts with concurrent writes.
const MAX_COMMIT_ATTEMPTS: usize = 20;

/// Maximum number of znodes whose versions are cached.
const MAX_CACHED_VERSIONS: usize = 1_000_000;

/// How to handle a znode that another client has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnConflict {
    /// Overwrite the znode.
    Overwrite,
    /// Fail if the znode was modified since this sink last wrote it.
    Fail,
}

/// A committable with as many of a checkpoint's changes as fit into one request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The path of the fence.
    pub(crate) fence: String,
    /// The fence's epoch when the changes were written.
    pub(crate) epoch: u64,
    /// The checkpoint id, and the chunk's number within that checkpoint.
    pub(crate) place: (u64, u32),
    /// The new data by znode path. `None` deletes the znode.
    pub(crate) changes: Vec<(String, Option<Vec<u8>>)>,
}

/// The JSON content of a fence znode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fence {
    v: u32,
    /// The number of times that the job was restored.
    pub(crate) epoch: u64,
    /// The checkpoint of the last chunk committed in this epoch. `chunk` is that chunk's number.
    checkpoint: u64,
    chunk: u32,
}

impl Fence {
    fn new(epoch: u64, (checkpoint, chunk): (u64, u32)) -> Self {
        Self { v: 1, epoch, checkpoint, chunk }
    }

    /// Whether `chunk` belongs to this epoch and has not been committed yet.
    fn admits(self, chunk: &Chunk) -> bool {
        self.epoch == chunk.epoch && (self.checkpoint, self.chunk) < chunk.place
    }

    fn encode(self) -> OperatorResult<Vec<u8>> {
        serde_json::to_vec(&self).map_err(OperatorError::fatal)
    }
}

/// The resulting version of each znode that this process has written, or `None` if the znode was deleted.
pub(crate) type WrittenVersions = HashMap<String, Option<i32>>;

/// Reads the fence at `path` and its znode version. Creates the fence if it is missing.
pub(crate) async fn read_fence(zookeeper: &ZooKeeper, path: &str) -> OperatorResult<(Fence, i32)> {
    for _ in 0..MAX_COMMIT_ATTEMPTS {
        match zookeeper.get(path).await {
            Ok((data, stat)) => {
                let fence: Fence = serde_json::from_slice(&data)
                    .map_err(|e| OperatorError::fatal(format!("{path} is not this sink's fence: {e}")))?;
                return Ok((fence, stat.version));
            }
            Err(Error::NoNode { .. }) => {
                let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
                zookeeper.create_all(parent).await.map_err(to_operator_error)?;
                match zookeeper.create(path, Fence::new(0, (0, 0)).encode()?, CreateMode::Persistent).await {
                    Ok(_) | Err(Error::NodeExists { .. }) => {}
                    Err(error) => return Err(to_operator_error(error)),
                }
            }
            Err(error) => return Err(to_operator_error(error)),
        }
    }
    Err(OperatorError::recoverable(format!(
        "{path}: cannot read the fence znode, which is repeatedly created and deleted"
    )))
}

/// Increments the fence's epoch, so that uncommitted chunks of earlier epochs can never be committed.
pub(crate) async fn bump_fence_epoch(zookeeper: &ZooKeeper, path: &str) -> OperatorResult<()> {
    for _ in 0..MAX_COMMIT_ATTEMPTS {
        let (fence, version) = read_fence(zookeeper, path).await?;
        let next_fence = Fence::new(fence.epoch + 1, (0, 0)).encode()?;
        match zookeeper.set(path, next_fence, Some(version)).await {
            Ok(_) => return Ok(()),
            // Retry even if the write may have succeeded, because an extra epoch increment is harmless.
            Err(Error::BadVersion { .. } | Error::ConnectionLost { .. }) => {}
            Err(error) => return Err(to_operator_error(error)),
        }
    }
    Err(OperatorError::recoverable(format!("{path}: cannot increment the fence's epoch")))
}

/// Commits a chunk, unless it is already committed or its attempt was fenced.
pub(crate) async fn commit(
    zookeeper: &ZooKeeper,
    chunk: &Chunk,
    mode: Mode,
    on_conflict: OnConflict,
    written_versions: &mut WrittenVersions,
) -> OperatorResult<()> {
    let mut last_error = None;
    for _ in 0..MAX_COMMIT_ATTEMPTS {
        zookeeper.sync(&chunk.fence).await.map_err(to_operator_error)?;
        let (fence, version) = read_fence(zookeeper, &chunk.fence).await?;
        if !fence.admits(chunk) {
            // Evict the cached versions, because another committer may have written the chunk.
            for (path, _) in &chunk.changes {
                written_versions.remove(path);
            }
            return Ok(());
        }

        let paths = chunk.changes.iter().map(|(path, _)| path.clone()).collect();
        let znodes = zookeeper.get_many(paths).await.map_err(to_operator_error)?;
        let znodes_exist: Vec<bool> = znodes.iter().map(Option::is_some).collect();
        let child_counts = znodes.iter().map(|znode| znode.as_ref().map(|(_, stat)| stat.num_children));
        let tree_chunk = (mode == Mode::Tree).then(|| retaining_parents(chunk, child_counts));
        let chunk = tree_chunk.as_ref().unwrap_or(chunk);

        let fence = Fence::new(chunk.epoch, chunk.place).encode()?;
        let multi = build_multi(chunk, fence, version, &znodes_exist, written_versions);
        match zookeeper.multi(multi).await {
            Ok(outcomes) => {
                if on_conflict == OnConflict::Fail {
                    record_versions(chunk, &znodes_exist, &outcomes, written_versions);
                }
                return Ok(());
            }
            // On the retry, the fence shows whether the commit was applied.
            Err(error) if matches!(error, Error::ConnectionLost { .. }) || error.is_unconnected() => {
                last_error = Some(error);
            }
            Err(Error::Multi { index, source }) => {
                match *source {
                    Error::BadVersion { ref path } if index > 0 => return Err(conflict_error(path)),
                    Error::NodeExists { ref path } if written_versions.contains_key(path) => {
                        return Err(conflict_error(path));
                    }
                    Error::NoNode { ref path } if matches!(written_versions.get(path), Some(Some(_))) => {
                        return Err(conflict_error(path));
                    }
                    // A parent is missing, or the znode was deleted concurrently.
                    Error::NoNode { .. } => {
                        create_parents(zookeeper, chunk, &znodes_exist, written_versions).await?;
                    }
                    Error::NotEmpty { ref path } if mode != Mode::Tree => {
                        return Err(OperatorError::fatal(format!(
                            "cannot delete {path}, because another client has created children of it: delete them, \
                             and resume the job"
                        )));
                    }
                    Error::NodeExists { .. } | Error::BadVersion { .. } | Error::NotEmpty { .. } => {}
                    error => return Err(to_operator_error(error)),
                }
                last_error = Some(*source);
            }
            Err(error) => return Err(to_operator_error(error)),
        }
    }

    let last_error = last_error.map_or_else(String::new, |error| error.to_string());
    Err(OperatorError::recoverable(format!(
        "{}: every commit attempt conflicted with concurrent writes: {last_error}",
        chunk.fence
    )))
}

/// The ancestors of a znode other than `/`, starting with its parent.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.rmatch_indices('/').map(|(at, _)| &path[..at]).filter(|ancestor| !ancestor.is_empty())
}

/// Returns a chunk that empties a znode instead of deleting it, if the znode will still have children. It is
/// then like any parent without a row. `child_counts` has `None` for each change whose znode does not exist.
fn retaining_parents(chunk: &Chunk, child_counts: impl Iterator<Item = Option<i32>>) -> Chunk {
    let written = chunk.changes.iter().filter(|(_, data)| data.is_some());
    let ancestors_of_written: HashSet<&str> = written.flat_map(|(path, _)| ancestors(path)).collect();

    // A chunk deletes children before their parent.
    let mut deleted_children: HashMap<&str, i32> = HashMap::new();
    let mut result = chunk.clone();
    for (at, ((path, data), child_count)) in chunk.changes.iter().zip(child_counts).enumerate() {
        let (None, Some(child_count)) = (data, child_count) else { continue };
        let deleted_count = deleted_children.get(path.as_str()).copied().unwrap_or(0);
        if child_count > deleted_count || ancestors_of_written.contains(path.as_str()) {
            result.changes[at].1 = Some(Vec::new());
        } else if let Some(parent) = ancestors(path).next() {
            *deleted_children.entry(parent).or_default() += 1;
        }
    }
    result
}

/// Creates the parents of a chunk's new znodes, except for those that the chunk writes.
async fn create_parents(
    zookeeper: &ZooKeeper,
    chunk: &Chunk,
    znodes_exist: &[bool],
    written_versions: &mut WrittenVersions,
) -> OperatorResult<()> {
    let mut written = HashSet::new();
    let mut parents = BTreeSet::new();
    for ((path, _), exists) in chunk.changes.iter().zip(znodes_exist).filter(|((_, data), _)| data.is_some())
    {
        written.insert(path.as_str());
        parents.extend(ancestors(path).next().filter(|parent| !exists && !written.contains(parent)));
    }

    for parent in parents {
        zookeeper.create_all(parent).await.map_err(to_operator_error)?;
        // The sink itself has created these znodes again, so their existence is no conflict.
        for path in ancestors(parent).chain([parent]) {
            if written_versions.get(path) == Some(&None) {
                written_versions.remove(path);
            }
        }
    }
    Ok(())
}

/// Builds the `multi`: the fence update, then a create, set or delete for each change, depending on whether
/// its znode exists.
fn build_multi(
    chunk: &Chunk,
    fence: Vec<u8>,
    version: i32,
    znodes_exist: &[bool],
    written_versions: &WrittenVersions,
) -> Multi {
    let mut multi = Multi::new().set(&chunk.fence, fence, Some(version));
    for ((path, data), exists) in chunk.changes.iter().zip(znodes_exist) {
        let expected = written_versions.get(path).copied();
        multi = match (data, exists, expected) {
            (Some(data), _, Some(Some(version))) => multi.set(path, data.clone(), Some(version)),
            (Some(data), _, Some(None)) | (Some(data), false, None) => {
                multi.create(path, data.clone(), CreateMode::Persistent)
            }
            (Some(data), true, None) => multi.set(path, data.clone(), None),
            (None, _, Some(Some(version))) => multi.delete(path, Some(version)),
            (None, true, None) => multi.delete(path, None),
            (None, ..) => multi,
        };
    }
    multi
}

fn record_versions(
    chunk: &Chunk,
    znodes_exist: &[bool],
    outcomes: &[Outcome],
    written_versions: &mut WrittenVersions,
) {
    if written_versions.len() > MAX_CACHED_VERSIONS {
        written_versions.clear();
    }
    // Skip the fence's outcome. Deleting a missing znode has no outcome.
    let mut outcomes = outcomes.iter().skip(1);
    for ((path, data), exists) in chunk.changes.iter().zip(znodes_exist) {
        let is_no_op = data.is_none() && !exists && !matches!(written_versions.get(path), Some(Some(_)));
        let version = match (is_no_op, data) {
            (true, _) => None,
            (false, _) => match outcomes.next() {
                Some(Outcome::Set(stat)) => Some(stat.version),
                Some(Outcome::Created(_)) => Some(0),
                _ => None,
            },
        };
        written_versions.insert(path.clone(), version);
    }
}

fn conflict_error(path: &str) -> OperatorError {
    OperatorError::fatal(format!(
        "{path} was changed by another client since this sink wrote it ('sink.on-conflict' = \
         'fail'); inspect it, and restart the job to overwrite it"
    ))
}

/// Converts a ZooKeeper error to a task error, which is recoverable if the cause is transient.
pub(crate) fn to_operator_error(error: Error) -> OperatorError {
    OperatorError::service(&error, error.is_transient())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_admits_only_later_chunks_of_its_epoch() {
        let chunk = |epoch, place| Chunk { fence: "/f".into(), epoch, place, changes: Vec::new() };
        let fence = Fence::new(2, (7, 1));
        for (epoch, place, admitted) in
            [(2, (7, 0), false), (2, (7, 1), false), (2, (7, 2), true), (2, (8, 0), true), (1, (9, 0), false)]
        {
            assert_eq!(fence.admits(&chunk(epoch, place)), admitted, "{epoch} {place:?}");
        }
    }
}
