//! Reloads a value that is built from files, such as a TLS configuration, when the files change while the
//! server runs.
//!
//! Invariant: invalid files change nothing. The previous value stays in use, and each distinct error is
//! logged once.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use streamkeeper_diagnostics::warn;

/// Minimum interval between checks of the files.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A file's modification time and size, or `None` if it does not exist.
type FileStamp = Option<(SystemTime, u64)>;

/// A value that is built from files, and rebuilt when they change.
pub struct Reloadable<T> {
    /// The value's name in log messages.
    name: String,
    files: Vec<PathBuf>,
    read: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: T,
    stamps: Vec<FileStamp>,
    last_check: Instant,
    last_logged_error: Option<String>,
}

impl<T> std::fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Renewed")
            .field("what", &self.name)
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

impl<T: Clone> Reloadable<T> {
    /// Builds the initial value with `read`, which is called again whenever a file has changed.
    ///
    /// # Errors
    /// If `read` fails.
    pub fn new<E: std::fmt::Display>(
        name: impl Into<String>,
        files: Vec<PathBuf>,
        read: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        // Record the files' modification times and sizes before reading them, so that a concurrent change
        // causes a reload.
        let stamps = file_stamps(&files);
        let state = State { value: read()?, stamps, last_check: Instant::now(), last_logged_error: None };
        let read = move || read().map_err(|error| error.to_string());
        Ok(Self { name: name.into(), files, read: Box::new(read), state: Mutex::new(state) })
    }

    /// Returns the current value, after reloading it if the files have changed.
    pub fn current(&self) -> T {
        let mut state = self.state.lock();
        if state.last_check.elapsed() >= MIN_CHECK_INTERVAL {
            state.last_check = Instant::now();
            self.reload_if_changed(&mut state);
        }
        state.value.clone()
    }

    fn reload_if_changed(&self, state: &mut State<T>) {
        let stamps = file_stamps(&self.files);
        if stamps == state.stamps {
            return;
        }
        match (self.read)() {
            Ok(value) => {
                tracing::info!("{}: the files have changed, and were reloaded", self.name);
                (state.value, state.stamps, state.last_logged_error) = (value, stamps, None);
            }
            // After an error, keep the old file stamps, so that a partially written file is read again. Log a
            // repeated error only once.
            Err(reason) if state.last_logged_error.as_ref() == Some(&reason) => {}
            Err(reason) => {
                warn!(
                    NoEffect,
                    "{}: cannot reload the changed files, keeping the old ones: {reason}", self.name
                );
                state.last_logged_error = Some(reason);
            }
        }
    }
}

fn file_stamps(files: &[PathBuf]) -> Vec<FileStamp> {
    let stamp = |path: &PathBuf| {
        let data = std::fs::metadata(Path::new(path)).ok()?;
        Some((data.modified().ok()?, data.len()))
    };
    files.iter().map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_file_is_reloaded_and_an_invalid_one_is_ignored() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("number");
        std::fs::write(&path, "1").expect("write the file");

        let read = {
            let path = path.clone();
            move || {
                std::fs::read_to_string(&path)
                    .map_err(|e| e.to_string())?
                    .parse::<u32>()
                    .map_err(|e| e.to_string())
            }
        };
        let reloadable = Reloadable::new("a number", vec![path.clone()], read).expect("load the file");

        let reload = |text: &str| {
            std::fs::write(&path, text).expect("write the file");
            reloadable.state.lock().last_check -= MIN_CHECK_INTERVAL;
            reloadable.current()
        };
        assert_eq!((reload("x"), reload("22"), reload("yyy"), reload("3")), (1, 22, 22, 3));

        std::fs::remove_file(&path).expect("remove the file");
        reloadable.state.lock().last_check -= MIN_CHECK_INTERVAL;
        assert_eq!(reloadable.current(), 3);

        assert!(Reloadable::new("gone", vec![], || Err::<(), _>("gone")).is_err());
    }
}
