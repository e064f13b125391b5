//! `python.requirements`: the packages that pip installs for Python UDFs.
//!
//! They go to a temporary directory, so the interpreter's environment does not change. A job is planned several
//! times on each host, so processes share that directory, under a digest of the requirements. A failed
//! installation is a warning, because the interpreter may already have the packages.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use streamkeeper_dataflow::api::interrupt;

use crate::udf::ScratchDirectory;
use crate::udf::scratch::remove_abandoned;

const INSTALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long workers start without the packages after a failed installation, before it is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_LOG_BYTES: u64 = 16 << 20;
/// Equivalent to `-m pip`. The launcher of the Python package supports only `-c`.
const RUN_PIP: &str = "import runpy; runpy.run_module('pip', run_name='__main__')";
const PACKAGES_PREFIX: &str = "streamkeeper-packages-";
/// The age after which unused packages are installed again, so that unpinned versions are updated.
const MAX_UNUSED_AGE: Duration = Duration::from_secs(10 * 60);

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

/// A directory of installed packages. The lock protects it from removal.
#[derive(Debug)]
struct Packages {
    path: PathBuf,
    _lock: File,
}

impl Packages {
    /// Opens an installation. Its name is predictable, so it must belong to `owner`.
    fn open(path: &Path, owner: u32) -> io::Result<Self> {
        if std::fs::symlink_metadata(path)?.uid() != owner {
            return Err(io::Error::other(format!("{} belongs to another user", path.display())));
        }
        let lock = File::open(path)?;
        // Ignore a failure. On a file system without locks, other processes do not remove the directory.
        let _ = lock.lock_shared();
        // Another process may have removed it before it was locked.
        std::fs::metadata(path)?;
        Ok(Self { path: path.to_owned(), _lock: lock })
    }
}

#[derive(Debug)]
enum State {
    Pending,
    Installed(Packages),
    Failed { at: Instant, message: String },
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

    /// The directory with the packages. A failed installation is not repeated until [`RETRY_DELAY`] has passed.
    pub(super) fn directory(&self, executable: &str) -> Result<PathBuf, String> {
        let mut state = self.state.lock();
        match &*state {
            State::Installed(packages) => return Ok(packages.path.clone()),
            State::Failed { at, message } if at.elapsed() < RETRY_DELAY => return Err(message.clone()),
            State::Failed { .. } | State::Pending => {}
        }

        match self.install(executable) {
            Ok(packages) => {
                let path = packages.path.clone();
                *state = State::Installed(packages);
                Ok(path)
            }
            Err(error) => {
                let message = format!(
                    "cannot install {} ('python.requirements'): {error}. Correct the file, or remove the setting \
                     to use only the packages of `{executable}`",
                    self.requirements.file.display()
                );
                if error.kind() != io::ErrorKind::Interrupted {
                    *state = State::Failed { at: Instant::now(), message: message.clone() };
                }
                Err(message)
            }
        }
    }

    fn install(&self, executable: &str) -> io::Result<Packages> {
        let digest = self.digest(executable)?;
        let scratch = ScratchDirectory::create(&self.parent, "streamkeeper-requirements-")?;
        let owner = std::fs::metadata(scratch.path())?.uid();
        let prefix = format!("{PACKAGES_PREFIX}{owner}-");
        remove_abandoned(&self.parent, &prefix, MAX_UNUSED_AGE);

        let path = scratch.path().with_file_name(format!("{prefix}{digest:032x}"));
        match Packages::open(&path, owner) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => return opened,
        }

        let staged = scratch.path().join("packages");
        std::fs::DirBuilder::new().mode(0o700).create(&staged)?;
        self.run_pip(executable, &staged, &scratch.path().join("pip.log"))?;
        match std::fs::rename(&staged, &path) {
            // If the directory exists, another process has installed the same packages meanwhile.
            Err(error) if !path.exists() => Err(error),
            _ => Packages::open(&path, owner),
        }
    }

    /// A digest of the interpreter, the requirements file and the files in the cache.
    fn digest(&self, executable: &str) -> io::Result<u128> {
        let mut files = Vec::new();
        if let Some(cache) = &self.requirements.cache {
            for entry in std::fs::read_dir(cache)? {
                files.push(entry?.path());
            }
        }
        files.retain(|file| file.is_file());
        files.sort();
        files.push(self.requirements.file.clone());

        let mut digest = Sha256::new();
        digest.update(executable.as_bytes());
        // The search path decides which interpreter a plain name means.
        digest.update(std::env::var("PATH").unwrap_or_default().as_bytes());
        let mut buffer = vec![0u8; 64 << 10];
        for path in files {
            let mut file = File::open(path)?;
            while let length @ 1.. = file.read(&mut buffer)? {
                digest.update(&buffer[..length]);
            }
        }
        Ok(digest.finalize().iter().take(16).fold(0u128, |value, byte| (value << 8) | u128::from(*byte)))
    }

    fn run_pip(&self, executable: &str, target: &Path, log: &Path) -> io::Result<()> {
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
        command.arg("--target").arg(target);
        command.arg("--requirement").arg(&self.requirements.file);
        if let Some(cache) = &self.requirements.cache {
            command.args(["--no-index", "--find-links"]).arg(cache);
        }

        let mut pip =
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(log)?).spawn()?;
        let status = wait(&mut pip);
        if status.is_err() {
            pip.kill()?;
            pip.wait()?;
        }
        if status?.success() {
            return Ok(());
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
