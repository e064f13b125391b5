//! The probe file that shows whether a TaskManager shares a checkpoint directory with the leader.
//!
//! The leader creates an empty file with a new name, the TaskManagers look for it, and the leader deletes it.
//! Invariant: a result counts only if the leader still had the file at the end, so lost or unavailable storage
//! blocks no TaskManager.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::ids::WorkerId;
use streamkeeper_dataflow::monitoring::process::incarnation;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::{disk, private};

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
    /// Whether to create the directory if it is missing.
    pub(crate) creates_directory: bool,
    pub(crate) workers: BTreeSet<WorkerId>,
    pub(crate) responses: Receiver<ProbeResponse>,
}

impl StorageProbe {
    /// Runs the probe on the leader, and blocks until the TaskManagers respond or time out. `send_probe`
    /// sends the probe file's path to a TaskManager, and returns whether the path was sent.
    pub(crate) fn run(&self, send_probe: impl Fn(&WorkerId, &Path) -> bool) -> io::Result<ProbeResults> {
        let file = self.directory.join(format!(".probe-{}", incarnation()));
        if is_remote(&file) {
            disk::write_object(&file, Vec::new(), true)?;
        } else {
            if self.creates_directory {
                private::create_dir_all(&self.directory)?;
            }
            File::create_new(&file)?;
        }

        let probed_count = self.workers.iter().filter(|worker| send_probe(worker, &file)).count();
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let mut results = ProbeResults::new();
        while results.len() < probed_count {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let Ok(response) = self.responses.recv_timeout(remaining) else { break };
            if response.file == file {
                results.insert(response.worker, response.is_shared);
            }
        }

        disk::about(&file)?;
        disk::remove_file(&file)?;
        Ok(results)
    }
}

/// Checks whether this TaskManager sees the probe file. Blocks. Only `NotFound` means that the directory is
/// not shared. Other errors may be transient, and the blocklist handles them if they fail tasks.
pub(crate) fn is_shared(file: &Path) -> bool {
    !disk::about(file).is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_results_count_only_if_the_leader_still_sees_the_probe_file() {
        let directory = tempfile::tempdir().unwrap();
        let (sender, responses) = std::sync::mpsc::channel();
        let workers = ["mounted", "unmounted"].map(String::from).into();
        let probe = StorageProbe {
            directory: directory.path().join("chk"),
            creates_directory: true,
            workers,
            responses,
        };
        let respond = |worker: &WorkerId, file: &Path| {
            let is_shared = worker == "mounted" && is_shared(file);
            sender.send(ProbeResponse { worker: worker.clone(), file: file.into(), is_shared }).is_ok()
        };

        let expected = ProbeResults::from([("mounted".into(), true), ("unmounted".into(), false)]);
        assert_eq!(probe.run(respond).unwrap(), expected);
        assert!(disk::list(&probe.directory).unwrap().is_empty());

        let lose_storage = |worker: &WorkerId, file: &Path| {
            let _ = std::fs::remove_file(file);
            respond(worker, file)
        };
        assert!(probe.run(lose_storage).is_err());
    }
}
