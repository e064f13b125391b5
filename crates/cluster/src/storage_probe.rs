//! The probe file that shows whether a TaskManager shares a checkpoint directory with the leader.
//!
//! The leader creates an empty file with a new name, the TaskManagers look for it, and the leader deletes it.
//! An [identity](streamkeeper_files::identity) alone would not do, because a copy of a directory has the same one. If
//! the leader's directory lacks the identity, it writes nothing: the TaskManagers that have it do not share the
//! leader's directory.
//!
//! Invariant: a result counts only if the leader's directory was the same at the end, so storage that is lost or
//! unavailable for everyone blocks no TaskManager.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::monitoring::process::incarnation;
use streamkeeper_files::disk;
use streamkeeper_files::identity::{self, ExpectedIdentity, IDENTITY_FILE};
use streamkeeper_files::path::{absolute, is_remote};

/// How long the leader waits for the TaskManagers' responses.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether each TaskManager that responded shares the directory.
pub(crate) type ProbeResults = BTreeMap<WorkerId, bool>;

/// A TaskManager's response to a probe.
pub(crate) struct ProbeResponse {
    pub(crate) worker: WorkerId,
    pub(crate) file: PathBuf,
    pub(crate) is_shared: bool,
}

/// One check of which TaskManagers share a checkpoint directory with the leader.
pub(crate) struct StorageProbe {
    pub(crate) directory: PathBuf,
    pub(crate) workers: BTreeSet<WorkerId>,
    pub(crate) responses: Receiver<ProbeResponse>,
}

impl StorageProbe {
    /// Runs the probe on the leader, and blocks until the TaskManagers respond or time out. `id` is the directory's
    /// expected id. `send_probe` sends the probe file's path to a TaskManager, and returns whether the path was sent.
    pub(crate) fn run(
        &self,
        id: Option<&str>,
        send_probe: impl Fn(&WorkerId, &Path) -> bool,
    ) -> io::Result<ProbeResults> {
        if !has_id(&self.directory, id) {
            let mut results = self.collect(&self.directory.join(IDENTITY_FILE), send_probe);
            if has_id(&self.directory, id) {
                results.clear();
            }
            return Ok(results.into_iter().map(|(worker, has_identity)| (worker, !has_identity)).collect());
        }

        let file = self.directory.join(format!(".probe-{}", incarnation()));
        if is_remote(&file) {
            disk::write_object(&file, Vec::new(), true)?;
        } else {
            File::create_new(&file)?;
        }
        let results = self.collect(&file, send_probe);
        disk::about(&file)?;
        disk::remove_file(&file)?;
        Ok(results)
    }

    /// Asks the TaskManagers whether they see `file`.
    fn collect(&self, file: &Path, send_probe: impl Fn(&WorkerId, &Path) -> bool) -> ProbeResults {
        let probed_count = self.workers.iter().filter(|worker| send_probe(worker, file)).count();
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let mut results = ProbeResults::new();
        while results.len() < probed_count {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let Ok(response) = self.responses.recv_timeout(remaining) else { break };
            if response.file == file {
                results.insert(response.worker, response.is_shared);
            }
        }
        results
    }
}

/// Whether a local directory shows the expected id, if there is one. A mount that returns errors does not.
fn has_id(directory: &Path, id: Option<&str>) -> bool {
    id.is_none_or(|id| identity::read(directory).is_ok_and(|found| found.as_deref() == Some(id)))
}

/// Makes this TaskManager's jobs in the directory of a probe file require the id that came with it.
pub(crate) fn expect(file: &Path, id: Option<&str>) -> Option<ExpectedIdentity> {
    Some(ExpectedIdentity::new(&absolute(file.parent()?).ok()?, id?))
}

/// Checks whether this TaskManager sees the probe file. Blocks. In an object store, only `NotFound` means that
/// the directory is not shared. Other errors may be transient, and the blocklist handles them if they fail tasks.
pub(crate) fn is_shared(file: &Path, id: Option<&str>) -> bool {
    file.parent().is_some_and(|directory| has_id(directory, id))
        && !disk::about(file).is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_results_count_only_if_the_leader_still_sees_the_probe_file() {
        let directory = tempfile::tempdir().unwrap();
        let (sender, responses) = std::sync::mpsc::channel();
        let workers = ["mounted", "unmounted"].map(String::from).into();
        let probe = StorageProbe { directory: directory.path().into(), workers, responses };
        let respond = |worker: &WorkerId, file: &Path| {
            let is_shared = worker == "mounted" && is_shared(file, None);
            sender.send(ProbeResponse { worker: worker.clone(), file: file.into(), is_shared }).is_ok()
        };

        let expected = ProbeResults::from([("mounted".into(), true), ("unmounted".into(), false)]);
        assert_eq!(probe.run(None, respond).unwrap(), expected);
        assert!(disk::list(&probe.directory).unwrap().is_empty());

        let lose_storage = |worker: &WorkerId, file: &Path| {
            let _ = std::fs::remove_file(file);
            respond(worker, file)
        };
        assert!(probe.run(None, lose_storage).is_err());
    }

    #[test]
    fn leader_without_the_identity_writes_nothing_and_differs_from_the_hosts_that_have_it() {
        let directory = tempfile::tempdir().unwrap();
        let (sender, responses) = std::sync::mpsc::channel();
        let workers = ["mounted", "unmounted"].map(String::from).into();
        let probe = StorageProbe { directory: directory.path().into(), workers, responses };
        let respond = |worker: &WorkerId, file: &Path| {
            assert!(disk::list(directory.path()).unwrap().is_empty());
            let is_shared = worker == "mounted" || is_shared(file, Some("id"));
            sender.send(ProbeResponse { worker: worker.clone(), file: file.into(), is_shared }).is_ok()
        };

        let expected = ProbeResults::from([("mounted".into(), false), ("unmounted".into(), true)]);
        assert_eq!(probe.run(Some("id"), respond).unwrap(), expected);
    }
}
