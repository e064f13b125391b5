//! Server logging: to standard error, and to a file once one is configured.
//!
//! A line is plain text (`TIME LEVEL TARGET: message field=value …`), or a JSON object if `env.log.format`
//! selects that. A line includes the fields of its event's spans, so a task's lines have `job`, `operator`,
//! `subtask` and `attempt`. Invariant: each field appears once, and the event's own fields come before those
//! of its spans. An event is always a single line, and never quotes a secret from user text.

use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde_json::{Map, Value};
use streamkeeper_cluster_common::logs::RotatingFile;
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_text::one_line;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

/// Lines are truncated to this length.
const MAX_LINE_BYTES: usize = 64 << 10;

/// The log file, once one is configured.
static LOG_FILE: Mutex<Option<RotatingFile>> = Mutex::new(None);

static USE_JSON: AtomicBool = AtomicBool::new(false);

/// Starts logging at the level in `STREAMKEEPER_LOG` (default `info`), unless the program has installed its
/// own subscriber.
pub fn start() {
    let filter = EnvFilter::try_from_env("STREAMKEEPER_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    // Ignore the error if the program has already installed its own subscriber.
    let _ = tracing_subscriber::registry().with(filter).with(LineFormatter).try_init();
}

/// Logs to this file as well from now on.
pub(crate) fn to_file(file: RotatingFile) {
    *LOG_FILE.lock() = Some(file);
}

/// Switches JSON log lines on or off.
pub(crate) fn set_json(json: bool) {
    USE_JSON.store(json, Ordering::Relaxed);
}

/// Formats each event as one line.
struct LineFormatter;

/// An event's fields, in the order in which they were recorded.
#[derive(Debug, Default, Clone)]
struct Fields {
    message: String,
    named_values: Vec<(&'static str, Value)>,
}

impl Fields {
    fn add(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(message)) => self.message = hidden(&message).into_owned(),
            (name, Value::String(text)) => self.insert_if_absent(name, hidden(&text).into_owned().into()),
            (name, value) => self.insert_if_absent(name, value),
        }
    }

    /// Adds a field, unless one with this name already exists.
    fn insert_if_absent(&mut self, name: &'static str, value: Value) {
        if !self.named_values.iter().any(|(existing, _)| *existing == name) {
            self.named_values.push((name, value));
        }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}").into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value.into());
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for LineFormatter {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        span.extensions_mut().insert(fields);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if let Some(span) = context.span(id)
            && let Some(fields) = span.extensions_mut().get_mut::<Fields>()
        {
            values.record(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(span_fields) = span.extensions().get::<Fields>() {
                span_fields
                    .named_values
                    .iter()
                    .for_each(|(name, value)| fields.insert_if_absent(name, value.clone()));
            }
        }

        let time = chrono::Utc::now().format("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
        let meta = event.metadata();
        let line = match USE_JSON.load(Ordering::Relaxed) {
            true => format_json(&time, meta.level().as_str(), meta.target(), fields),
            false => format_text(&time, meta.level().as_str(), meta.target(), &fields),
        };

        // Ignore write errors, because there is nowhere to report them.
        let _ = std::io::stderr().lock().write_all(line.as_bytes());
        if let Some(file) = LOG_FILE.lock().as_mut() {
            let _ = file.append(line.as_bytes());
        }
    }
}

fn format_text(time: &str, level: &str, target: &str, fields: &Fields) -> String {
    let mut line = format!("{time} {level:>5} {target}: {}", fields.message);
    for (name, value) in &fields.named_values {
        // Writing to a string does not fail.
        let _ = match value {
            Value::String(text) if !text.is_empty() && !text.contains([' ', '"', '=', '\n']) => {
                write!(line, " {name}={text}")
            }
            other => write!(line, " {name}={other}"),
        };
    }
    finish_line(one_line(&line).into_owned())
}

fn format_json(time: &str, level: &str, target: &str, fields: Fields) -> String {
    let mut object = Map::new();
    for (name, value) in
        [("timestamp", time), ("level", level), ("target", target), ("message", fields.message.as_str())]
    {
        object.insert(name.into(), value.into());
    }
    for (name, value) in fields.named_values {
        object.entry(name).or_insert(value);
    }

    let line = one_line(&Value::Object(object.clone()).to_string()).into_owned();
    if line.len() < MAX_LINE_BYTES {
        return line + "\n";
    }

    // Truncated JSON would be invalid, so truncate the message and drop the fields.
    object.retain(|name, _| matches!(name.as_str(), "timestamp" | "level" | "target"));
    object.insert(
        "message".into(),
        fields.message.chars().take(MAX_LINE_BYTES / 16).collect::<String>().into(),
    );
    one_line(&Value::Object(object).to_string()).into_owned() + "\n"
}

/// Truncates the line to the maximum length and appends a newline.
fn finish_line(mut line: String) -> String {
    if line.len() >= MAX_LINE_BYTES {
        let end = (0..MAX_LINE_BYTES).rev().find(|end| line.is_char_boundary(*end)).unwrap_or(0);
        line.truncate(end);
    }
    line.push('\n');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields() -> Fields {
        let mut fields = Fields { message: "it failed:\nthe disk is full".into(), named_values: Vec::new() };
        let named = [
            ("subtask", Value::from(1)),
            ("operator", Value::from("a -> b")),
            ("job", Value::from("ab")),
            ("subtask", Value::from(2)),
        ];
        named.into_iter().for_each(|(name, value)| fields.insert_if_absent(name, value));
        fields
    }

    #[test]
    fn text_line_has_no_duplicate_fields() {
        let line = format_text("T", "WARN", "a::b", &fields());
        assert_eq!(
            line,
            "T  WARN a::b: it failed:\\nthe disk is full subtask=1 operator=\"a -> b\" job=ab\n"
        );
    }

    #[test]
    fn oversized_json_line_stays_valid_json() {
        let parse = |line: String| serde_json::from_str::<Value>(&line).expect("JSON");
        let line = parse(format_json("T", "WARN", "a::b", fields()));
        assert_eq!((&line["message"], &line["subtask"]), (&"it failed:\nthe disk is full".into(), &1.into()));
        let long = Fields { message: "\n".repeat(MAX_LINE_BYTES), named_values: fields().named_values };
        assert!(parse(format_json("T", "WARN", "a::b", long.clone()))["message"].is_string());
        assert_eq!(format_text("T", "WARN", "a::b", &long).len(), MAX_LINE_BYTES);
    }
}
