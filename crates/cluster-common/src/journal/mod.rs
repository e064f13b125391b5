//! The event journal: records each state change of a cluster, with its cause, for later troubleshooting.
//!
//! Each JobManager journals what it did and observed itself, as the leader and as an election candidate.
//! After a leader change, earlier events are in the previous leader's journal, so a query for events goes to
//! all JobManagers. The journal is not stored in ZooKeeper. Routine events (completed checkpoints,
//! heartbeats) are not recorded.
//!
//! - `event`: the event types; `ring`: the in-memory buffer of recent events, with filtering and merging.
//!   Neither performs I/O
//! - `file`: the size-bounded JSON lines file; a line torn by a crash is detected and reported

mod event;
mod file;
mod ring;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;

pub use self::event::cut;
pub use self::event::{ClusterEvent, JournalEntry, Kind};
use self::ring::EventRing;
pub use self::ring::{EventFilter, MAX_EVENTS, merge};
use crate::time::now_ms;

/// Maximum number of events queued for the journal file. Further events are not written, and the file records
/// how many are missing.
const MAX_QUEUED_EVENTS: usize = 1_024;

/// Location and rotation limits of a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalOptions {
    /// The current file. Rotated files have a numeric suffix.
    pub path: PathBuf,
    /// Maximum size of one file.
    pub max_bytes: u64,
    /// Number of rotated files to retain.
    pub kept: usize,
}

/// A JobManager's journal; clones share it.
#[derive(Clone)]
pub struct Journal(Arc<JournalState>);

/// A handle that records events for one job.
#[derive(Clone)]
pub struct JobJournal {
    pub job: JobId,
    pub journal: Journal,
}

impl JobJournal {
    /// Records whether a revision of a configuration document took effect. `Ok` describes how it was
    /// applied, and `Err` holds the reason for ignoring it.
    pub fn configuration(&self, document: &str, outcome: Result<String, &str>) {
        let entry = match outcome {
            Ok(description) => JournalEntry::new(Kind::ConfigInForce).reason(description),
            Err(reason) => JournalEntry::new(Kind::ConfigRefused).reason(reason),
        };
        self.journal.record(entry.job(self.job).subject(document));
    }
}

struct JournalState {
    jobmanager: String,
    /// The JobManager's leader epoch; 0 while it does not lead.
    epoch: AtomicU64,
    ring: Mutex<EventRing>,
    file_writer: Option<SyncSender<String>>,
    /// The number of events that were left out of the file and are not reported yet.
    unwritten_event_count: AtomicU64,
}

impl Journal {
    /// Opens a file-backed journal, or an in-memory one if there are no `options`.
    ///
    /// # Errors
    /// When [`Self::open`] fails.
    pub fn start(jobmanager: &str, options: Option<&JournalOptions>) -> crate::Result<Self> {
        let Some(JournalOptions { path, max_bytes, kept }) = options else {
            return Ok(Self::in_memory(jobmanager));
        };
        let to_error = |reason| crate::Error::Journal { path: path.clone(), reason };
        Self::open(jobmanager, path, *max_bytes, *kept).map_err(to_error)
    }

    /// Creates a journal that is not persisted.
    pub fn in_memory(jobmanager: &str) -> Self {
        Self::new(jobmanager, EventRing::default(), None)
    }

    /// Opens a journal, and loads the events in `path` and in up to `kept` rotated files. Files are rotated
    /// at `max_bytes`.
    ///
    /// # Errors
    /// When the file cannot be read or written, or a thread cannot be spawned. Corruption is recorded as an
    /// event instead.
    pub fn open(jobmanager: &str, path: &Path, max_bytes: u64, kept: usize) -> io::Result<Self> {
        let contents = file::read(path, kept)?;
        let mut log_file = file::open_for_append(path, max_bytes, kept)?;
        let (sender, lines) = sync_channel::<String>(MAX_QUEUED_EVENTS);
        let write = move || {
            for line in lines {
                if let Err(error) = log_file.append(line.as_bytes()) {
                    tracing::error!(
                        "cannot write an event to the journal {}: {error}",
                        log_file.path().display()
                    );
                }
            }
        };

        std::thread::Builder::new().name("journal".into()).spawn(write)?;
        let journal = Self::new(jobmanager, EventRing::from_events(contents.events), Some(sender));
        if let Some(corruption) = contents.corruption {
            journal
                .record(JournalEntry::new(Kind::JournalDamaged).subject(path.display()).reason(corruption));
        }
        Ok(journal)
    }

    fn new(jobmanager: &str, ring: EventRing, file: Option<SyncSender<String>>) -> Self {
        let jobmanager = jobmanager.to_owned();
        let ring = Mutex::new(ring);
        Self(Arc::new(JournalState {
            jobmanager,
            epoch: AtomicU64::new(0),
            ring,
            file_writer: file,
            unwritten_event_count: AtomicU64::new(0),
        }))
    }

    /// Sets the leader epoch for later events; 0 if the JobManager does not lead.
    pub fn set_epoch(&self, epoch: u64) {
        self.0.epoch.store(epoch, Ordering::Relaxed);
    }

    /// Whether this JobManager is the leader. An event that all JobManagers observe is recorded only by the
    /// leader.
    pub fn leads(&self) -> bool {
        self.0.epoch.load(Ordering::Relaxed) > 0
    }

    /// Records and logs an event, without blocking.
    pub fn record(&self, entry: JournalEntry) {
        if let Err(lost) = self.try_record(entry) {
            let missed = self.0.unwritten_event_count.fetch_add(lost, Ordering::Relaxed) + lost;
            warn!(
                Retry,
                missed, "events were left out of the journal file, because writes to it are too slow"
            );
        }
    }

    /// Records an event. If it cannot be queued for the file, returns the number of unwritten events to add.
    fn try_record(&self, entry: JournalEntry) -> Result<(), u64> {
        let event = {
            let mut ring = self.ring();
            let epoch = self.0.epoch.load(Ordering::Relaxed);
            let event = entry.into_event(ring.next_seq(), now_ms(), epoch, &self.0.jobmanager);
            ring.push(event.clone());
            event
        };

        event.log();
        let Some(file) = &self.0.file_writer else { return Ok(()) };
        let missed_before = self.0.unwritten_event_count.load(Ordering::Relaxed);
        match file.try_send(event.to_json_line()) {
            Ok(()) if missed_before == 0 => Ok(()),
            Ok(()) => {
                self.0.unwritten_event_count.fetch_sub(missed_before, Ordering::Relaxed);
                let reason = format!(
                    "{missed_before} earlier events are missing from this file, because writes to it were \
                     too slow"
                );
                self.try_record(JournalEntry::new(Kind::JournalIncomplete).reason(reason))
            }
            Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => Err(1),
        }
    }

    /// The latest matching events, oldest first.
    pub fn select(&self, query: &EventFilter) -> Vec<ClusterEvent> {
        self.ring().select(query)
    }

    fn ring(&self) -> MutexGuard<'_, EventRing> {
        self.0.ring.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_for_lines(path: &Path, lines: usize) {
        let written = || std::fs::read_to_string(path).map_or(0, |text| text.lines().count());
        while written() < lines {
            std::thread::yield_now();
        }
    }

    #[test]
    fn events_survive_a_restart_and_a_torn_line_is_reported() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("jobmanager-0.events.jsonl");
        let open = |name: &str| Journal::open(name, &path, 1 << 20, 1).expect("opened");
        let first = open("jm-1");
        first.set_epoch(3);
        first.record(JournalEntry::new(Kind::JobRunning).job("ab").reason("it was placed"));
        first.record(JournalEntry::new(Kind::JobFinished).job("ab"));
        wait_for_lines(&path, 2);
        drop(first);
        let torn = std::fs::read_to_string(&path).expect("read") + "{\"seq\":2,\"time_ms\":17";
        std::fs::write(&path, torn).expect("written");

        let second = open("jm-2");
        second.record(JournalEntry::new(Kind::JobmanagerStarted));
        let events = second.select(&EventFilter::default());
        let kinds: Vec<Kind> = events.iter().map(|event| event.kind).collect();
        assert_eq!(
            kinds,
            [Kind::JobRunning, Kind::JobFinished, Kind::JournalDamaged, Kind::JobmanagerStarted]
        );
        assert_eq!((events[0].epoch, events[0].jobmanager.as_str()), (3, "jm-1"));
        assert_eq!((events[3].epoch, events[3].jobmanager.as_str(), events[3].seq), (0, "jm-2", 3));
        wait_for_lines(&path, 4);
        drop(second);
        assert_eq!(
            open("jm-3").select(&EventFilter::default()).len(),
            4,
            "the corruption should be reported once"
        );
    }
}
