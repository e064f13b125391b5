//! Non-fatal notices from a job to its user: warnings, and reports of lost rows.
//!
//! Connectors, formats and committers call [`warn`] and [`lost`] on any thread of a job. If they start a
//! thread themselves, they pass [`Notices::current`] to it.
//!
//! Invariant: a job reports at most [`MAX_TEXTS`] distinct texts, each one once and afterwards with a repeat
//! count. All notices are also logged, with the job's label.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use streamkeeper_diagnostics::{WarningKind, relay_warning};

use super::error::OperatorError;

/// The log target under which users filter notices.
const LOG_TARGET: &str = "streamkeeper_dataflow::notice";

/// Maximum number of distinct notice texts per job and process. Further texts share one overflow notice.
pub const MAX_TEXTS: usize = 32;

/// Maximum length of a notice text, in bytes. Longer texts are truncated.
const MAX_TEXT_BYTES: usize = 1_024;

/// A repeated notice is reported again when its count has doubled, or after this interval.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The text that replaces all notices beyond [`MAX_TEXTS`] distinct texts.
const OVERFLOW_TEXT: &str = "more warnings occurred than are listed; see the log";

/// The category of a notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A general warning.
    Warning,
    /// Rows that are missing in the output, or were never read.
    RowsLost,
    /// Rows of a completed checkpoint could not be committed. Only the stored notices of release 0.3.0 and
    /// earlier have this kind.
    Uncommitted,
    /// A split without records holds back the watermark.
    HeldBack,
    /// Files of the job's checkpoints are missing or truncated.
    FilesLost,
    /// The spill directory is full or unusable.
    SpillFailed,
}

impl Kind {
    /// The kind that users see. Only alerts distinguish the causes of warnings.
    #[must_use]
    pub fn category(self) -> Self {
        if matches!(self, Self::FilesLost | Self::SpillFailed) { Self::Warning } else { self }
    }

    /// Whether rows are lost.
    pub fn is_loss(self) -> bool {
        matches!(self, Self::RowsLost | Self::Uncommitted)
    }
}

/// A warning or a report of lost rows, with its number of occurrences so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// Identifies the process and job start that counted this notice.
    pub source: u64,
    /// The category.
    pub kind: Kind,
    /// The message.
    pub text: String,
    /// The number of occurrences.
    pub times: u64,
    /// The number of lost rows.
    pub rows: u64,
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        show(f, self.kind, &self.text, self.times, self.rows)
    }
}

/// Writes a notice in human-readable form.
///
/// # Errors
/// When the writer fails.
pub fn show(f: &mut impl fmt::Write, kind: Kind, text: &str, times: u64, rows: u64) -> fmt::Result {
    match (kind.is_loss(), rows) {
        (false, _) => {}
        (true, 0) => f.write_str("ROWS ARE LOST: ")?,
        (true, 1) => f.write_str("1 ROW IS LOST: ")?,
        (true, rows) => write!(f, "{rows} ROWS ARE LOST: ")?,
    }
    f.write_str(text)?;
    if !kind.is_loss() && rows > 1 {
        return write!(f, " ({rows} rows)");
    }
    if times > 1 { write!(f, " ({times} times)") } else { Ok(()) }
}

/// Raises a warning for the current thread's job.
pub fn warn(kind: WarningKind, text: impl fmt::Display) {
    Notices::current().warn(kind, text);
}

/// Raises a warning for the current thread's job, and counts the rows that it concerns.
pub fn warn_of_rows(_kind: WarningKind, rows: u64, text: &str) {
    Notices::current().raise(Kind::Warning, rows, text);
}

/// Reports rows that the current thread's job loses by the user's choice, which the kind names. Pass 0 if their
/// number is unknown.
pub fn lost(_kind: WarningKind, rows: u64, text: impl fmt::Display) {
    Notices::current().raise(Kind::RowsLost, rows, &text.to_string());
}

/// Warns that an operator continues in memory after `error` has ended its attempt to spill.
pub fn warn_of_failed_spill(error: &OperatorError) {
    Notices::current().warn_of_error(
        WarningKind::Retry,
        error,
        "The state stays in memory until spilling succeeds",
    );
}

/// The remedy for idle splits.
const IDLE_TIMEOUT_ADVICE: &str =
    "table.exec.source.idle-timeout (such as '1 min'; withIdleness in a program)";

/// Warns that event time waits for idle splits. The whole source may be idle, so this raises no alert.
pub(crate) fn warn_of_idle_splits(source: &str, splits: &str) {
    warn(
        WarningKind::Speed,
        format!(
            "windows wait for rows from {splits} of {source}. To let event time advance without idle partitions, \
         set {IDLE_TIMEOUT_ADVICE}"
        ),
    );
}

/// Warns that a split of this source holds back the watermark.
pub(crate) fn warn_watermark_held_back(source: &str, split: &str) {
    let text = format!(
        "windows wait for {split} of {source}, which is idle while others are active. Set \
         {IDLE_TIMEOUT_ADVICE} to let event time advance without it"
    );
    Notices::current().raise(Kind::HeldBack, 0, &text);
}

/// Receives notices in order, on the threads that raise them.
pub type NoticeListener = Box<dyn Fn(Notice) + Send + Sync>;

/// The handle through which a job's notices are raised. Clones refer to the same job.
#[derive(Clone)]
pub struct Notices(Arc<JobNotices>);

struct JobNotices {
    /// The job's id in the log, or `None` if the process has only one job.
    job: Option<String>,
    raised: Mutex<NoticeCounts>,
    listener: Option<NoticeListener>,
}

thread_local! {
    static CURRENT: RefCell<Option<Notices>> = const { RefCell::new(None) };
}

/// The handle for notices that belong to no job. They are only logged.
static LOG_ONLY_NOTICES: LazyLock<Notices> = LazyLock::new(|| Notices::new(None, None));

impl Notices {
    /// Creates the handle of a job with this log label. The listener receives each notice on its first
    /// occurrence, and updated counts periodically.
    pub fn new(job: Option<String>, listener: Option<NoticeListener>) -> Self {
        Self(Arc::new(JobNotices {
            job,
            raised: Mutex::new(NoticeCounts::new(crate::base::random::random())),
            listener,
        }))
    }

    /// The handle of the current thread's job, to pass to another thread.
    pub fn current() -> Self {
        CURRENT.with_borrow(Clone::clone).unwrap_or_else(|| LOG_ONLY_NOTICES.clone())
    }

    /// The id of the current thread's job, if it runs on a cluster.
    pub fn current_job() -> Option<String> {
        CURRENT.try_with(|current| current.borrow().as_ref()?.0.job.clone()).ok().flatten()
    }

    /// Attributes the current thread's further notices to this job.
    pub fn enter(&self) {
        CURRENT.set(Some(self.clone()));
    }

    /// Raises a warning for this handle's job, like [`warn`].
    pub fn warn(&self, _kind: WarningKind, text: impl fmt::Display) {
        self.raise(Kind::Warning, 0, &text.to_string());
    }

    /// Warns of an error that the job survives. `consequence` is a sentence that says how.
    pub(crate) fn warn_of_error(&self, _kind: WarningKind, error: &OperatorError, consequence: &str) {
        let kind = if error.is_spill_failure() { Kind::SpillFailed } else { Kind::Warning };
        self.raise(kind, 0, &format!("{}. {consequence}", error.message()));
    }

    /// Warns that checkpoint files in `location` are lost. `details` continues the sentence.
    pub(crate) fn warn_of_lost_files(&self, _kind: WarningKind, location: impl fmt::Display, details: &str) {
        let text = format!("checkpoint files are missing or truncated in {location}, {details}");
        self.raise(Kind::FilesLost, 0, &text);
    }

    fn raise(&self, kind: Kind, rows: u64, text: &str) {
        let due = self.0.raised.lock().add(kind, rows, text, Instant::now());
        if let Some(notice) = due {
            let job = self.0.job.as_deref();
            // Log the original text, even if the notice has the overflow text.
            let logged = Notice { text: truncate(text).to_owned(), ..notice.clone() };
            match kind.is_loss() {
                true => tracing::error!(target: LOG_TARGET, job, "{logged}"),
                false => relay_warning!(target: LOG_TARGET, job, "{logged}"),
            }
            self.report_notice(notice);
        }
    }

    fn report_notice(&self, notice: Notice) {
        if let Some(listener) = &self.0.listener {
            listener(notice);
        }
    }

    /// Reports the counts that have changed since their last report. Called before a thread exits.
    pub(crate) fn flush(&self) {
        let unreported = self.0.raised.lock().take_unreported();
        unreported.into_iter().for_each(|notice| self.report_notice(notice));
    }

    /// All notices raised so far.
    pub(crate) fn all(&self) -> Vec<Notice> {
        self.0.raised.lock().all()
    }
}

/// Counts the occurrences of each notice. It reads no clock, because the caller supplies the time.
struct NoticeCounts {
    source: u64,
    counts: BTreeMap<(Kind, String), NoticeCount>,
}

struct NoticeCount {
    times: u64,
    rows: u64,
    /// The occurrence count and time of the last report.
    last_report: (u64, Instant),
}

impl NoticeCounts {
    fn new(source: u64) -> Self {
        Self { source, counts: BTreeMap::new() }
    }

    /// Counts an occurrence. Returns the notice if a report is due.
    fn add(&mut self, kind: Kind, rows: u64, text: &str, now: Instant) -> Option<Notice> {
        let mut key = (kind, truncate(text).to_owned());
        if !self.counts.contains_key(&key) && self.counts.len() >= MAX_TEXTS {
            OVERFLOW_TEXT.clone_into(&mut key.1);
        }
        let count = self.counts.entry(key.clone()).or_insert(NoticeCount {
            times: 0,
            rows: 0,
            last_report: (0, now),
        });
        count.times += 1;
        count.rows = count.rows.saturating_add(rows);
        let is_due = count.times >= 2 * count.last_report.0
            || now.duration_since(count.last_report.1) >= REPEAT_INTERVAL;
        if !is_due {
            return None;
        }

        count.last_report = (count.times, now);
        Some(notice(self.source, &key, count))
    }

    fn take_unreported(&mut self) -> Vec<Notice> {
        let unreported = self.counts.iter_mut().filter(|(_, count)| count.last_report.0 < count.times);
        let reported = unreported.map(|(key, count)| {
            count.last_report.0 = count.times;
            notice(self.source, key, count)
        });
        reported.collect()
    }

    fn all(&self) -> Vec<Notice> {
        self.counts.iter().map(|(key, count)| notice(self.source, key, count)).collect()
    }
}

fn notice(source: u64, (kind, text): &(Kind, String), count: &NoticeCount) -> Notice {
    Notice { source, kind: *kind, text: text.clone(), times: count.times, rows: count.rows }
}

/// Truncates a text to [`MAX_TEXT_BYTES`] at a character boundary.
fn truncate(text: &str) -> &str {
    let end = (0..=text.len().min(MAX_TEXT_BYTES)).rev().find(|at| text.is_char_boundary(*at));
    &text[..end.unwrap_or_default()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raised(notices: &[Notice]) -> Vec<(String, u64)> {
        notices.iter().map(|notice| (notice.text.clone(), notice.times)).collect()
    }

    #[test]
    fn repeated_notice_is_counted_and_its_final_count_is_reported() {
        let reported: Arc<Mutex<Vec<Notice>>> = Arc::default();
        let recorded = reported.clone();
        let notices = Notices::new(None, Some(Box::new(move |notice| recorded.lock().push(notice))));
        notices.enter();
        for _ in 0..7 {
            lost(WarningKind::Retry, 2, "the broker is older than the rows");
        }
        assert_eq!(reported.lock().iter().map(|notice| notice.times).collect::<Vec<_>>(), [1, 2, 4]);
        notices.flush();
        notices.flush();
        let reported = reported.lock();
        assert_eq!((reported.len(), reported[3].times, reported[3].rows), (4, 7, 14));
        assert_eq!(reported[3].to_string(), "14 ROWS ARE LOST: the broker is older than the rows (7 times)");
        assert_eq!(reported[3].kind, Kind::RowsLost);
    }

    #[test]
    fn another_thread_raises_notices_through_the_job_handle() {
        let notices = Notices::new(Some("ab".into()), None);
        notices.enter();
        let passed = Notices::current();
        let other = std::thread::spawn(move || {
            warn(WarningKind::Retry, "of nobody");
            passed.warn(WarningKind::Growth, "a watched file has grown");
            passed.enter();
            lost(WarningKind::Retry, 1, "timed out");
        });
        other.join().expect("no panic");
        assert_eq!(
            raised(&notices.all()),
            [("a watched file has grown".to_owned(), 1), ("timed out".to_owned(), 1)]
        );
        assert_eq!(notices.all()[1].kind, Kind::RowsLost);
    }

    #[test]
    fn notice_texts_are_limited_in_length_and_number_but_all_are_counted() {
        let mut counts = NoticeCounts::new(1);
        let now = Instant::now();
        let first =
            counts.add(Kind::Warning, 0, &"ä".repeat(MAX_TEXT_BYTES), now).expect("the notice is reported");
        assert_eq!(first.text.len(), MAX_TEXT_BYTES);

        for n in 0..10 * MAX_TEXTS {
            counts.add(Kind::RowsLost, 3, &n.to_string(), now);
        }
        let all = counts.all();
        assert!(all.len() <= MAX_TEXTS + 2, "{}", all.len());
        assert_eq!(all.iter().map(|notice| notice.rows).sum::<u64>(), 30 * MAX_TEXTS as u64);
        assert!(all.iter().any(|notice| notice.text == OVERFLOW_TEXT));

        assert!(
            counts.add(Kind::Warning, 0, &"ä".repeat(600), now + REPEAT_INTERVAL).is_some(),
            "the notice is reported again after the interval"
        );
    }
}
