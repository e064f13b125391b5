//! Collects the rows that reach the benchmark's sink, from TaskManager output or from committed files.

use std::collections::{BTreeSet, HashMap};
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use super::jobs::{parse_file_row, parse_printed_row};
use super::schedule::{Arrival, Arrivals};

/// How often the output directory is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Microseconds since 1970.
pub(super) fn now_us() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_micros()).unwrap_or(i64::MAX)
}

/// The arrived rows, by load name. Rows of unknown loads are dropped.
#[derive(Debug, Clone, Default)]
pub(super) struct ArrivalLog(Arc<Mutex<HashMap<String, Arrivals>>>);

impl ArrivalLog {
    /// Starts recording the arrivals of this load.
    pub(super) fn start_recording(&self, name: &str) {
        self.0.lock().insert(name.to_owned(), Arrivals::default());
    }

    /// Calls `inspect` with a load's arrivals so far.
    pub(super) fn with_arrivals<T>(&self, name: &str, inspect: impl FnOnce(&Arrivals) -> T) -> T {
        inspect(self.0.lock().get(name).unwrap_or(&Arrivals::default()))
    }

    /// Returns a load's arrivals, and stops recording them.
    pub(super) fn take(&self, name: &str) -> Arrivals {
        self.0.lock().remove(name).unwrap_or_default()
    }

    fn record(&self, name: &str, arrival: Arrival) {
        if let Some(arrivals) = self.0.lock().get_mut(name) {
            arrivals.record(arrival);
        }
    }

    /// Records the rows on a TaskManager's standard output, until the process closes it.
    pub(super) fn follow_output(&self, output: impl Read + Send + 'static) {
        let log = self.clone();
        std::thread::spawn(move || {
            for line in BufReader::with_capacity(1 << 16, output).lines() {
                let Ok(line) = line else { return };
                if let Some((name, n, due_ms)) = parse_printed_row(&line) {
                    log.record(name, Arrival { sequence_number: n, due_ms, arrived_us: now_us() });
                }
            }
        });
    }

    /// Reads files as they appear in a directory, until the handle is dropped.
    pub(super) fn follow_files(&self, name: &str, directory: &Path) -> DirectoryPoller {
        let stop = Arc::new(AtomicBool::new(false));
        let log = self.clone();
        let name = name.to_owned();
        let directory = directory.to_owned();
        let stopped = stop.clone();
        std::thread::spawn(move || {
            let mut read_files: BTreeSet<PathBuf> = BTreeSet::new();
            while !stopped.load(Ordering::Relaxed) {
                for path in committed_files(&directory) {
                    if read_files.insert(path.clone()) {
                        let arrived_us = now_us();
                        // The rows of an unreadable file count as missing.
                        let text = std::fs::read_to_string(&path).unwrap_or_default();
                        for (n, due_ms) in text.lines().filter_map(parse_file_row) {
                            log.record(&name, Arrival { sequence_number: n, due_ms, arrived_us });
                        }
                    }
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        });
        DirectoryPoller(stop)
    }
}

/// A handle to the thread that polls a sink directory. Dropping the handle stops the thread.
pub(super) struct DirectoryPoller(Arc<AtomicBool>);

impl Drop for DirectoryPoller {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Lists a sink's committed files. The list is empty if its directory does not exist yet.
pub(super) fn committed_files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let parts = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("part-"));
    parts.map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_rows_of_expected_loads_are_recorded() {
        let log = ArrivalLog::default();
        log.start_recording("a");
        let text = "hello\na:1> +I[7, 2026-01-02T03:04:05Z, x, 1]\nb> +I[8, 2026-01-02T03:04:05Z, x, 1]\n";
        log.follow_output(text.as_bytes());
        while log.with_arrivals("a", Arrivals::len) == 0 {
            std::thread::yield_now();
        }
        assert_eq!((log.take("a").len(), log.take("b").len(), log.take("a").len()), (1, 0, 0));
    }

    #[test]
    fn committed_files_are_read_only_once() {
        let directory = tempfile::tempdir().expect("temp dir should be created");
        let log = ArrivalLog::default();
        log.start_recording("a");
        let _poller = log.follow_files("a", directory.path());

        let write = |name: &str, text: &str| {
            let hidden = directory.path().join("hidden");
            std::fs::write(&hidden, text)
                .and_then(|()| std::fs::rename(hidden, directory.path().join(name)))
                .expect("write should succeed");
        };

        write(".part-1", "1,2026-01-02 03:04:05Z\n");
        write("part-2", "2,2026-01-02 03:04:05Z\n");
        while log.with_arrivals("a", Arrivals::len) == 0 {
            std::thread::yield_now();
        }
        assert!(log.with_arrivals("a", |arrivals| arrivals.get(2).is_some() && arrivals.get(1).is_none()));
    }
}
