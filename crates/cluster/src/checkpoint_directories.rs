//! The leader's record of which disk each local checkpoint directory is on.
//!
//! A directory has an [identity](streamkeeper_files::identity), and ZooKeeper records it when a job first uses the
//! directory. The leader passes it to the TaskManagers, and each process then checks it around its own writes.
//! Clusters that share a directory share its id. An object store has no mount points, and needs no id.
//!
//! Invariants: only [`CheckpointDirectories::accept`] replaces the recorded id of the cluster's default directory,
//! or of a directory in which a live job was placed. A directory without a recorded id gets one only if it holds
//! the checkpoints that ZooKeeper expects there. No lock is held during I/O, because a mount can hang.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::jobs::JobStore;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_files::identity::{self, ExpectedIdentity};
use streamkeeper_files::path::{absolute, is_remote};
use streamkeeper_zookeeper::block_on;

use crate::jobmanager::documents::AssignmentDetails;

/// The id that is required while the right one is unknown. No directory has it, because ids are trimmed.
const UNKNOWN_ID: &str = " ";

/// The checkpoint directories that this JobManager uses while it leads.
pub(crate) struct CheckpointDirectories {
    cluster: Cluster,
    default: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The directory of each job that has started, or tries to.
    jobs: BTreeMap<JobId, PathBuf>,
    directories: BTreeMap<PathBuf, KnownDirectory>,
}

struct KnownDirectory {
    id: String,
    /// Whether ZooKeeper has the id. That of a new cluster's default directory waits for the first job, because a
    /// first leader that lacks the mount must not bind its successors.
    is_recorded: bool,
    /// Why the last check failed.
    problem: Option<String>,
    _expected: ExpectedIdentity,
}

/// What ZooKeeper and the file system say about a directory.
#[derive(Debug, Clone, Copy, Default)]
struct Evidence<'a> {
    expected_id: Option<&'a str>,
    found_id: Option<&'a str>,
    is_default: bool,
    has_placed_jobs: bool,
    /// Whether live jobs have checkpoints in the directory, and it has the chain of none of them.
    lacks_all_chains: bool,
}

impl Evidence<'_> {
    /// Whether the cluster may use the directory as it is now.
    fn is_acceptable(self) -> bool {
        match self.expected_id {
            Some(expected) if self.found_id == Some(expected) => true,
            // A user may delete a job's own directory between two runs.
            Some(_) => !self.is_default && !self.has_placed_jobs,
            None => !self.lacks_all_chains,
        }
    }
}

impl CheckpointDirectories {
    pub(crate) fn new(cluster: Cluster, default: &Path) -> Self {
        let default = absolute(default).unwrap_or_else(|_| default.to_owned());
        Self { cluster, default, state: Mutex::default() }
    }

    /// Drops all knowledge, because another leader may accept other storage.
    pub(crate) fn clear(&self) {
        *self.state.lock() = State::default();
    }

    /// Records that a job uses `directory`, and verifies it. After an error, the job's writes fail too.
    pub(crate) fn acquire(&self, job: JobId, directory: &Path) -> Result<()> {
        if is_remote(directory) {
            self.release(job);
            return Ok(());
        }
        let directory = absolute(directory).map_err(directory_error(directory))?;
        self.state.lock().jobs.insert(job, directory.clone());
        self.verify(&directory)
    }

    /// Records that a job has ended.
    pub(crate) fn release(&self, job: JobId) {
        self.state.lock().jobs.remove(&job);
        self.drop_unused();
    }

    fn drop_unused(&self) {
        let State { jobs, directories } = &mut *self.state.lock();
        directories.retain(|path, _| *path == self.default || jobs.values().any(|used| used == path));
    }

    /// The id that `directory` must have, if it is local and in use.
    pub(crate) fn expected_id(&self, directory: &Path) -> Option<String> {
        self.state.lock().directories.get(&absolute(directory).ok()?).map(|known| known.id.clone())
    }

    /// Like [`Self::expected_id`], but first establishes the id of the default directory. Blocks.
    pub(crate) fn id_for_probe(&self, directory: &Path) -> Option<String> {
        let is_default = !is_remote(directory) && absolute(directory).is_ok_and(|path| path == self.default);
        if is_default && self.expected_id(directory).is_none() {
            // The periodic check reports a failure.
            let _ = self.verify(&self.default);
        }
        self.expected_id(directory)
    }

    /// The local directories in use, starting with the default one.
    pub(crate) fn in_use(&self) -> Vec<PathBuf> {
        let state = self.state.lock();
        let of_jobs: BTreeSet<_> = state.jobs.values().filter(|path| **path != self.default).collect();
        [&self.default].into_iter().chain(of_jobs).filter(|path| !is_remote(path)).cloned().collect()
    }

    /// The directories whose last check has failed, each with the error.
    pub(crate) fn problems(&self) -> BTreeMap<PathBuf, String> {
        let state = self.state.lock();
        let known = state.directories.iter();
        known.filter_map(|(path, known)| Some((path.clone(), known.problem.clone()?))).collect()
    }

    /// Verifies a directory that is in use. It gets an id if it has none, and may be used.
    pub(crate) fn verify(&self, directory: &Path) -> Result<()> {
        let (known, has_jobs) = {
            let state = self.state.lock();
            let known = state.directories.get(directory).map(|known| (known.id.clone(), known.is_recorded));
            (known, state.jobs.values().any(|used| used == directory))
        };
        let verified = match known {
            Some((id, is_recorded)) if is_recorded || (!has_jobs && id != UNKNOWN_ID) => {
                identity::verify(directory, &id).map_err(directory_error(directory))
            }
            known => {
                self.establish(directory, known.map(|(id, _)| id).filter(|id| id != UNKNOWN_ID), has_jobs)
            }
        };

        // An outage of ZooKeeper says nothing about the directory, but no job may write there unchecked.
        let is_inconclusive = matches!(verified, Err(Error::Coordination(_)));
        if has_jobs || !is_inconclusive {
            let mut state = self.state.lock();
            let known = state.directories.entry(directory.to_owned());
            let known = known.or_insert_with(|| KnownDirectory::new(directory, UNKNOWN_ID, false));
            known.problem = verified.as_ref().err().filter(|_| !is_inconclusive).map(Error::to_string);
        }
        self.drop_unused();
        verified
    }

    /// Determines which id a directory must have, and verifies it.
    fn establish(&self, directory: &Path, unrecorded_id: Option<String>, has_jobs: bool) -> Result<()> {
        let key = record_key(directory);
        let recorded_id = block_on(self.cluster.update_storage_ids(|_| {}))?.directories.remove(&key);
        let placed = self.placed_chains()?;
        let chains = placed.get(directory).map_or(&[][..], Vec::as_slice);
        let mut required_chains = chains.iter().flatten().peekable();

        let found_id = identity::read(directory);
        let evidence = Evidence {
            expected_id: recorded_id.as_deref().or(unrecorded_id.as_deref()),
            found_id: found_id.as_ref().ok().and_then(Option::as_deref),
            is_default: directory == self.default,
            has_placed_jobs: !chains.is_empty(),
            lacks_all_chains: required_chains.peek().is_some()
                && !required_chains.any(|chain| directory.join(chain).is_dir()),
        };
        if !evidence.is_acceptable() {
            if let Some(id) = &recorded_id {
                self.expect(directory, id, true);
            }
            let mismatch = identity::mismatch_error(directory, evidence.found_id);
            return Err(directory_error(directory)(found_id.err().unwrap_or(mismatch)));
        }

        let id = match evidence.found_id {
            Some(id) => id.to_owned(),
            None => {
                identity::read_or_create(directory, &new_chain_id()).map_err(directory_error(directory))?
            }
        };
        if has_jobs {
            let mut used: BTreeSet<PathBuf> = placed.into_keys().collect();
            used.extend(self.in_use());
            block_on(self.cluster.update_storage_ids(|ids| {
                ids.directories.retain(|path, _| used.contains(Path::new(path)));
                ids.directories.insert(key.clone(), id.clone());
            }))?;
        }
        self.expect(directory, &id, has_jobs || recorded_id.is_some());
        Ok(())
    }

    /// For each directory, an entry for each live job that was placed there: its chain, if it has a checkpoint.
    fn placed_chains(&self) -> Result<BTreeMap<PathBuf, Vec<Option<String>>>> {
        let jobs = block_on(JobStore::new(self.cluster.clone()).list())?;
        let mut placed: BTreeMap<PathBuf, Vec<Option<String>>> = BTreeMap::new();
        for (_, job) in jobs.jobs().filter(|(_, job)| job.is_live()) {
            // A job with a corrupt assignment reports that itself, and does not start.
            let details =
                job.assignment.as_ref().map(|stored| AssignmentDetails::from_assignment(&stored.value));
            let Some(Ok(Some(details))) = details else { continue };
            let has_checkpoint =
                job.checkpoint.as_ref().is_some_and(|stored| stored.value.latest().is_some());
            placed.entry(details.directory).or_default().push(has_checkpoint.then_some(details.chain_id));
        }
        Ok(placed)
    }

    fn expect(&self, directory: &Path, id: &str, is_recorded: bool) {
        let known = KnownDirectory::new(directory, id, is_recorded);
        self.state.lock().directories.insert(directory.to_owned(), known);
    }

    /// Accepts the storage that is now at a directory in use, unless it is the expected one. Returns whether it did.
    pub(crate) fn accept(&self, directory: &Path) -> Result<bool> {
        match self.verify(directory) {
            Ok(()) => return Ok(false),
            Err(error @ Error::Coordination(_)) => return Err(error),
            Err(_) => {}
        }

        let id = identity::read_or_create(directory, &new_chain_id()).map_err(directory_error(directory))?;
        block_on(self.cluster.update_storage_ids(|ids| {
            ids.directories.insert(record_key(directory), id.clone());
        }))?;
        self.expect(directory, &id, true);
        Ok(true)
    }
}

impl KnownDirectory {
    fn new(directory: &Path, id: &str, is_recorded: bool) -> Self {
        Self {
            id: id.to_owned(),
            is_recorded,
            problem: None,
            _expected: ExpectedIdentity::new(directory, id),
        }
    }
}

/// A directory's name in ZooKeeper, without repeated or trailing slashes.
fn record_key(directory: &Path) -> String {
    directory.components().collect::<PathBuf>().display().to_string()
}

fn directory_error(directory: &Path) -> impl Fn(io::Error) -> Error {
    move |reason| Error::Gc { directory: directory.to_owned(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_id_binds_the_default_directory_and_those_of_live_jobs() {
        for found_id in [None, Some("other")] {
            let unused = Evidence { expected_id: Some("ours"), found_id, ..Evidence::default() };
            assert!(unused.is_acceptable());
            assert!(!Evidence { is_default: true, ..unused }.is_acceptable());
            assert!(!Evidence { has_placed_jobs: true, ..unused }.is_acceptable());
        }

        let emptied = Evidence {
            expected_id: Some("ours"),
            found_id: Some("ours"),
            is_default: true,
            has_placed_jobs: true,
            lacks_all_chains: true,
        };
        assert!(emptied.is_acceptable(), "lost files are the jobs' concern");
    }

    #[test]
    fn directory_without_a_recorded_id_gets_one_unless_it_lacks_the_expected_checkpoints() {
        for found_id in [None, Some("of another cluster")] {
            let upgraded =
                Evidence { found_id, is_default: true, has_placed_jobs: true, ..Evidence::default() };
            assert!(upgraded.is_acceptable());
            assert!(!Evidence { lacks_all_chains: true, ..upgraded }.is_acceptable());
        }
    }
}
