//! The directory from which a local mirror resumes: the pipeline's state, and its job's checkpoints.
//!
//! Invariants: one process uses the directory at a time. A state is stored before its version of the job
//! starts, so no checkpoint is newer than the state.

use std::fmt::Display;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use streamkeeper_cluster::jobmanager::pipelines::abandoned;
use streamkeeper_dataflow::checkpoint::undo_log::prune_archive;
use streamkeeper_diagnostics::warn;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::private;
use streamkeeper_mirror::State;

use crate::Failure;
use crate::local_job::remove_checkpoints;

const STATE_FILE: &str = "pipeline.json";
const CHECKPOINTS: &str = "pipeline-checkpoints";
const TRASH: &str = ".deleted";
/// With version 1, the checkpoints are those of a run without a cluster. Its readers know no others.
const FORMAT_VERSION: u32 = 2;

/// A process that was just killed holds the lock until its memory is freed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
struct StateFile {
    v: u32,
    state: State,
}

pub(super) struct StateDirectory {
    path: PathBuf,
    /// The absolute path of the checkpoint directory.
    checkpoints: PathBuf,
    locked: File,
    /// The state that this process has stored last.
    stored: Mutex<Option<State>>,
}

fn describe(path: &Path, error: impl Display) -> String {
    format!("cannot use the mirror's state in {}: {error}", path.display())
}

fn failure(path: &Path, error: impl Display) -> Failure {
    Failure::job(describe(path, error))
}

impl StateDirectory {
    pub(super) fn open(path: PathBuf) -> Result<Self, Failure> {
        if is_remote(&path) {
            return Err(Failure::usage(
                "--state must be a local directory: use a cluster for remote checkpoints",
            ));
        }
        let checkpoints =
            std::path::absolute(path.join(CHECKPOINTS)).map_err(|error| failure(&path, error))?;
        private::create_dir_all(&checkpoints).map_err(|error| failure(&path, error))?;
        let locked = File::open(&path).map_err(|error| failure(&path, error))?;

        let started_at = Instant::now();
        loop {
            match locked.try_lock() {
                Ok(()) => return Ok(Self { path, checkpoints, locked, stored: Mutex::default() }),
                Err(TryLockError::Error(error)) => return Err(failure(&path, error)),
                Err(TryLockError::WouldBlock) if started_at.elapsed() > LOCK_TIMEOUT => {
                    return Err(failure(
                        &path,
                        "another mirror is running. Stop it, or choose another --name",
                    ));
                }
                Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(50)),
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn checkpoints(&self) -> &Path {
        &self.checkpoints
    }

    pub(super) fn load(&self) -> Result<Option<State>, Failure> {
        let path = self.path.join(STATE_FILE);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| failure(&path, error))?,
        };
        match serde_json::from_slice(&bytes) {
            Ok(StateFile { v: 1..=FORMAT_VERSION, state }) => Ok(Some(state)),
            Ok(_) => Err(failure(&path, "a later release has written it")),
            Err(error) => {
                Err(failure(&path, format!("{error}. Delete the file, and all tables are read again")))
            }
        }
    }

    pub(super) fn store(&self, state: &State) -> Result<(), String> {
        self.write(&mut self.stored.lock(), state.clone())
    }

    /// Records that the version with this `state` has completed a checkpoint, unless a later state is stored.
    pub(super) fn complete_rereads(&self, state: &State) -> Result<(), String> {
        let mut stored = self.stored.lock();
        if !state.is_rereading() || stored.as_ref() != Some(state) {
            return Ok(());
        }
        let mut completed = state.clone();
        completed.complete_rereads();
        self.write(&mut stored, completed)
    }

    fn write(&self, stored: &mut Option<State>, state: State) -> Result<(), String> {
        let file = StateFile { v: FORMAT_VERSION, state };
        let written =
            private::write(&self.path.join(STATE_FILE), serde_json::json!(file).to_string().as_bytes());
        *stored = Some(file.state);
        written.and_then(|()| self.locked.sync_all()).map_err(|error| describe(&self.path, error))
    }

    /// The checkpoint from which the mirror resumes, if there is one.
    pub(super) fn latest_checkpoint(&self) -> Result<Option<PathBuf>, Failure> {
        let latest = abandoned::latest_checkpoint(&self.checkpoints).map_err(|error| {
            failure(&self.path, format!("{error}. With --resnapshot, all tables are read again"))
        })?;
        Ok(latest.map(|checkpoint| checkpoint.path()))
    }

    /// The checkpoint chains of the mirror's jobs. Each start, and each resumption of a failed job, begins a
    /// new one.
    pub(super) fn chain_ids(&self) -> Result<Vec<String>, Failure> {
        abandoned::chain_ids(&self.checkpoints).map_err(|error| failure(&self.path, error))
    }

    /// Deletes a checkpoint chain, once a later one has a checkpoint of its own.
    pub(super) fn remove_chain(&self, chain_id: &str) {
        // A start must not come across a part of it.
        let trash = self.checkpoints.join(TRASH);
        remove_checkpoints(&trash);
        match std::fs::rename(self.checkpoints.join(chain_id), &trash) {
            Ok(()) => remove_checkpoints(&trash),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => warn!(Growth, "cannot delete old checkpoints in {}: {error}", self.path.display()),
        }
        prune_archive(&self.checkpoints, chain_id);
    }

    pub(super) fn discard_checkpoints(&self) -> Result<(), Failure> {
        std::fs::remove_dir_all(&self.checkpoints)
            .and_then(|()| private::create_dir_all(&self.checkpoints))
            .map_err(|error| failure(&self.checkpoints, error))
    }
}
