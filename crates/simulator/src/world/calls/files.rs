//! Files are real, but their latency, their times and their failures are simulated. So are random bytes.

use std::fs::TryLockError;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::time::START_SINCE_EPOCH;
use super::{EXECUTE, Outcome, SUCCESS, Wait, fail, value};
use crate::kernel::descriptors::set_modified;
use crate::kernel::seccomp::Call;
use crate::scheduler::Wakeup;
use crate::world::World;

/// The files below `/proc` that differ between runs. A program does without them, as on other systems.
const VOLATILE_FILES: [&str; 9] =
    ["stat", "statm", "status", "io", "meminfo", "uptime", "loadavg", "cgroup", "mountinfo"];

const MAX_SYNC_US: usize = 3_000;

impl World {
    /// The path in a call's first two arguments, as this process can open it.
    fn path_of(&self, call: &Call) -> io::Result<PathBuf> {
        let process = &self.member(call.thread).process;
        let path = process.read_path(call.arguments[1])?;
        let directory = match call.int(0) {
            libc::AT_FDCWD => format!("/proc/{}/cwd", process.id),
            descriptor => format!("/proc/{}/fd/{descriptor}", process.id),
        };
        Ok(if path.as_os_str().is_empty() { directory.into() } else { Path::new(&directory).join(path) })
    }

    fn is_broken(&self, call: &Call, path: &Path) -> bool {
        let own_host = self.member(call.thread).host;
        self.broken_directories
            .iter()
            .any(|(host, directory)| *host == own_host && path.starts_with(directory))
    }

    pub(super) fn open(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        let path = self.member(call.thread).process.read_path(call.arguments[1])?;
        let is_volatile = path.starts_with("/proc") && VOLATILE_FILES.iter().any(|name| path.ends_with(name));
        if is_volatile || path.starts_with("/sys") {
            return Ok(fail(libc::ENOENT));
        }
        Ok(if self.is_broken(call, &path) { fail(libc::EIO) } else { EXECUTE })
    }

    /// A file's time is the virtual time at which a process first looks at it after its last change.
    pub(super) fn stat(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        // Rust probes for the call with null pointers.
        if call.arguments[1] == 0 {
            return Ok(EXECUTE);
        }
        let path = self.path_of(call)?;
        if self.is_broken(call, &path) {
            return Ok(fail(libc::EIO));
        }

        // The process may have mounts of its own.
        let path = match path.strip_prefix("/") {
            Ok(relative) if !path.starts_with("/proc") => {
                Path::new(&format!("/proc/{}/root", call.thread)).join(relative)
            }
            _ => path,
        };
        let Ok(metadata) = path.metadata() else { return Ok(EXECUTE) };
        let has_real_time =
            metadata.modified()? < UNIX_EPOCH + START_SINCE_EPOCH - Duration::from_hours(24 * 365);
        if has_real_time && metadata.dev() == self.disk_device {
            set_modified(&path, START_SINCE_EPOCH + self.scheduler.now)?;
        }
        Ok(EXECUTE)
    }

    /// A kill loses no written data, so a sync only takes time.
    pub(super) fn sync(&mut self, _: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
        if wakeup != Wakeup::First {
            return Ok(SUCCESS);
        }
        let latency = Duration::from_micros(self.random.below(MAX_SYNC_US) as u64);
        Ok(Outcome::Wait(Wait { timeout: Some(latency), is_uninterruptible: true, ..Wait::default() }))
    }

    pub(super) fn lock_file(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        let Some(file) = self.file_of(call)? else { return Ok(EXECUTE) };
        // The copy of the descriptor shares its locks.
        let locked = match call.int(1) {
            libc::LOCK_EX => file.try_lock(),
            libc::LOCK_SH => file.try_lock_shared(),
            _ => return Ok(EXECUTE),
        };
        match locked {
            Ok(()) => Ok(SUCCESS),
            Err(TryLockError::WouldBlock) => Err(io::Error::other("a wait for a file lock is not simulated")),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    pub(super) fn draw_random(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        let buffer_argument = usize::from(call.number != libc::SYS_getrandom);
        let length = call.arguments[buffer_argument + 1];
        let bytes = Vec::from_iter((0..length).map(|_| self.random.bits() as u8));
        self.member(call.thread).process.write(call.arguments[buffer_argument], &bytes)?;
        Ok(value(bytes.len() as i64))
    }
}
