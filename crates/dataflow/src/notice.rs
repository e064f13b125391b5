//! Non-fatal notices from a job to its user: warnings, and reports of lost rows.
//!
//! Connectors, formats and committers call [`warn`] and [`lost`] on any thread of a job. If they start a
//! thread themselves, they pass [`Notices::current`] to it.
//!
//! Invariant: a job reports at most [`MAX_TEXTS`] distinct texts, each one once and afterwards with a repeat
//! count. All notices are also logged, with the job's label.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::channel::lock;

/// Maximum number of distinct notice texts per job and process. Further texts are counted together as one
/// more.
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
    /// Something that somebody should know.
    Warning,
    /// Rows that are missing in the output, or were never read.
    RowsLost,
    /// Rows of a complete checkpoint that could not be committed: the checkpoint before it has them still.
    Uncommitted,
    /// A part of the input that sends nothing, for which the results of all others wait.
    HeldBack,
}

impl Kind {
    /// Whether rows are lost.
    pub fn is_loss(self) -> bool {
        matches!(self, Self::RowsLost | Self::Uncommitted)
    }
}

/// A warning or a report of lost rows, with its number of occurrences so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// Tells the process, and the start of the job there, from others that count the same.
    pub source: u64,
    /// What it is about.
    pub kind: Kind,
    /// What was said.
    pub text: String,
    /// How often.
    pub times: u64,
    /// How many rows are lost by it.
    pub rows: u64,
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        show(f, self.kind, &self.text, self.times, self.rows)
    }
}

/// A notice as people read it.
///
/// # Errors
/// What the formatter says.
pub fn show(f: &mut impl fmt::Write, kind: Kind, text: &str, times: u64, rows: u64) -> fmt::Result {
    match (kind.is_loss(), rows) {
        (false, _) => {}
        (true, 0) => f.write_str("ROWS ARE LOST: ")?,
        (true, 1) => f.write_str("1 ROW IS LOST: ")?,
        (true, rows) => write!(f, "{rows} ROWS ARE LOST: ")?,
    }
    f.write_str(text)?;
    if times > 1 { write!(f, " ({times} times)") } else { Ok(()) }
}

/// Tells whoever runs the job of this thread something that they should know.
pub fn warn(text: impl fmt::Display) {
    Notices::current().warn(text);
}

/// Tells whoever runs the job of this thread that rows are lost, and why; 0: nobody knows how many.
pub fn lost(rows: u64, text: impl fmt::Display) {
    Notices::current().lost(rows, text);
}

/// Tells that a split of this source holds back the event time of others.
pub(crate) fn held_back(source: &str, split: &str) {
    let text = format!(
        "windows wait for {split} of {source}, which is idle while others are active. Set \
         table.exec.source.idle-timeout (such as '1 min'; withIdleness in a program) to let event \
         time advance without it"
    );
    Notices::current().say(Kind::HeldBack, 0, &text);
}

/// Receives notices in order, on the threads that raise them.
pub type NoticeListener = Box<dyn Fn(Notice) + Send + Sync>;

/// The handle through which a job's notices are raised. Clones refer to the same job.
#[derive(Clone)]
pub struct Notices(Arc<Inner>);

struct Inner {
    /// The job's id in the log; `None`: the process has one job.
    job: Option<String>,
    said: Mutex<NoticeCounts>,
    tell: Option<NoticeListener>,
}

thread_local! {
    static CURRENT: RefCell<Option<Notices>> = const { RefCell::new(None) };
    /// What is lost now is lost by a commit.
    static COMMITS: Cell<bool> = const { Cell::new(false) };
}

/// The handle for notices that belong to no job. They are only logged.
static LOG_ONLY_NOTICES: LazyLock<Notices> = LazyLock::new(|| Notices::new(None, None));

impl Notices {
    /// Those of a job with this id in the log. `tell` gets each when it is said first, and its numbers now and then.
    #[doc(hidden)]
    pub fn new(job: Option<String>, tell: Option<NoticeListener>) -> Self {
        Self(Arc::new(Inner { job, said: Mutex::new(NoticeCounts::new(crate::job::random())), tell }))
    }

    /// Those of this thread's job, for another thread.
    pub fn current() -> Self {
        CURRENT.with_borrow(Clone::clone).unwrap_or_else(|| LOG_ONLY_NOTICES.clone())
    }

    /// What is said on this thread from now on is said of this job.
    pub fn enter(&self) {
        CURRENT.set(Some(self.clone()));
    }

    /// As [`warn`].
    pub fn warn(&self, text: impl fmt::Display) {
        self.say(Kind::Warning, 0, &text.to_string());
    }

    /// As [`lost`].
    pub fn lost(&self, rows: u64, text: impl fmt::Display) {
        let kind = if COMMITS.get() { Kind::Uncommitted } else { Kind::RowsLost };
        self.say(kind, rows, &text.to_string());
    }

    fn say(&self, kind: Kind, rows: u64, text: &str) {
        let due = lock(&self.0.said).add(kind, rows, text, Instant::now());
        if let Some(notice) = due {
            let job = self.0.job.as_deref();
            // Of what is not listed any more, the log still has the text.
            let logged = Notice { text: cut(text).to_owned(), ..notice.clone() };
            match kind.is_loss() {
                true => tracing::error!(job, "{logged}"),
                false => tracing::warn!(job, "{logged}"),
            }
            self.tell(notice);
        }
    }

    fn tell(&self, notice: Notice) {
        if let Some(tell) = &self.0.tell {
            tell(notice);
        }
    }

    /// Tells the numbers that were not told yet: whoever counted goes.
    pub(crate) fn flush(&self) {
        let untold = lock(&self.0.said).untold();
        untold.into_iter().for_each(|notice| self.tell(notice));
    }

    /// How often rows were lost that could not be committed.
    pub(crate) fn uncommitted(&self) -> u64 {
        let said = lock(&self.0.said);
        said.counts
            .iter()
            .filter(|((kind, _), _)| *kind == Kind::Uncommitted)
            .map(|(_, count)| count.times)
            .sum()
    }

    /// All that was said so far.
    pub(crate) fn all(&self) -> Vec<Notice> {
        lock(&self.0.said).all()
    }
}

/// What is lost meanwhile on this thread is lost since it could not be committed.
pub(crate) fn committing<T>(commit: impl FnOnce() -> T) -> T {
    let before = COMMITS.replace(true);
    let result = commit();
    COMMITS.set(before);
    result
}

/// The number of occurrences of each notice. It is pure: the caller supplies the time.
struct NoticeCounts {
    source: u64,
    counts: BTreeMap<(Kind, String), NoticeCount>,
}

struct NoticeCount {
    times: u64,
    rows: u64,
    /// How often it had been said when it was told last, and when that was.
    told: (u64, Instant),
}

impl NoticeCounts {
    fn new(source: u64) -> Self {
        Self { source, counts: BTreeMap::new() }
    }

    /// Counts what was said. Gives what is to be told of it now.
    fn add(&mut self, kind: Kind, rows: u64, text: &str, now: Instant) -> Option<Notice> {
        let mut key = (kind, cut(text).to_owned());
        if !self.counts.contains_key(&key) && self.counts.len() >= MAX_TEXTS {
            OVERFLOW_TEXT.clone_into(&mut key.1);
        }
        let count =
            self.counts.entry(key.clone()).or_insert(NoticeCount { times: 0, rows: 0, told: (0, now) });
        count.times += 1;
        count.rows = count.rows.saturating_add(rows);
        let is_due = count.times >= 2 * count.told.0 || now.duration_since(count.told.1) >= REPEAT_INTERVAL;
        is_due.then(|| {
            count.told = (count.times, now);
            notice(self.source, &key, count)
        })
    }

    fn untold(&mut self) -> Vec<Notice> {
        let untold = self.counts.iter_mut().filter(|(_, count)| count.told.0 < count.times);
        let told = untold.map(|(key, count)| {
            count.told.0 = count.times;
            notice(self.source, key, count)
        });
        told.collect()
    }

    fn all(&self) -> Vec<Notice> {
        self.counts.iter().map(|(key, count)| notice(self.source, key, count)).collect()
    }
}

fn notice(source: u64, (kind, text): &(Kind, String), count: &NoticeCount) -> Notice {
    Notice { source, kind: *kind, text: text.clone(), times: count.times, rows: count.rows }
}

/// A text as it is kept: whole, or its beginning.
fn cut(text: &str) -> &str {
    let end = (0..=text.len().min(MAX_TEXT_BYTES)).rev().find(|at| text.is_char_boundary(*at));
    &text[..end.unwrap_or_default()]
}

#[deprecated(note = "renamed to `NoticeListener`")]
#[doc(hidden)]
pub use self::NoticeListener as Tell;

#[cfg(test)]
mod tests {
    use super::*;

    fn said(notices: &[Notice]) -> Vec<(String, u64)> {
        notices.iter().map(|notice| (notice.text.clone(), notice.times)).collect()
    }

    #[test]
    fn what_is_said_again_is_counted_and_its_last_numbers_are_told() {
        let told: Arc<Mutex<Vec<Notice>>> = Arc::default();
        let tell = told.clone();
        let notices = Notices::new(None, Some(Box::new(move |notice| lock(&tell).push(notice))));
        notices.enter();
        for _ in 0..7 {
            lost(2, "the broker is older than the rows");
        }
        assert_eq!(lock(&told).iter().map(|notice| notice.times).collect::<Vec<_>>(), [1, 2, 4]);
        notices.flush();
        notices.flush();
        let told = lock(&told);
        assert_eq!((told.len(), told[3].times, told[3].rows), (4, 7, 14));
        assert_eq!(told[3].to_string(), "14 ROWS ARE LOST: the broker is older than the rows (7 times)");
        assert_eq!(told[3].kind, Kind::RowsLost);
    }

    #[test]
    fn another_thread_speaks_for_the_job_if_it_is_given_the_job() {
        let notices = Notices::new(Some("ab".into()), None);
        notices.enter();
        let passed = Notices::current();
        let other = std::thread::spawn(move || {
            warn("of nobody");
            passed.warn("a watched file has grown");
            passed.enter();
            committing(|| lost(1, "timed out"));
        });
        other.join().expect("it ends");
        assert_eq!(
            said(&notices.all()),
            [("a watched file has grown".to_owned(), 1), ("timed out".to_owned(), 1)]
        );
        assert_eq!(notices.all()[1].kind, Kind::Uncommitted);
    }

    #[test]
    fn texts_are_bounded_in_length_and_number_and_nothing_is_uncounted() {
        let (mut known, now) = (NoticeCounts::new(1), Instant::now());
        let first = known.add(Kind::Warning, 0, &"ä".repeat(MAX_TEXT_BYTES), now).expect("told");
        assert_eq!(first.text.len(), MAX_TEXT_BYTES);
        for n in 0..10 * MAX_TEXTS {
            known.add(Kind::RowsLost, 3, &n.to_string(), now);
        }
        let all = known.all();
        assert!(all.len() <= MAX_TEXTS + 2, "{}", all.len());
        assert_eq!(all.iter().map(|notice| notice.rows).sum::<u64>(), 30 * MAX_TEXTS as u64);
        assert!(all.iter().any(|notice| notice.text == OVERFLOW_TEXT));
        assert!(
            known.add(Kind::Warning, 0, &"ä".repeat(600), now + REPEAT_INTERVAL).is_some(),
            "told again after a while"
        );
    }
}
