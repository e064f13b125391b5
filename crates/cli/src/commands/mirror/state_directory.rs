//! The directory from which a local mirror resumes: the pipeline's state, and its job's checkpoints.
//!
//! Invariants: one process uses the directory at a time. A state is stored before its version of the job
//! starts, so no checkpoint is newer than the state.

use std::fmt::Display;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::checkpoint::storage::{CheckpointStorage, CheckpointStore};
use streamkeeper_files::path::is_remote;
use streamkeeper_files::private;
use streamkeeper_mirror::State;

use crate::Failure;

const STATE_FILE: &str = "pipeline.json";
const CHECKPOINTS: &str = "pipeline-checkpoints";
const FORMAT_VERSION: u32 = 1;

/// A process that was just killed holds the lock until its memory is freed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
struct StateFile {
    v: u32,
    state: State,
}

pub(super) struct StateDirectory {
    path: PathBuf,
    locked: File,
}

fn failure(path: &Path, error: impl Display) -> Failure {
    Failure::job(format!("cannot use the mirror's state in {}: {error}", path.display()))
}

impl StateDirectory {
    pub(super) fn open(path: PathBuf) -> Result<Self, Failure> {
        if is_remote(&path) {
            return Err(Failure::usage(
                "--state must be a local directory: use a cluster for remote checkpoints",
            ));
        }
        private::create_dir_all(&path.join(CHECKPOINTS)).map_err(|error| failure(&path, error))?;
        let locked = File::open(&path).map_err(|error| failure(&path, error))?;

        let started_at = Instant::now();
        loop {
            match locked.try_lock() {
                Ok(()) => return Ok(Self { path, locked }),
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

    pub(super) fn checkpoints(&self) -> PathBuf {
        self.path.join(CHECKPOINTS)
    }

    pub(super) fn load(&self) -> Result<Option<State>, Failure> {
        let path = self.path.join(STATE_FILE);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| failure(&path, error))?,
        };
        match serde_json::from_slice(&bytes) {
            Ok(StateFile { v: FORMAT_VERSION, state }) => Ok(Some(state)),
            Ok(_) => Err(failure(&path, "a later release has written it")),
            Err(error) => {
                Err(failure(&path, format!("{error}. Delete the file, and all tables are read again")))
            }
        }
    }

    pub(super) fn store(&self, state: &State) -> Result<(), Failure> {
        let text = serde_json::json!(StateFile { v: FORMAT_VERSION, state: state.clone() }).to_string();
        let written = private::write(&self.path.join(STATE_FILE), text.as_bytes());
        written.and_then(|()| self.locked.sync_all()).map_err(|error| failure(&self.path, error))
    }

    /// The directory of the run that has completed a checkpoint, if there is one.
    pub(super) fn resumable_run(&self) -> Result<Option<PathBuf>, Failure> {
        let root = self.checkpoints();
        for entry in std::fs::read_dir(&root).map_err(|error| failure(&root, error))? {
            let run = entry.map_err(|error| failure(&root, error))?;
            if !run.path().is_dir() {
                continue;
            }
            let storage = CheckpointStorage::directory(&root, &run.file_name().to_string_lossy());
            let pointer = storage
                .map_err(|error| failure(&root, error))?
                .load()
                .map_err(|error| failure(&root, error))?;
            if pointer.is_some_and(|pointer| !pointer.retained.is_empty()) {
                return Ok(Some(run.path()));
            }
        }
        Ok(None)
    }

    pub(super) fn discard_checkpoints(&self) -> Result<(), Failure> {
        let root = self.checkpoints();
        std::fs::remove_dir_all(&root)
            .and_then(|()| private::create_dir_all(&root))
            .map_err(|error| failure(&root, error))
    }
}
