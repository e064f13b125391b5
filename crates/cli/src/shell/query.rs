//! Displays a query in the SQL shell: append-only rows as they arrive, and an updating result as a table that
//! is redrawn in place until it is final.
//!
//! Invariant: after a query, the screen shows only its result. Intermediate displays are erased.

use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant, SystemTime};

use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_node::sql::job_spec::query_name;
use streamkeeper_node::sql::statements::ResultLayout;
use streamkeeper_sql::config::RESULT_MODE;
use streamkeeper_sql::session::{PlannedJob, QueryRows, Session};

use super::{Output, Shell};
use crate::Failure;
use crate::commands::cluster::QueryEnd;
use crate::local_job::start_job;
use crate::output::results::{Format, Results, Settings, terminal};
use crate::output::{progress, screen};

/// The delay before the live table is first drawn. A query that finishes sooner shows only its final result.
const FIRST_DRAW_DELAY: Duration = Duration::from_millis(300);

/// Two lower bounds on the time between redraws: a fixed duration, and a multiple of the last redraw's
/// duration.
const REDRAW_THROTTLE: (Duration, u32) = (Duration::from_millis(200), 10);

/// Number of terminal lines that the live table reserves for its header, borders and status line.
const RESERVED_LINES: usize = 6;

impl Shell {
    /// Runs a query whose rows go to `results`, and shows them.
    pub(super) fn query(
        &mut self,
        mut planned: PlannedJob,
        session: &Session,
        source: &str,
        layout: ResultLayout,
        results: &Arc<Results>,
    ) -> Result<(), Failure> {
        let Some(mut query) = planned.query.clone() else {
            return Err(Failure::job("the query has no rows to show"));
        };
        let mut config = session.config().clone();
        // Disable restarts, which would print duplicate rows.
        config.set("restart-strategy.type", "none").map_err(Failure::usage)?;
        planned.name = query_name(source);

        let size = self.terminal_size();
        let (format, out) = self.result_writer(layout)?;
        let max_shown_rows = (size.is_some() && self.format.is_none()).then_some(terminal::MAX_TERMINAL_ROWS);
        let settings = Settings {
            max_shown_rows,
            escapes_formulas: self.output.is_some() && self.format != Some(Format::Csv),
            ..Settings::new(format, size.map(|(columns, _)| columns), &config)
        };
        let is_table = config.get(RESULT_MODE).is_none_or(|mode| mode.eq_ignore_ascii_case("table"));
        if is_table && self.terminal.is_some() {
            // An interactive user can stop the query at any time, so treat its current rows as the final
            // result.
            query.bounded |= query.changelog;
        }
        results.begin(&query, &settings, out).map_err(Failure::usage)?;

        let is_live =
            query.changelog && query.bounded && !settings.shows_changelog && self.terminal.is_some();
        let live = match size {
            Some(size) if is_live => Some(LiveTable { results, query: &query, settings: &settings, size }),
            _ => None,
        };

        let pressed = self.interrupt.flag();
        let should_stop = || pressed.load(Ordering::Relaxed) || results.needs_no_more_rows();
        let started_at = SystemTime::now();
        let is_quiet = live.is_some() || self.terminal.is_none();
        let outcome = std::thread::scope(|scope| {
            let (done_sender, done_receiver) = channel::<()>();
            if let Some(live) = live {
                scope.spawn(move || live.draw_until(&done_receiver));
            }
            let outcome = match &self.cluster {
                Some(cluster) => {
                    cluster.select(planned, source, session, &**results, &should_stop).map(|outcome| {
                        match outcome {
                            QueryEnd::Finished => JobStatus::Finished,
                            QueryEnd::StoppedEarly => JobStatus::Canceled,
                        }
                    })
                }
                None => {
                    let restore_path = self.restore_path.take().or(config.job().recovery_path);
                    start_job(planned, &config, restore_path.as_deref(), false).and_then(|(name, job)| {
                        progress::wait_with_progress(&job, is_quiet, should_stop);
                        let result = job.wait();
                        self.jobs.add_ended(name.clone(), started_at, &result);
                        result.map_err(|error| Failure::job(format!("the query failed in {error}")))
                    })
                }
            };
            drop(done_sender);
            outcome
        });

        let status = outcome?;
        results.finish().map_err(Failure::job)?;
        if status != JobStatus::Finished && !results.needs_no_more_rows() {
            let message = "The query was stopped; it may have had more rows".to_owned();
            return Err(Failure::new(message, 1));
        }
        Ok(())
    }

    /// The terminal's width and height, or `None` if results are not written to the terminal.
    fn terminal_size(&self) -> Option<(usize, usize)> {
        if self.output.is_some() || !std::io::stdout().is_terminal() {
            return None;
        }
        let (columns, lines) = terminal_size::terminal_size()?;
        Some((usize::from(columns.0), usize::from(lines.0)))
            .filter(|(columns, lines)| *columns > 0 && *lines > 0)
    }

    /// The output format. The user's choice overrides the output file's extension.
    pub(super) fn result_format(&self, layout: ResultLayout) -> Format {
        let has_human_reader =
            self.terminal.is_some() || self.output.is_some() || std::io::stdout().is_terminal();
        let default = if has_human_reader { Format::Table } else { Format::Changelog };
        let file_format = self.output.as_ref().and_then(|output| self.format.or(output.format));
        file_format.unwrap_or_else(|| match layout {
            ResultLayout::Vertical => Format::Vertical,
            ResultLayout::Usual => self.format.unwrap_or(default),
        })
    }

    /// The format and the writer for result rows.
    fn result_writer(&mut self, layout: ResultLayout) -> Result<(Format, Box<dyn Write + Send>), Failure> {
        let format = self.result_format(layout);
        let Some(Output { path, file, has_result, .. }) = &mut self.output else {
            return Ok((format, terminal::output()));
        };
        if std::mem::replace(has_result, true) && format.holds_single_result() {
            return Err(Failure::usage(format!(
                "{} already contains a result, and its format cannot hold another: choose another \
                 file with \\o",
                path.display()
            )));
        }
        let file = file
            .try_clone()
            .map_err(|error| Failure::job(format!("cannot write {}: {error}", path.display())))?;
        Ok((format, Box::new(file)))
    }
}

/// The live table of a running query.
struct LiveTable<'a> {
    results: &'a Results,
    query: &'a QueryRows,
    settings: &'a Settings,
    /// The terminal's width and height.
    size: (usize, usize),
}

impl LiveTable<'_> {
    /// Redraws the table until the channel's sender is dropped, then erases it.
    fn draw_until(&self, done_receiver: &Receiver<()>) {
        let started_at = Instant::now();
        let mut pause = FIRST_DRAW_DELAY;
        while done_receiver.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            let draw_started_at = Instant::now();
            let max_rows = self.size.1.saturating_sub(RESERVED_LINES);
            let Some((table, rows)) = self.results.preview(self.query, self.settings, max_rows) else {
                continue;
            };
            let seconds = started_at.elapsed().as_secs();
            let row_count = match rows {
                1 => "1 row".to_owned(),
                rows if rows > max_rows => format!("the first {max_rows} of {rows} rows"),
                rows => format!("{rows} rows"),
            };
            screen::draw(
                &format!("{table}{row_count} after {seconds} s; Ctrl-C ends the query\n"),
                self.size,
            );
            pause = REDRAW_THROTTLE.0.max(draw_started_at.elapsed() * REDRAW_THROTTLE.1);
        }
        screen::erase();
    }
}
