//! A fallback logger that prints warnings to standard error if the program has no `tracing` subscriber.
//! Without it, a stalled job would give no reason.
//!
//! Invariant: a subscriber that the program installs before its first job is never replaced.

use std::fmt::{self, Write};
use std::str::FromStr;

use streamkeeper_diagnostics::secret::hidden;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber, dispatcher};

/// Installs the fallback logger for warnings and errors, unless a subscriber exists. `STREAMKEEPER_LOG` sets
/// another level, such as `info` or `off`.
pub(crate) fn install() {
    if dispatcher::has_been_set() {
        return;
    }
    let level = std::env::var("STREAMKEEPER_LOG").ok().and_then(|level| LevelFilter::from_str(&level).ok());
    // Ignore a failure: another thread may have just installed a subscriber.
    let _ = tracing::subscriber::set_global_default(StderrSubscriber(level.unwrap_or(LevelFilter::WARN)));
}

/// Returns whether a subscriber is installed to receive warnings.
pub(crate) fn has_subscriber() -> bool {
    dispatcher::has_been_set()
}

struct StderrSubscriber(LevelFilter);

impl Subscriber for StderrSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= self.0
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.0)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        eprintln!(
            "{:>5} {}{}",
            event.metadata().level().as_str(),
            hidden(&line.message),
            hidden(&line.fields)
        );
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
