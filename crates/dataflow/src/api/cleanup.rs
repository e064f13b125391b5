//! The cleanup of what replaced tasks hold in an external system, such as open transactions or sessions.

use std::sync::Arc;

use crate::base::error::OperatorResult;
use crate::base::fencing::FencingToken;

type CleanupFn = dyn Fn(&FencingToken) -> OperatorResult<()> + Send + Sync;

/// Ends what the attempts that a token [supersedes](FencingToken::supersedes) hold in one resource.
///
/// The job master runs it in the background after a restart or a restore, until it succeeds. It runs again while a
/// lost TaskManager may still have tasks, even after the job has ended. So it must be idempotent, and must not touch
/// anything of another writer or of a newer token.
#[derive(Clone)]
pub struct Cleanup {
    resource: String,
    run: Arc<CleanupFn>,
}

impl Cleanup {
    /// `resource` is human-readable, and unique within the job. A recoverable error of `run` is retried.
    pub fn new(
        resource: String,
        run: impl Fn(&FencingToken) -> OperatorResult<()> + Send + Sync + 'static,
    ) -> Self {
        Self { resource, run: Arc::new(run) }
    }

    pub(crate) fn resource(&self) -> &str {
        &self.resource
    }

    pub(crate) fn run(&self, token: &FencingToken) -> OperatorResult<()> {
        (self.run)(token)
    }
}
