//! Reports that a sink without transactions or keys may write rows twice.

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::{KnownFault, WarningKind};

/// Warns of possible duplicates if this writer was restarted: the previous attempt's last rows may be
/// replayed.
///
/// A sink appends at least once only if its options ask for that, if its job has no checkpoints, so that only a
/// configured strategy restarts it, or if the job has restored an earlier plan.
pub(crate) fn warn_after_restart(context: &OperatorContext, remedy: &str) {
    if context.attempt > 0 && context.subtask == 0 {
        notice::warn(
            WarningKind::Fault(KnownFault::AtLeastOnceDefault),
            format_args!(
                "{} is at-least-once and has restarted: any rows that it wrote after the last checkpoint are \
             duplicated. To avoid that, {remedy}",
                context.name
            ),
        );
    }
}
