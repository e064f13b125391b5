//! Reads and changes another process: its memory, descriptors and signals.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use libc::c_int;

use super::descriptors::{has_events, wait_until_readable};
use super::{ThreadId, check, new_descriptor};

const PAGE_BYTES: u64 = 4096;

/// What a signal does to a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignalEffect {
    None,
    /// A handler or a `signalfd` gets it.
    Handled,
    Fatal,
}

/// A process, which may have ended.
pub(crate) struct Process {
    pub(crate) id: ThreadId,
    descriptor: OwnedFd,
}

impl Process {
    pub(crate) fn open(id: ThreadId) -> io::Result<Self> {
        // SAFETY: the arguments are plain numbers.
        Ok(Self { id, descriptor: new_descriptor(unsafe { libc::syscall(libc::SYS_pidfd_open, id, 0) })? })
    }

    /// Copies one of the process's descriptors into this process, if it is open.
    pub(crate) fn duplicate(&self, number: c_int) -> io::Result<Option<File>> {
        // SAFETY: the arguments are plain numbers.
        let result = unsafe { libc::syscall(libc::SYS_pidfd_getfd, self.descriptor.as_raw_fd(), number, 0) };
        match new_descriptor(result) {
            Ok(descriptor) => Ok(Some(descriptor.into())),
            Err(error) if error.raw_os_error() == Some(libc::EBADF) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn read_into(&self, address: u64, buffer: &mut [u8]) -> io::Result<()> {
        let local = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        let remote = libc::iovec { iov_base: address as _, iov_len: buffer.len() };
        // SAFETY: the kernel writes only to the buffer.
        check(unsafe { libc::process_vm_readv(self.id, &local, 1, &remote, 1, 0) } as i64).map(drop)
    }

    pub(crate) fn read<const N: usize>(&self, address: u64) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_into(address, &mut bytes)?;
        Ok(bytes)
    }

    pub(crate) fn read_bytes(&self, address: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.read_into(address, &mut bytes)?;
        Ok(bytes)
    }

    /// Reads a struct of 64-bit fields.
    pub(crate) fn read_words<const N: usize>(&self, address: u64) -> io::Result<[u64; N]> {
        let mut words = [[0; 8]; N];
        self.read_into(address, words.as_flattened_mut())?;
        Ok(words.map(u64::from_ne_bytes))
    }

    /// Reads a C string, page by page, because the next page may be unmapped.
    pub(crate) fn read_path(&self, mut address: u64) -> io::Result<PathBuf> {
        let mut path = Vec::new();
        loop {
            let page = self.read_bytes(address, (PAGE_BYTES - address % PAGE_BYTES) as usize)?;
            let end = page.iter().position(|byte| *byte == 0);
            path.extend(&page[..end.unwrap_or(page.len())]);
            if end.is_some() {
                return Ok(OsString::from_vec(path).into());
            }
            address += page.len() as u64;
        }
    }

    pub(crate) fn write(&self, address: u64, bytes: &[u8]) -> io::Result<()> {
        let local = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
        let remote = libc::iovec { iov_base: address as _, iov_len: bytes.len() };
        // SAFETY: the kernel only reads this process's memory.
        check(unsafe { libc::process_vm_writev(self.id, &local, 1, &remote, 1, 0) } as i64).map(drop)
    }

    /// Writes a struct of 64-bit fields.
    pub(crate) fn write_words<const N: usize>(&self, address: u64, words: [u64; N]) -> io::Result<()> {
        self.write(address, words.map(u64::to_ne_bytes).as_flattened())
    }

    /// The value of a variable at the start of the process's program.
    pub(crate) fn variable(&self, name: &str) -> io::Result<Option<String>> {
        let environment = std::fs::read(format!("/proc/{}/environ", self.id))?;
        let environment = String::from_utf8_lossy(&environment);
        let mut values =
            environment.split('\0').filter_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
        Ok(values.next().map(str::to_owned))
    }

    pub(crate) fn group(&self) -> ThreadId {
        // SAFETY: the argument is a plain number.
        unsafe { libc::getpgid(self.id) }
    }

    /// What a signal would do, if it were sent to this thread of the process.
    pub(crate) fn signal_effect(&self, thread: ThreadId, signal: c_int) -> io::Result<SignalEffect> {
        let status = std::fs::read_to_string(format!("/proc/{}/task/{thread}/status", self.id))?;
        let has_signal = |field: &str| {
            let mask = status
                .lines()
                .find_map(|line| u64::from_str_radix(line.strip_prefix(field)?.trim(), 16).ok());
            mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
        };
        Ok(if signal != libc::SIGKILL && (has_signal("SigCgt:") || has_signal("SigBlk:")) {
            SignalEffect::Handled
        } else if has_signal("SigIgn:") || matches!(signal, libc::SIGCHLD | libc::SIGURG | libc::SIGWINCH) {
            SignalEffect::None
        } else {
            SignalEffect::Fatal
        })
    }

    /// Sends a signal to the process, or to one of its other threads. Signal 0 only checks that the thread exists.
    pub(crate) fn signal(&self, thread: ThreadId, signal: c_int) -> io::Result<()> {
        // SAFETY: the arguments are plain numbers.
        let result = unsafe {
            if thread == self.id {
                libc::kill(self.id, signal).into()
            } else {
                libc::syscall(libc::SYS_tgkill, self.id, thread, signal)
            }
        };
        check(result).map(drop)
    }

    /// Whether all threads have ended, and all descriptors are closed.
    pub(crate) fn has_ended(&self) -> io::Result<bool> {
        has_events(self.descriptor.as_fd(), libc::POLLIN)
    }

    pub(crate) fn wait_for_end(&self) -> io::Result<()> {
        wait_until_readable(self.descriptor.as_fd())
    }
}
