//! The restore options that `sql` and `run` share.

use clap::Args;
use streamkeeper_sql::config::Config;

use crate::Failure;
use crate::configuration::set;

/// The options that control how a job is restored from a checkpoint or savepoint.
#[derive(Args, Debug)]
pub(crate) struct RecoveryArgs {
    /// Discard restored state that matches no operator, instead of failing.
    #[arg(long)]
    allow_non_restored_state: bool,
    /// Take ownership of the restored savepoint or checkpoint, and delete it once it is no longer needed.
    #[arg(long)]
    claim: bool,
    /// Take a new snapshot of the CDC sources, and replace the contents of the sinks with it.
    #[arg(long, conflicts_with = "restore")]
    resnapshot: bool,
}

impl RecoveryArgs {
    /// Sets the configuration keys for these options.
    pub(crate) fn apply(&self, config: &mut Config) -> Result<(), Failure> {
        if self.allow_non_restored_state {
            set(config, "execution.state-recovery.ignore-unclaimed-state", "true")?;
        }
        if self.resnapshot {
            set(config, streamkeeper_sql::config::RESNAPSHOT, "true")?;
        }
        if self.claim {
            set(config, "execution.state-recovery.claim-mode", "CLAIM")?;
        }
        Ok(())
    }
}
