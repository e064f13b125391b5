//! The progress display of a running job: its tasks, a live status line, and a summary. It goes to standard
//! error, so that standard output contains only the rows of `print` sinks.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use streamkeeper_dataflow::base::time::{MAX_WATERMARK, MIN_WATERMARK};
use streamkeeper_dataflow::job::{JobHandle, JobStatus, VertexProgress};
use streamkeeper_dataflow::monitoring::resource_usage::Usage;
use streamkeeper_text::one_line;

use super::messages::{self, Message};
use super::numbers::count;
use super::screen::print_message;

/// Time between two progress lines when the output is not a terminal.
const NON_TTY_PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

const MIN_POLL_INTERVAL: Duration = Duration::from_micros(500);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn shows_spinner() -> bool {
    std::io::stderr().is_terminal() && !messages::is_json()
}

/// A temporary terminal line that shows what a command is waiting for, and for how long.
pub(crate) struct WaitIndicator(Option<ProgressBar>);

impl WaitIndicator {
    /// Starts the indicator, which is hidden if `quiet`.
    pub(crate) fn start(message: &str, quiet: bool) -> Self {
        if quiet || !shows_spinner() {
            return Self(None);
        }

        let bar = ProgressBar::new_spinner().with_message(message.to_owned());
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}  {elapsed}") {
            bar.set_style(style);
        }
        bar.enable_steady_tick(Duration::from_millis(100));
        Self(Some(bar))
    }

    /// Whether the indicator is visible.
    pub(crate) fn is_shown(&self) -> bool {
        self.0.is_some()
    }

    /// Hides the indicator while `write` writes to the terminal.
    pub(crate) fn suspend<T>(&self, write: impl FnOnce() -> T) -> T {
        match &self.0 {
            Some(bar) => bar.suspend(write),
            None => write(),
        }
    }

    /// Updates the indicator's message.
    pub(crate) fn set_message(&self, message: impl Into<String>) {
        if let Some(bar) = &self.0 {
            bar.set_message(message.into());
        }
    }
}

impl Drop for WaitIndicator {
    fn drop(&mut self) {
        if let Some(bar) = &self.0 {
            bar.finish_and_clear();
        }
    }
}

/// Totals over the tasks of a job.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct JobTotals {
    pub(crate) rows_in: u64,
    pub(crate) rows_out: u64,
    /// The number of malformed fields set to NULL, and of malformed records skipped.
    pub(crate) malformed_count: u64,
    pub(crate) late_rows: u64,
    /// The lowest watermark of all sources that have one.
    pub(crate) watermark: Option<i64>,
    pub(crate) finished_subtasks: usize,
    pub(crate) subtasks: usize,
}

impl JobTotals {
    pub(crate) fn from_vertices(vertices: &[VertexProgress]) -> Self {
        let mut totals = Self::default();
        for vertex in vertices {
            totals.finished_subtasks += vertex.finished;
            totals.subtasks += vertex.subtasks.len();
            for metrics in &vertex.subtasks {
                totals.malformed_count += metrics.num_records_in_errors.get();
                totals.late_rows += metrics.num_late_records_dropped.get();
                if vertex.is_source {
                    totals.rows_in += metrics.num_records_in.get();
                    let watermark = metrics.current_output_watermark.get();
                    if watermark != MIN_WATERMARK {
                        totals.watermark =
                            Some(totals.watermark.map_or(watermark, |w: i64| w.min(watermark)));
                    }
                }
                if vertex.is_sink {
                    totals.rows_out += metrics.num_records_out.get();
                }
            }
        }
        totals
    }
}

/// Prints the tasks of a job before it runs.
pub(crate) fn print_tasks(name: &str, vertices: &[VertexProgress]) {
    print_message(&format!("Job {}: {} tasks", one_line(name), vertices.len()));
    for (i, vertex) in vertices.iter().enumerate() {
        print_message(&format!(
            "  {:>2}  {} (parallelism {})",
            i + 1,
            shorten(&vertex.name, 100),
            vertex.subtasks.len()
        ));
    }
}

/// Waits for a job to end, showing progress unless `quiet`. Cancels it once `should_cancel` returns true.
pub(crate) fn wait_with_progress(job: &JobHandle, quiet: bool, should_cancel: impl Fn() -> bool) {
    let started = Instant::now();
    let bar = (!quiet && shows_spinner()).then(|| {
        let bar = ProgressBar::new_spinner();
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}") {
            bar.set_style(style);
        }
        bar
    });

    let mut last_line_at = Instant::now();
    let mut last_sample_at = Instant::now();
    let mut last_rows_in = 0;
    let mut rows_per_second = 0.0;
    let mut is_cancelled = false;
    while !job.is_done() {
        if !is_cancelled && should_cancel() {
            is_cancelled = true;
            job.cancel();
        }
        // Polling delays the end of a short job by at most an eighth, and costs a long one little.
        std::thread::sleep((started.elapsed() / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));

        let totals = JobTotals::from_vertices(&job.vertices());
        let sample_seconds = last_sample_at.elapsed().as_secs_f64();
        if sample_seconds >= 0.5 {
            rows_per_second = (totals.rows_in - last_rows_in) as f64 / sample_seconds;
            last_sample_at = Instant::now();
            last_rows_in = totals.rows_in;
        }

        if let Some(bar) = &bar {
            bar.set_message(status_line(job, &totals, rows_per_second));
            bar.tick();
        } else if !quiet && last_line_at.elapsed() >= NON_TTY_PROGRESS_INTERVAL {
            last_line_at = Instant::now();
            let status = status_line(job, &totals, rows_per_second);
            if messages::is_json() {
                Message::Progress { message: &status }.emit();
            } else {
                eprintln!("{:>6.0} s  {status}", started.elapsed().as_secs_f64());
            }
        }
    }
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
}

fn status_line(job: &JobHandle, totals: &JobTotals, rate: f64) -> String {
    let status = match job.status() {
        JobStatus::Created => "CREATED",
        JobStatus::Running => "RUNNING",
        JobStatus::Restarting => "RESTARTING",
        JobStatus::Finished => "FINISHED",
        JobStatus::Canceled => "CANCELED",
        JobStatus::Failed => "FAILED",
        JobStatus::Suspended => "SUSPENDED",
    };
    let metrics = job.metrics();
    format!(
        "{status}  in {} rows  out {} rows  {}/s  {}  checkpoints {}",
        count(totals.rows_in),
        count(totals.rows_out),
        count(rate as u64),
        format_watermark(totals.watermark),
        metrics.number_of_completed_checkpoints.get(),
    )
}

/// Formats the watermark with its lag behind the clock: in seconds, or in days from one week on.
fn format_watermark(watermark: Option<i64>) -> String {
    match watermark {
        None => "no watermark".into(),
        Some(MAX_WATERMARK) => "watermark end".into(),
        Some(ms) => {
            let Some(time) = chrono::DateTime::from_timestamp_millis(ms) else { return "watermark -".into() };
            let lag = chrono::Utc::now().signed_duration_since(time);
            let lag = if lag.num_days() < 7 {
                format!("{} s", lag.num_seconds())
            } else {
                format!("{} d", lag.num_days())
            };
            format!("watermark {} (lag {lag})", time.format("%Y-%m-%d %H:%M"))
        }
    }
}

/// Prints a job's summary statistics.
pub(crate) fn print_summary(name: &str, job: &JobHandle, elapsed: Duration, usage: Usage) {
    let vertices = job.vertices();
    let totals = JobTotals::from_vertices(&vertices);
    let seconds = elapsed.as_secs_f64();
    let metrics = job.metrics();

    print_message(&format!("Job {}: {:?} in {seconds:.2} s", one_line(name), job.status()));
    print_message(&format!("  rows       {} in, {} out", count(totals.rows_in), count(totals.rows_out)));
    if totals.late_rows > 0 {
        print_message(&format!("  dropped    {} late rows", count(totals.late_rows)));
    }
    if totals.malformed_count > 0 {
        print_message(&format!(
            "  malformed  {} (fields set to NULL, or records skipped)",
            count(totals.malformed_count)
        ));
    }

    print_message(&format!(
        "  speed      {} rows/s, {:.2} CPU s, peak memory {} MiB",
        count((totals.rows_in as f64 / seconds.max(1e-9)) as u64),
        usage.cpu_s,
        usage.peak_bytes >> 20
    ));
    print_message(&format!(
        "  checkpoints {} completed, {} failed, last {} KiB in {} ms; {} restarts",
        metrics.number_of_completed_checkpoints.get(),
        metrics.number_of_failed_checkpoints.get(),
        metrics.last_checkpoint_size.get().div_euclid(1024),
        metrics.last_checkpoint_duration.get(),
        metrics.num_restarts.get()
    ));

    for vertex in vertices.iter().filter(|vertex| vertex.is_sink) {
        let rows: u64 = vertex.subtasks.iter().map(|metrics| metrics.num_records_out.get()).sum();
        let sink = vertex.name.rsplit(" -> ").next().unwrap_or(&vertex.name);
        print_message(&format!("  {} rows  {}", count(rows), shorten(sink, 90)));
    }
}

fn shorten(text: &str, max_chars: usize) -> String {
    let text = one_line(text);
    if text.chars().count() <= max_chars {
        return text.into_owned();
    }
    text.chars().take(max_chars - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_thousands_separators_and_long_names_are_truncated() {
        assert_eq!([0, 999, 1000, 1_234_567].map(count), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!(shorten("äöü", 3), "äöü");
        assert_eq!(shorten("äöüß", 3), "äö…");
    }
}
