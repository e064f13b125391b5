//! The kinds of warnings.
//!
//! Invariant: a warning never announces a result that may be wrong, a loss or a leak, unless the user chose it.
//! Every function that raises a warning therefore asks for its [`WarningKind`], and Clippy rejects
//! `tracing::warn!`. If no kind fits, return the right result or an error.

use std::fmt;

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
    /// The consequence of the named option, flag or clause, which the user chose. A default is not a choice.
    Chosen(&'static str),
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
/// # use streamkeeper_diagnostics::warn;
/// # let error = "connection refused";
/// warn!(Retry, "cannot reach the broker: {error}");
/// warn!(Chosen("forceSync"), "acknowledged writes are not synced to disk");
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
