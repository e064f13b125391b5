//! `python.requirements`: the packages that pip installs for Python UDFs.
//!
//! They go to a temporary directory that the workers of a runtime share, so the interpreter's environment does
//! not change. A failed installation is a warning, because the interpreter may already have the packages.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::interrupt;

use crate::udf::ScratchDirectory;
use crate::udf::worker::lock_ignoring_poison;

const INSTALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long workers start without the packages after a failed installation, before it is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_LOG_BYTES: u64 = 16 << 20;
/// Equivalent to `-m pip`. The launcher of the Python package supports only `-c`.
const RUN_PIP: &str = "import runpy; runpy.run_module('pip', run_name='__main__')";
const PACKAGES_DIRECTORY: &str = "packages";

/// The value of `python.requirements`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirements {
    /// A requirements file in pip's format.
    pub file: PathBuf,
    /// A directory of packages to install from, instead of the package index.
    pub cache: Option<PathBuf>,
}

impl Requirements {
    /// Parses `FILE` or `FILE#CACHE`. Relative paths are resolved against `base_dir`.
    pub fn parse(value: &str, base_dir: &Path) -> Option<Self> {
        let resolve = |name: &str| {
            let path =
                base_dir.join(name.strip_prefix("file://").or(name.strip_prefix("file:")).unwrap_or(name));
            std::path::absolute(&path).unwrap_or(path)
        };
        let mut paths = value.splitn(2, '#').map(str::trim).take_while(|name| !name.is_empty()).map(resolve);
        Some(Self { file: paths.next()?, cache: paths.next() })
    }
}

/// Formats the setting's value.
impl std::fmt::Display for Requirements {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.file.display())?;
        self.cache.iter().try_for_each(|cache| write!(f, "#{}", cache.display()))
    }
}

#[derive(Debug)]
enum State {
    Pending,
    Installed(ScratchDirectory),
    FailedAt(Instant),
}

/// The packages of one runtime. They are installed for its first worker.
#[derive(Debug)]
pub(super) struct Installation {
    pub(super) requirements: Requirements,
    parent: PathBuf,
    state: Mutex<State>,
}

impl Installation {
    pub(super) fn new(requirements: Requirements, parent: PathBuf) -> Self {
        Self { requirements, parent, state: Mutex::new(State::Pending) }
    }

    /// The directory with the packages, or `None` if they cannot be installed.
    pub(super) fn directory(&self, executable: &str) -> Option<PathBuf> {
        let mut state = lock_ignoring_poison(&self.state);
        match &*state {
            State::Installed(directory) => return Some(directory.path().join(PACKAGES_DIRECTORY)),
            State::FailedAt(time) if time.elapsed() < RETRY_DELAY => return None,
            State::FailedAt(_) | State::Pending => {}
        }

        match self.install(executable) {
            Ok(directory) => {
                let packages = directory.path().join(PACKAGES_DIRECTORY);
                *state = State::Installed(directory);
                Some(packages)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => None,
            Err(error) => {
                let file = self.requirements.file.display();
                tracing::warn!(
                    "cannot install {file} ('python.requirements'), so UDFs have only the packages of `{executable}`: {error}"
                );
                *state = State::FailedAt(Instant::now());
                None
            }
        }
    }

    fn install(&self, executable: &str) -> io::Result<ScratchDirectory> {
        std::fs::metadata(&self.requirements.file)?;
        let directory = ScratchDirectory::create(&self.parent, "streamkeeper-requirements-")?;
        let log = directory.path().join("pip.log");

        let mut command = Command::new(executable);
        command.args([
            "-c",
            RUN_PIP,
            "install",
            "--quiet",
            "--no-input",
            "--no-compile",
            "--disable-pip-version-check",
        ]);
        command.arg("--target").arg(directory.path().join(PACKAGES_DIRECTORY));
        command.arg("--requirement").arg(&self.requirements.file);
        if let Some(cache) = &self.requirements.cache {
            command.args(["--no-index", "--find-links"]).arg(cache);
        }

        let mut pip =
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?).spawn()?;
        let status = wait(&mut pip);
        if status.is_err() {
            pip.kill()?;
            pip.wait()?;
        }
        if status?.success() {
            return Ok(directory);
        }

        let log = streamkeeper_text::read_file(log, MAX_LOG_BYTES)?;
        let error_line = log.lines().rfind(|line| line.to_ascii_lowercase().starts_with("error"));
        Err(io::Error::other(error_line.or(log.lines().next_back()).unwrap_or("pip has failed").to_owned()))
    }
}

fn wait(pip: &mut Child) -> io::Result<ExitStatus> {
    let started_at = Instant::now();
    while started_at.elapsed() < INSTALL_TIMEOUT {
        if let Some(status) = pip.try_wait()? {
            return Ok(status);
        }
        interrupt::sleep(POLL_INTERVAL).map_err(|_| io::ErrorKind::Interrupted)?;
    }
    Err(io::ErrorKind::TimedOut.into())
}
