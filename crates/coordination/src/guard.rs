//! Fenced writes, which only the leader of an epoch can complete: each is a transaction that starts with a
//! version check of `leader/epoch`.
//!
//! Invariants: once there is a new leader, no write of the old one takes effect. A write reported as done has
//! taken effect, and one reported as failed has not. If the outcome cannot be determined in time, the result
//! is [`Error::Unresolved`]. After a lost response, the outcome is determined by `sync`, read and compare
//! ([`judge`], pure). A write that has not taken effect is resent with the same versions, so the first
//! request cannot take effect after it.

use std::time::{Duration, Instant};

use streamkeeper_zookeeper::{CreateMode, Error as ZkError, Multi};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::error::{Error, Result};

/// Delay before a ZooKeeper request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// One write of a guarded transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Write {
    /// Creates a persistent znode.
    Create { path: String, data: Vec<u8> },
    /// Replaces the data that has this version.
    Set { path: String, data: Vec<u8>, version: i32 },
    /// Deletes a znode, whatever its version.
    Delete { path: String },
}

impl Write {
    pub(crate) fn path(&self) -> &str {
        match self {
            Self::Create { path, .. } | Self::Set { path, .. } | Self::Delete { path } => path,
        }
    }
}

/// Whether a transaction whose response was lost has taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteOutcome {
    /// It has.
    Done,
    /// It has not.
    NotDone,
    /// Somebody has written since, so that it does not show any more.
    Overwritten,
}

/// Judges by what the znodes of `writes` hold, data and version.
fn judge(writes: &[Write], found: &[Option<(Vec<u8>, i32)>]) -> WriteOutcome {
    let mut done = false;
    for (write, found) in writes.iter().zip(found) {
        let evidence = match (write, found) {
            (Write::Create { data, .. }, Some((text, version))) => {
                if *version > 0 {
                    continue;
                }
                text == data
            }
            (Write::Create { .. }, None) => false,
            (Write::Set { data, version, .. }, Some((text, now))) => {
                if *now > version + 1 {
                    continue;
                }
                *now == version + 1 && text == data
            }
            (Write::Set { .. }, None) => continue,
            (Write::Delete { .. }, found) => found.is_none(),
        };
        if !evidence {
            return WriteOutcome::NotDone;
        }
        done = true;
    }
    if done { WriteOutcome::Done } else { WriteOutcome::Overwritten }
}

/// The fencing token of a leader's writes: its epoch, and the version of `leader/epoch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Guard {
    pub(crate) epoch: u64,
    /// The version that `leader/epoch` has while the epoch lasts.
    pub(crate) version: i32,
}

impl Guard {
    /// Does all of `writes` or nothing. `revoked` tells whether the epoch is known to have ended; nothing is sent after that, and no
    /// answer is waited for.
    pub(crate) async fn write(
        self,
        cluster: &Cluster,
        operation: &str,
        writes: &[Write],
        mut revoked: watch::Receiver<bool>,
    ) -> Result<()> {
        let began = Instant::now();
        let patience = cluster.zookeeper().options().operation_timeout * 4;
        let deposed = || Error::Deposed { operation: operation.to_owned(), epoch: self.epoch };
        let mut unsure = false;
        loop {
            let failed = if *revoked.borrow() {
                deposed()
            } else {
                let transaction = self.transaction(cluster, writes);
                let answer = tokio::select! {
                    biased;
                    answer = cluster.zookeeper().multi(transaction) => Some(answer),
                    _ = revoked.wait_for(|revoked| *revoked) => None,
                };
                match answer {
                    Some(Ok(_)) => return Ok(()),
                    Some(Err(error)) if error.is_outcome_unknown() => {
                        unsure = true;
                        error.into()
                    }
                    Some(Err(error)) => self.refused(operation, writes, error),
                    None => {
                        unsure = true;
                        deposed()
                    }
                }
            };
            // Every sending was answered, and refused.
            if !unsure {
                return Err(failed);
            }
            let lost = matches!(&failed, Error::ZooKeeper(error) if error.is_transient());
            let unresolved =
                || Error::Unresolved { operation: operation.to_owned(), waited: began.elapsed() };
            let (epoch, found) = loop {
                match look(cluster, writes).await {
                    Ok(seen) => break seen,
                    Err(Error::ZooKeeper(error)) if error.is_transient() && began.elapsed() < patience => {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    Err(_) => return Err(unresolved()),
                }
            };
            match judge(writes, &found) {
                WriteOutcome::Done => return Ok(()),
                WriteOutcome::NotDone if epoch != Some(self.version) => return Err(deposed()),
                // Nobody else leads yet: what is on its way may still happen, until somebody does.
                WriteOutcome::NotDone if *revoked.borrow() => return Err(unresolved()),
                WriteOutcome::NotDone if !lost => return Err(failed),
                // The server may refuse it just now.
                WriteOutcome::NotDone if began.elapsed() < patience => tokio::time::sleep(RETRY_DELAY).await,
                // It may be overtaken by another leader, who then knows what was done.
                WriteOutcome::NotDone | WriteOutcome::Overwritten => return Err(unresolved()),
            }
        }
    }

    fn transaction(self, cluster: &Cluster, writes: &[Write]) -> Multi {
        let mut multi = Multi::new().check(&cluster.layout().epoch(), self.version);
        for write in writes {
            multi = match write {
                Write::Create { path, data } => multi.create(path, data.clone(), CreateMode::Persistent),
                Write::Set { path, data, version } => multi.set(path, data.clone(), Some(*version)),
                Write::Delete { path } => multi.delete(path, None),
            };
        }
        multi
    }

    /// What an error that left nothing in doubt means.
    fn refused(self, operation: &str, writes: &[Write], error: ZkError) -> Error {
        let ZkError::Multi { index, source } = &error else { return error.into() };
        let lost_race = matches!(
            **source,
            ZkError::BadVersion { .. }
                | ZkError::NoNode { .. }
                | ZkError::NodeExists { .. }
                | ZkError::NotEmpty { .. }
        );
        match (index.checked_sub(1), lost_race) {
            (None, true) => Error::Deposed { operation: operation.to_owned(), epoch: self.epoch },
            (Some(write), true) => {
                let path = writes.get(write).map_or("", Write::path).to_owned();
                Error::Changed { path }
            }
            (_, false) => error.into(),
        }
    }
}

/// The version of `leader/epoch`, and what the znodes of `writes` hold.
async fn look(cluster: &Cluster, writes: &[Write]) -> Result<(Option<i32>, Vec<Option<(Vec<u8>, i32)>>)> {
    cluster.sync().await?;
    let mut paths = vec![cluster.layout().epoch()];
    paths.extend(writes.iter().map(|write| write.path().to_owned()));
    let mut found = cluster.zookeeper().get_many(paths).await?.into_iter();
    let epoch = found.next().flatten().map(|(_, stat)| stat.version);
    Ok((epoch, found.map(|found| found.map(|(text, stat)| (text, stat.version))).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(version: i32) -> Write {
        Write::Set { path: "/a".into(), data: b"new".to_vec(), version }
    }

    fn create() -> Write {
        Write::Create { path: "/b".into(), data: b"b".to_vec() }
    }

    fn holds(text: &str, version: i32) -> Option<(Vec<u8>, i32)> {
        Some((text.as_bytes().to_vec(), version))
    }

    #[test]
    fn a_write_is_found_by_its_text_and_version() {
        for (found, verdict) in [
            (holds("new", 4), WriteOutcome::Done),
            (holds("old", 3), WriteOutcome::NotDone),
            // It says the same, and is not ours.
            (holds("new", 3), WriteOutcome::NotDone),
            // Somebody else's fourth version: ours never was.
            (holds("other", 4), WriteOutcome::NotDone),
            (holds("other", 5), WriteOutcome::Overwritten),
            (holds("new", 5), WriteOutcome::Overwritten),
            (None, WriteOutcome::Overwritten),
        ] {
            assert_eq!(judge(&[set(3)], std::slice::from_ref(&found)), verdict, "{found:?}");
        }
        let delete = Write::Delete { path: "/c".into() };
        assert_eq!(judge(&[create(), delete.clone()], &[holds("b", 0), None]), WriteOutcome::Done);
        assert_eq!(judge(&[delete], &[holds("c", 7)]), WriteOutcome::NotDone);
        assert_eq!(judge(&[create()], &[None]), WriteOutcome::NotDone);
    }

    #[test]
    fn one_write_that_is_missing_is_enough() {
        assert_eq!(judge(&[set(3), create()], &[holds("new", 4), None]), WriteOutcome::NotDone);
        assert_eq!(judge(&[set(3), create()], &[holds("newer", 9), holds("b", 0)]), WriteOutcome::Done);
    }
}
