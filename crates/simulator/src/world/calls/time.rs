//! Clocks, sleeps, alarms and futexes.

use std::io;
use std::time::Duration;

use super::{Outcome, SUCCESS, Wait, fail, value};
use crate::kernel::ThreadId;
use crate::kernel::seccomp::Call;
use crate::scheduler::{Event, Wakeup};
use crate::world::World;

/// The wall clock at the start: 2035-01-01. It is after all real times of files.
pub(super) const START_SINCE_EPOCH: Duration = Duration::from_secs(2_051_222_400);

/// The monotonic clock at the start. Programs subtract durations from it.
const START_SINCE_BOOT: Duration = Duration::from_hours(24);

impl World {
    /// The time on one of the clocks of a thread's host.
    pub(crate) fn clock(&self, thread: ThreadId, clock: libc::clockid_t) -> Duration {
        if !matches!(clock, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE) {
            return START_SINCE_BOOT + self.scheduler.now;
        }
        let time = START_SINCE_EPOCH + self.scheduler.now;
        let skew_ms = self.skews.get(&self.member(thread).host).copied().unwrap_or(0);
        let skew = Duration::from_millis(skew_ms.unsigned_abs());
        if skew_ms < 0 { time - skew } else { time + skew }
    }

    /// Reads a `timespec`. A null pointer means no timeout.
    pub(super) fn read_timespec(&self, call: &Call, argument: usize) -> io::Result<Option<Duration>> {
        self.read_time(call, call.arguments[argument], 1)
    }

    /// Reads a `timeval`, unless the address is null.
    pub(super) fn read_timeval(&self, call: &Call, address: u64) -> io::Result<Option<Duration>> {
        self.read_time(call, address, 1000)
    }

    fn read_time(&self, call: &Call, address: u64, unit_ns: u64) -> io::Result<Option<Duration>> {
        if address == 0 {
            return Ok(None);
        }
        let [seconds, fraction] = self.member(call.thread).process.read_words(address)?;
        Ok(Some(Duration::from_secs(seconds).saturating_add(Duration::from_nanos(fraction * unit_ns))))
    }

    pub(super) fn read_clock(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        let process = &self.member(call.thread).process;
        if call.number == libc::SYS_clock_gettime {
            let time = self.clock(call.thread, call.int(0));
            process.write_words(call.arguments[1], [time.as_secs(), time.subsec_nanos().into()])?;
            return Ok(SUCCESS);
        }

        let time = self.clock(call.thread, libc::CLOCK_REALTIME);
        let address = call.arguments[0];
        if call.number == libc::SYS_time {
            if address != 0 {
                process.write_words(address, [time.as_secs()])?;
            }
            return Ok(value(time.as_secs().cast_signed()));
        }
        if address != 0 {
            process.write_words(address, [time.as_secs(), time.subsec_micros().into()])?;
        }
        Ok(SUCCESS)
    }

    pub(super) fn sleep(&mut self, call: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
        if wakeup == Wakeup::TimedOut {
            return Ok(SUCCESS);
        }
        let timeout = match call.number {
            libc::SYS_nanosleep => self.read_timespec(call, 0)?,
            libc::SYS_clock_nanosleep if call.int(1) & libc::TIMER_ABSTIME != 0 => self
                .read_timespec(call, 2)?
                .map(|end| end.saturating_sub(self.clock(call.thread, call.int(0)))),
            libc::SYS_clock_nanosleep => self.read_timespec(call, 2)?,
            _ => None,
        };
        Ok(Outcome::Wait(Wait { timeout, ..Wait::default() }))
    }

    /// Sets a timer that rings once. The previous timer is not reported.
    pub(super) fn set_alarm(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        let delay = match call.number {
            libc::SYS_alarm => Some(Duration::from_secs(call.arguments[0])),
            _ => self.read_timeval(call, call.arguments[1] + size_of::<libc::timeval>() as u64)?,
        };
        let alarm = delay.filter(|delay| !delay.is_zero()).map(|delay| self.scheduler.now + delay);
        if let Some(member) = self.member_mut(call.thread) {
            member.alarm = alarm;
        }
        Ok(SUCCESS)
    }

    pub(super) fn futex(&mut self, call: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
        let address = call.arguments[0];
        let process = &self.member(call.thread).process;
        let is_private = call.int(1) & libc::FUTEX_PRIVATE_FLAG != 0;
        let event = Event::Futex { process: is_private.then_some(process.id), address };

        let operation = call.int(1) & libc::FUTEX_CMD_MASK;
        match (operation, wakeup) {
            (libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET, _) => {
                // Unrelated processes can have a shared futex at the same address.
                let limit = if is_private { call.int(2) as usize } else { usize::MAX };
                Ok(value(self.scheduler.notify(event, limit) as i64))
            }
            (libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET, Wakeup::Ready) => Ok(SUCCESS),
            (libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET, Wakeup::TimedOut) => Ok(fail(libc::ETIMEDOUT)),
            (libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET, Wakeup::First) => {
                let expected = call.int(2);
                if i32::from_ne_bytes(process.read(address)?) != expected {
                    return Ok(fail(libc::EAGAIN));
                }

                let mut timeout = self.read_timespec(call, 3)?;
                if operation == libc::FUTEX_WAIT_BITSET {
                    let is_wall_clock = call.int(1) & libc::FUTEX_CLOCK_REALTIME != 0;
                    let clock = if is_wall_clock { libc::CLOCK_REALTIME } else { libc::CLOCK_MONOTONIC };
                    timeout = timeout.map(|end| end.saturating_sub(self.clock(call.thread, clock)));
                }

                // `pthread_join` waits until the kernel clears a word that holds the thread's id.
                let joined =
                    self.scheduler.threads().get(&expected).filter(|thread| thread.process == process.id);
                let is_join = !is_private && expected != process.id && joined.is_some();
                let event = if is_join { Event::ThreadExit(expected) } else { event };
                Ok(Outcome::Wait(Wait { event: Some(event), timeout, ..Wait::default() }))
            }
            _ => Err(io::Error::other(format!("the futex operation {operation} is not simulated"))),
        }
    }
}
