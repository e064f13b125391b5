//! Reloads a value that is built from files, such as a TLS configuration, when the files change while the
//! server runs.
//!
//! Invariant: invalid files change nothing. The previous value stays in use, and each distinct error is
//! logged once.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

/// Minimum interval between checks of the files.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A file's modification time and size, or `None` if it does not exist.
type FileStamp = Option<(SystemTime, u64)>;

/// A value that is built from files, and rebuilt when they change.
pub struct Reloadable<T> {
    /// What it is, for the log.
    what: String,
    files: Vec<PathBuf>,
    read: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: T,
    marks: Vec<FileStamp>,
    looked: Instant,
    told: Option<String>,
}

impl<T> std::fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Renewed")
            .field("what", &self.what)
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

impl<T: Clone> Reloadable<T> {
    /// Reads it for the first time. `read` is called again when one of the files has changed.
    ///
    /// # Errors
    /// What `read` says.
    pub fn new<E: std::fmt::Display>(
        what: impl Into<String>,
        files: Vec<PathBuf>,
        read: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // Before they are read: what is changed meanwhile is read again.
        let marks = marks(&files);
        let state = State { value: read()?, marks, looked: Instant::now(), told: None };
        let read = move || read().map_err(|error| error.to_string());
        Ok(Self { what: what.into(), files, read: Box::new(read), state: Mutex::new(state) })
    }

    /// What counts now.
    pub fn current(&self) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.looked.elapsed() >= MIN_CHECK_INTERVAL {
            state.looked = Instant::now();
            self.look(&mut state);
        }
        state.value.clone()
    }

    fn look(&self, state: &mut State<T>) {
        let marks = marks(&self.files);
        if marks == state.marks {
            return;
        }
        match (self.read)() {
            Ok(value) => {
                tracing::info!("{}: the files have changed, and were reloaded", self.what);
                (state.value, state.marks, state.told) = (value, marks, None);
            }
            // A file may be half written: it is read again.
            Err(reason) if state.told.as_ref() == Some(&reason) => {}
            Err(reason) => {
                tracing::warn!(
                    "{}: cannot reload the changed files, keeping the old ones: {reason}",
                    self.what
                );
                state.told = Some(reason);
            }
        }
    }
}

fn marks(files: &[PathBuf]) -> Vec<FileStamp> {
    let mark = |path: &PathBuf| {
        let data = std::fs::metadata(Path::new(path)).ok()?;
        Some((data.modified().ok()?, data.len()))
    };
    files.iter().map(mark).collect()
}

#[deprecated(note = "renamed to `Reloadable`")]
#[doc(hidden)]
pub use self::Reloadable as Renewed;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_file_changes_nothing_and_a_good_one_counts() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("number");
        std::fs::write(&path, "1").expect("written");
        let read = {
            let path = path.clone();
            move || {
                std::fs::read_to_string(&path)
                    .map_err(|e| e.to_string())?
                    .parse::<u32>()
                    .map_err(|e| e.to_string())
            }
        };
        let renewed = Reloadable::new("a number", vec![path.clone()], read).expect("read");
        let now = |text: &str| {
            std::fs::write(&path, text).expect("written");
            renewed.state.lock().expect("whole").looked -= MIN_CHECK_INTERVAL;
            renewed.current()
        };
        assert_eq!((now("x"), now("22"), now("yyy"), now("3")), (1, 22, 22, 3));
        std::fs::remove_file(&path).expect("removed");
        renewed.state.lock().expect("whole").looked -= MIN_CHECK_INTERVAL;
        assert_eq!(renewed.current(), 3);
        assert!(Reloadable::new("gone", vec![], || Err::<(), _>("gone")).is_err());
    }
}
