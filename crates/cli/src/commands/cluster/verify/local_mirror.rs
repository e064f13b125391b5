//! The job of a `streamkeeper mirror` process on this host.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use streamkeeper_sql::session::{CopiedTable, TableCopy};

use super::mirror_job::MirrorJob;
use super::positions::POLL_INTERVAL;
use crate::Failure;
use crate::mirror_control::{JobProgress, JobScript, Request, call};
use crate::output::progress::WaitIndicator;

/// A repair has failed once the job has started this often.
const MAX_REPAIR_ATTEMPTS: usize = 8;

pub(super) struct LocalMirror<'a> {
    pub(super) state_directory: &'a Path,
    pub(super) timeout: Duration,
}

impl LocalMirror<'_> {
    fn call<T: DeserializeOwned>(&self, request: &Request) -> Result<T, Failure> {
        let error = match call(self.state_directory, request, self.timeout) {
            Ok(response) => return response.map_err(Failure::job),
            Err(error) => error,
        };
        let remedy = match error.kind() {
            ErrorKind::PermissionDenied => "Run `verify` as the mirror's user",
            ErrorKind::WouldBlock | ErrorKind::TimedOut => "Retry later, or raise --timeout",
            _ => "Only a running mirror can be verified: start it on this host",
        };
        let directory = self.state_directory.display();
        Err(Failure::job(format!("cannot reach a mirror with its state in {directory}: {error}. {remedy}")))
    }
}

impl MirrorJob for LocalMirror<'_> {
    fn script(&self) -> Result<JobScript, Failure> {
        self.call(&Request::Script)
    }

    fn progress(&self) -> Result<JobProgress, Failure> {
        self.call(&Request::Progress)
    }

    fn checkpoint(&self, _: &WaitIndicator) -> Result<bool, Failure> {
        self.call(&Request::Checkpoint).map(|()| true)
    }

    fn reread(&self, copies: &[TableCopy]) -> Result<(), Failure> {
        let tables = Vec::from_iter(copies.iter().flat_map(|copy| &copy.sources).map(CopiedTable::name));
        self.call::<()>(&Request::Reread(tables.clone()))?;

        let mut attempts = BTreeSet::new();
        while attempts.len() < MAX_REPAIR_ATTEMPTS {
            let progress = self.progress()?;
            attempts.insert(progress.attempt);
            if progress.obstacle.is_some() || progress.positions.is_empty() {
                std::thread::sleep(POLL_INTERVAL);
            } else if tables.iter().all(|table| progress.positions.contains_key(table)) {
                return Ok(());
            } else {
                return Err(Failure::job(format!("the repair failed: {}", progress.problems.join("\n"))));
            }
        }
        Err(Failure::job(
            "the repair failed: the job keeps restarting, and the mirror's output has the cause",
        ))
    }
}
