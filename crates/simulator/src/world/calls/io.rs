//! Reads, writes and polls. The kernel executes each once it cannot block.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use libc::{c_int, c_short};

use super::control::CONTROL_DESCRIPTOR;
use super::{EXECUTE, Outcome, SUCCESS, Wait, fail, value};
use crate::kernel::descriptors::{has_events, is_blocking, set_blocking, socket_timeout};
use crate::kernel::seccomp::Call;
use crate::scheduler::Wakeup;
use crate::world::World;

/// A pipe or a socket that is writable takes this many bytes without blocking.
const MIN_WRITABLE_BYTES: u64 = 4096;

/// A larger write to a pipe or a socket is partial.
const MAX_WRITE_BYTES: u64 = 256 << 10;

const URANDOM_DEVICE: u64 = libc::makedev(1, 9);

const POLL_ENTRY_BYTES: usize = size_of::<libc::pollfd>();

/// Whether the flags of a socket call forbid waiting.
fn has_dont_wait(call: &Call) -> bool {
    let flags = match call.number {
        libc::SYS_recvfrom | libc::SYS_sendto => call.int(3),
        libc::SYS_recvmsg | libc::SYS_sendmsg => call.int(2),
        _ => 0,
    };
    flags & libc::MSG_DONTWAIT != 0
}

/// The outcome of a call on a descriptor that is not ready.
pub(super) fn wait_for(file: File, events: c_short, call: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
    if wakeup == Wakeup::TimedOut || has_dont_wait(call) || !is_blocking(file.as_fd())? {
        return Ok(fail(libc::EAGAIN));
    }
    let option = if events == libc::POLLIN { libc::SO_RCVTIMEO } else { libc::SO_SNDTIMEO };
    let timeout = socket_timeout(file.as_fd(), option);
    Ok(Outcome::Wait(Wait { descriptors: vec![(file, events)], timeout, ..Wait::default() }))
}

fn milliseconds(timeout: c_int) -> Option<Duration> {
    u64::try_from(timeout).ok().map(Duration::from_millis)
}

impl World {
    /// The descriptor in a call's first argument, if it is open.
    pub(super) fn file_of(&self, call: &Call) -> io::Result<Option<File>> {
        self.member(call.thread).process.duplicate(call.int(0))
    }

    pub(super) fn read(&mut self, call: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
        match self.file_of(call)? {
            Some(file) if !has_events(file.as_fd(), libc::POLLIN)? => {
                wait_for(file, libc::POLLIN, call, wakeup)
            }
            Some(file) if file.metadata()?.rdev() == URANDOM_DEVICE => self.draw_random(call, wakeup),
            _ => Ok(EXECUTE),
        }
    }

    pub(super) fn write(&mut self, call: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
        if call.int(0) == CONTROL_DESCRIPTOR {
            return self.control(call);
        }
        let Some(mut file) = self.file_of(call)? else { return Ok(EXECUTE) };
        if !has_events(file.as_fd(), libc::POLLOUT)? {
            return wait_for(file, libc::POLLOUT, call, wakeup);
        }
        let buffers = self.buffers_of(call)?;
        let length: u64 = buffers.iter().map(|[_, length]| length).sum();
        if length <= MIN_WRITABLE_BYTES || file.metadata()?.is_file() || !is_blocking(file.as_fd())? {
            return Ok(EXECUTE);
        }

        // The kernel would block until all bytes are written, so write a part of the first buffer here.
        let Some(&[address, length]) = buffers.iter().find(|[_, length]| *length > 0) else {
            return Ok(EXECUTE);
        };
        let bytes =
            self.member(call.thread).process.read_bytes(address, length.min(MAX_WRITE_BYTES) as usize)?;
        set_blocking(file.as_fd(), false)?;
        let written = file.write(&bytes);
        set_blocking(file.as_fd(), true)?;
        match written {
            Ok(length) => Ok(value(length as i64)),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                wait_for(file, libc::POLLOUT, call, wakeup)
            }
            Err(error) => error.raw_os_error().map(fail).ok_or(error),
        }
    }

    /// The address and the length of each buffer of a write.
    fn buffers_of(&self, call: &Call) -> io::Result<Vec<[u64; 2]>> {
        let process = &self.member(call.thread).process;
        let [_, address, length, ..] = call.arguments;
        let [vectors, count] = match call.number {
            libc::SYS_writev => [address, length],
            // They follow the name of a `msghdr`, and its length.
            libc::SYS_sendmsg => process.read_words(address + 16)?,
            _ => return Ok(vec![[address, length]]),
        };
        (0..count)
            .map(|index| process.read_words(vectors + index * size_of::<libc::iovec>() as u64))
            .collect()
    }

    /// The outcome of a call that waits for any of several descriptors. `None` if its timeout has expired.
    fn wait_for_any(
        &self,
        call: &Call,
        wakeup: Wakeup,
        requests: &[(c_int, c_short)],
        timeout: Option<Duration>,
    ) -> io::Result<Option<Outcome>> {
        let process = &self.member(call.thread).process;
        let mut descriptors = Vec::new();
        for &(number, events) in requests {
            match process.duplicate(number)? {
                Some(file) if !has_events(file.as_fd(), events)? => descriptors.push((file, events)),
                _ => return Ok(Some(EXECUTE)),
            }
        }
        let has_expired = wakeup == Wakeup::TimedOut || timeout == Some(Duration::ZERO);
        Ok((!has_expired).then_some(Outcome::Wait(Wait { descriptors, timeout, ..Wait::default() })))
    }

    pub(super) fn poll(&mut self, call: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
        let timeout = if call.number == libc::SYS_poll {
            milliseconds(call.int(2))
        } else {
            self.read_timespec(call, 2)?
        };
        let process = &self.member(call.thread).process;
        let mut bytes =
            process.read_bytes(call.arguments[0], call.arguments[1] as usize * POLL_ENTRY_BYTES)?;
        let entries = bytes.as_chunks_mut::<POLL_ENTRY_BYTES>().0;

        let mut requests = Vec::new();
        for [a, b, c, d, events_low, events_high, results @ ..] in entries {
            let number = c_int::from_ne_bytes([*a, *b, *c, *d]);
            requests.extend(
                (number >= 0).then_some((number, c_short::from_ne_bytes([*events_low, *events_high]))),
            );
            results.fill(0);
        }
        match self.wait_for_any(call, wakeup, &requests, timeout)? {
            Some(outcome) => Ok(outcome),
            None => process.write(call.arguments[0], &bytes).map(|()| SUCCESS),
        }
    }

    pub(super) fn select(&mut self, call: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
        let timeout = match call.number {
            libc::SYS_select => self.read_timeval(call, call.arguments[4])?,
            _ => self.read_timespec(call, 4)?,
        };
        let process = &self.member(call.thread).process;
        let set_bytes = (call.int(0) as usize).div_ceil(8);
        let sets = call.arguments[1..4].iter().zip([libc::POLLIN, libc::POLLOUT, libc::POLLPRI]);
        let sets = Vec::from_iter(sets.filter(|(address, _)| **address != 0));

        let mut requests = Vec::new();
        for &(address, events) in &sets {
            let set = process.read_bytes(*address, set_bytes)?;
            let numbers =
                (0..call.int(0)).filter(|number| set[*number as usize / 8] >> (number % 8) & 1 == 1);
            requests.extend(numbers.map(|number| (number, events)));
        }
        if let Some(outcome) = self.wait_for_any(call, wakeup, &requests, timeout)? {
            return Ok(outcome);
        }
        sets.iter().try_for_each(|(address, _)| process.write(**address, &vec![0; set_bytes]))?;
        Ok(SUCCESS)
    }

    pub(super) fn epoll_wait(&mut self, call: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
        let timeout = match call.number {
            libc::SYS_epoll_pwait2 => self.read_timespec(call, 3)?,
            _ => milliseconds(call.int(3)),
        };
        Ok(self.wait_for_any(call, wakeup, &[(call.int(0), libc::POLLIN)], timeout)?.unwrap_or(SUCCESS))
    }
}
