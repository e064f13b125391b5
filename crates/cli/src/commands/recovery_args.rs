//! The restore options that several commands share.

use clap::Args;
use streamkeeper_dataflow::config::{Config, FROM_NOW, RESET_EVENT_TIME, START_OVER};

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
    /// Keep the rows of a sink that would not equal its query, instead of refusing the start.
    #[arg(long, conflicts_with = "resnapshot")]
    from_now: bool,
    /// Start without state on a cluster, although an ended job of this name can be resumed. Its output is
    /// written again.
    #[arg(long, conflicts_with = "restore")]
    start_over: bool,
    #[command(flatten)]
    event_time: EventTimeArgs,
}

/// The option that resets event time at a restore.
#[derive(Args, Debug)]
pub(crate) struct EventTimeArgs {
    /// Clear the restored watermarks that are in the future, or lower them to 'YYYY-MM-DD HH:MM:SS'.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    reset_event_time: Option<String>,
}

impl EventTimeArgs {
    /// Sets the configuration key for this option.
    pub(crate) fn apply(&self, config: &mut Config) -> Result<(), Failure> {
        if let Some(value) = &self.reset_event_time {
            set(config, RESET_EVENT_TIME, value)?;
        }
        Ok(())
    }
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
        if self.from_now {
            set(config, FROM_NOW, "true")?;
        }
        if self.start_over {
            set(config, START_OVER, "true")?;
        }
        if self.claim {
            set(config, "execution.state-recovery.claim-mode", "CLAIM")?;
        }
        self.event_time.apply(config)
    }
}
