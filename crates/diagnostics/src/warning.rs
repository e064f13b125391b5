//! The kinds of warnings.
//!
//! Invariant: a warning never announces a result that may be wrong, a loss or a leak, unless the user chose it.
//! Every function that raises a warning therefore asks for its [`WarningKind`], and Clippy rejects
//! `tracing::warn!`. If no kind fits, return the right result or an error. The exceptions are the closed lists
//! [`Limit`] and [`KnownFault`].

use std::fmt;

use crate::opt_in::OptIn;

/// The reason why it is safe to continue after a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WarningKind {
    /// The result is right, but it comes later or costs more than it could.
    Speed,
    /// State, files or logs grow, or are left behind.
    Growth,
    /// An operation failed or waits. It is repeated, or another process, server or copy stands in.
    Retry,
    /// A setting, a statement or a request changed nothing, and no result depends on it.
    NoEffect,
    /// The consequence of an option or a flag that the user has set. A default is not a choice.
    Chosen(OptIn),
    /// A consequence that no default could prevent.
    Limit(Limit),
    /// It is not safe to continue: default settings give a wrong result, a loss or a leak.
    Fault(KnownFault),
}

/// A case without a better result, because the information is missing or the cause is outside the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    /// A declared column is absent from the input. A misspelled name looks like an optional field.
    AbsentField,
    /// A value is converted to the type that its column declares.
    DeclaredType,
    /// `DROP` has removed a table that was in use.
    DroppedTable,
    /// The owner of a table, a topic or a directory has changed it outside of the job.
    ExternalChange,
    /// A keeper's `restore` command has replaced its data.
    KeeperRestore,
    /// A row has arrived after its watermark.
    LateRows,
    /// A materialized table is recomputed without the checkpoints that recorded the order of its files.
    LostFileOrder,
    /// The font of PNG images lacks a character.
    MissingGlyph,
    /// An INSERT sets the columns that it omits to NULL.
    OmittedColumns,
    /// A job computes the values of an earlier release, because its state and its sinks hold them.
    RestoredPlan,
    /// A program has sent records to a job that it had stopped.
    SendAfterStop,
    /// A pipeline's transform computes what Flink CDC does, which differs from SQL.
    TransformSemantics,
    /// A write of a replaced task can arrive late, because its target offers no fence.
    UnfencedWrite,
    /// A keeper without authentication settings accepts any client and peer, as Apache ZooKeeper does.
    ZooKeeperAccess,
}

/// A fault that only a warning reports so far. Fixing one deletes its variant. Add none: reject the input instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KnownFault {
    /// A sink that is at-least-once by default, as in a bounded job, repeats rows after a restart.
    AtLeastOnceDefault,
    /// `NOW()` in a materialized table does not retract rows as time passes.
    FrozenClock,
    /// One timestamp in the far future makes all later rows late.
    FutureWatermark,
    /// A join ignores the primary key of an insert-only table.
    InsertOnlyKey,
    /// `CONFIG` is NULL for a missing key, so a filter drops rows.
    MissingConfigKey,
    /// `auto.offset.reset`, which a new consumer group needs, also permits lost records later.
    OffsetReset,
    /// A job that has moved to another ZooKeeper ignores lower revisions of its configuration.
    StaleConfigRevision,
    /// Ports beyond loopback require credentials, but no TLS.
    UnencryptedLogin,
    /// A closed window misses updates and deletes of its rows.
    WindowOverUpdates,
}

impl WarningKind {
    /// Creates a warning of this kind.
    pub fn warning(self, text: impl fmt::Display) -> Warning {
        Warning { kind: self, text: text.to_string() }
    }
}

/// A warning that is collected now, and shown later.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// The human-readable cause and remedy.
    pub text: String,
    /// The reason why it is safe to continue.
    pub kind: WarningKind,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Logs a warning. The first argument is a variant of [`WarningKind`]; the others are those of `tracing::warn!`.
///
/// ```
/// # use streamkeeper_diagnostics::{OptIn, warn};
/// # let error = "connection refused";
/// warn!(Retry, "cannot reach the broker: {error}");
/// warn!(Chosen(OptIn::ForceSync), "acknowledged writes are not synced to disk");
/// ```
#[macro_export]
macro_rules! warn {
    ($kind:ident $(($option:expr))?, $($event:tt)+) => {{
        let _: $crate::WarningKind = $crate::WarningKind::$kind $(($option))?;
        $crate::relay_warning!($($event)+)
    }};
}

/// Logs a warning that received its kind where it was raised, for example in a job or in another process.
#[macro_export]
macro_rules! relay_warning {
    (target: $target:expr, $($event:tt)+) => {
        ::tracing::event!(target: $target, ::tracing::Level::WARN, $($event)+)
    };
    ($($event:tt)+) => {
        ::tracing::event!(::tracing::Level::WARN, $($event)+)
    };
}
