//! Polls and configures file descriptors.

use std::ffi::CString;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use libc::{c_int, c_short};

use super::{check, new_descriptor};

/// A test has far fewer descriptors that are ready at once.
const MAX_EVENTS: usize = 1024;

fn poll(descriptor: BorrowedFd<'_>, events: c_short, timeout_ms: c_int) -> io::Result<bool> {
    let mut entry = libc::pollfd { fd: descriptor.as_raw_fd(), events, revents: 0 };
    loop {
        // SAFETY: the kernel writes only to this one entry.
        match check(unsafe { libc::poll(&mut entry, 1, timeout_ms) }) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return Ok(result? > 0),
        }
    }
}

/// Whether one of `poll`'s events has occurred, or an error.
pub(crate) fn has_events(descriptor: BorrowedFd<'_>, events: c_short) -> io::Result<bool> {
    poll(descriptor, events, 0)
}

pub(super) fn wait_until_readable(descriptor: BorrowedFd<'_>) -> io::Result<()> {
    poll(descriptor, libc::POLLIN, -1).map(drop)
}

fn status_flags(descriptor: BorrowedFd<'_>) -> io::Result<c_int> {
    // SAFETY: the arguments are plain numbers.
    Ok(check(unsafe { libc::fcntl(descriptor.as_raw_fd(), libc::F_GETFL) })? as c_int)
}

pub(crate) fn is_blocking(descriptor: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(status_flags(descriptor)? & libc::O_NONBLOCK == 0)
}

pub(crate) fn set_blocking(descriptor: BorrowedFd<'_>, blocks: bool) -> io::Result<()> {
    let flags = status_flags(descriptor)? & !libc::O_NONBLOCK | if blocks { 0 } else { libc::O_NONBLOCK };
    // SAFETY: the arguments are plain numbers.
    check(unsafe { libc::fcntl(descriptor.as_raw_fd(), libc::F_SETFL, flags) }).map(drop)
}

/// The value of `SO_RCVTIMEO` or `SO_SNDTIMEO`, if the descriptor is a socket that has one.
pub(crate) fn socket_timeout(descriptor: BorrowedFd<'_>, option: c_int) -> Option<Duration> {
    let mut time = libc::timeval { tv_sec: 0, tv_usec: 0 };
    let mut length = size_of_val(&time) as libc::socklen_t;
    let value = (&raw mut time).cast();
    // SAFETY: `length` is the size of the value.
    check(unsafe { libc::getsockopt(descriptor.as_raw_fd(), libc::SOL_SOCKET, option, value, &mut length) })
        .ok()?;
    let timeout = Duration::new(time.tv_sec.cast_unsigned(), time.tv_usec as u32 * 1000);
    (!timeout.is_zero()).then_some(timeout)
}

/// Sets the time of a file's last change.
pub(crate) fn set_modified(path: &Path, since_epoch: Duration) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let time = libc::timespec {
        tv_sec: since_epoch.as_secs().cast_signed(),
        tv_nsec: since_epoch.subsec_nanos().into(),
    };
    // SAFETY: the path is a C string, and the array has both times.
    check(unsafe { libc::utimensat(libc::AT_FDCWD, path.as_ptr(), [time; 2].as_ptr(), 0) }).map(drop)
}

/// A set of descriptors, each with a token.
pub(crate) struct Poller {
    descriptor: OwnedFd,
    events: Vec<libc::epoll_event>,
}

impl Poller {
    pub(crate) fn new() -> io::Result<Self> {
        // SAFETY: the argument is a plain number.
        let descriptor = new_descriptor(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) })?;
        Ok(Self { descriptor, events: vec![libc::epoll_event { events: 0, u64: 0 }; MAX_EVENTS] })
    }

    /// Adds a descriptor with `epoll`'s events, which include those of `poll`.
    pub(crate) fn add(&self, descriptor: BorrowedFd<'_>, events: c_int, token: u64) -> io::Result<()> {
        self.control(
            libc::EPOLL_CTL_ADD,
            descriptor,
            libc::epoll_event { events: events.cast_unsigned(), u64: token },
        )
    }

    /// Removes a descriptor. Closing it does not, while another process has a copy.
    pub(crate) fn remove(&self, descriptor: BorrowedFd<'_>) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_DEL, descriptor, libc::epoll_event { events: 0, u64: 0 })
    }

    fn control(
        &self,
        operation: c_int,
        descriptor: BorrowedFd<'_>,
        mut event: libc::epoll_event,
    ) -> io::Result<()> {
        // SAFETY: the event outlives the call.
        let result = unsafe {
            libc::epoll_ctl(self.descriptor.as_raw_fd(), operation, descriptor.as_raw_fd(), &mut event)
        };
        check(result).map(drop)
    }

    /// The tokens of the descriptors that are ready now, in ascending order.
    pub(crate) fn ready(&mut self) -> io::Result<Vec<u64>> {
        // SAFETY: the buffer has room for that many events.
        let count = check(unsafe {
            libc::epoll_wait(self.descriptor.as_raw_fd(), self.events.as_mut_ptr(), MAX_EVENTS as c_int, 0)
        })?;
        let mut tokens = Vec::from_iter(self.events[..count as usize].iter().map(|event| event.u64));
        tokens.sort_unstable();
        tokens.dedup();
        Ok(tokens)
    }
}
