//! Progress display and Ctrl-C handling for a benchmark run.

use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use streamkeeper_cli::Failure;

/// How often the run checks for an interrupt.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The progress of a benchmark run.
pub(super) struct BenchProgress {
    stop: Arc<AtomicBool>,
    bar: Option<ProgressBar>,
    began: Instant,
}

impl BenchProgress {
    /// Starts a run with an estimated duration in seconds, and installs its Ctrl-C handler.
    pub(super) fn begin(estimate_s: u64) -> Result<Self, Failure> {
        let stop = Arc::new(AtomicBool::new(false));
        let told = stop.clone();
        streamkeeper_node::signals::on_end(move || told.store(true, Ordering::Relaxed))
            .map_err(|e| Failure::job(format!("cannot install signal handlers: {e}")))?;
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new(estimate_s);
            if let Ok(style) = ProgressStyle::with_template("{bar:30} {pos:>3} of about {len} s  {msg}") {
                bar.set_style(style);
            }
            bar
        });
        Ok(Self { stop, bar, began: Instant::now() })
    }

    /// Shows the current stage.
    pub(super) fn stage(&self, what: &str) {
        match &self.bar {
            Some(bar) => bar.set_message(what.to_owned()),
            None => eprintln!("{:>5.0} s  {what}", self.began.elapsed().as_secs_f64()),
        }
        self.tick();
    }

    /// Fails if the run was interrupted.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(Failure::job(
                "interrupted: everything that the benchmark started was stopped, and no report was written",
            ));
        }
        self.tick();
        Ok(())
    }

    /// Sleeps for `time`, unless the run is interrupted.
    pub(super) fn sleep(&self, time: Duration) -> Result<(), Failure> {
        let until = Instant::now() + time;
        loop {
            self.check()?;
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(INTERRUPT_POLL_INTERVAL));
        }
    }

    /// Polls until a value is available. Returns `None` on timeout.
    pub(super) fn until<T>(
        &self,
        time: Duration,
        mut look: impl FnMut() -> Result<Option<T>, Failure>,
    ) -> Result<Option<T>, Failure> {
        let until = Instant::now() + time;
        loop {
            if let Some(found) = look()? {
                return Ok(Some(found));
            }
            if Instant::now() >= until {
                return Ok(None);
            }
            self.sleep(INTERRUPT_POLL_INTERVAL)?;
        }
    }

    /// The time since the run started.
    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    fn tick(&self) {
        if let Some(bar) = &self.bar {
            let elapsed = self.began.elapsed().as_secs();
            if elapsed > bar.length().unwrap_or(0) {
                bar.set_length(elapsed);
            }
            bar.set_position(elapsed);
        }
    }
}

impl Drop for BenchProgress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
