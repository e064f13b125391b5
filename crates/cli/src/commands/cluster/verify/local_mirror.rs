//! The job of a `streamkeeper mirror` process on this host.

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
        self.call(&Request::Checkpoint)
    }

    fn reread(&self, copies: &[TableCopy]) -> Result<(), Failure> {
        let tables = Vec::from_iter(copies.iter().flat_map(|copy| &copy.sources).map(CopiedTable::name));
        let upgrade = Request::HasUpgraded(self.call(&Request::Reread(tables))?);
        while !self.call::<bool>(&upgrade)? {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
