//! The meaning of each stopped system call.
//!
//! A call that must wait is executed again when its wait ends. So a handler checks its condition each time, and a
//! spurious wakeup is harmless.

mod control;
mod files;
mod io;
mod processes;
mod sockets;
mod time;

use std::fs::File;
use std::time::Duration;

use libc::{c_long, c_short};

use crate::kernel::seccomp::{Call, Reply};
use crate::scheduler::{Event, Wakeup};
use crate::world::World;

/// What becomes of a call.
pub(crate) enum Outcome {
    Reply(Reply),
    Wait(Wait),
    ExitThread,
    ExitProcess,
}

/// The causes that end a wait, besides a signal.
#[derive(Default)]
pub(crate) struct Wait {
    pub(crate) event: Option<Event>,
    /// Descriptors with `poll`'s events.
    pub(crate) descriptors: Vec<(File, c_short)>,
    /// It counts from the call's first wait.
    pub(crate) timeout: Option<Duration>,
    /// Whether a pending signal waits too, because the caller expects no `EINTR`.
    pub(crate) is_uninterruptible: bool,
}

const EXECUTE: Outcome = Outcome::Reply(Reply::Execute);
const SUCCESS: Outcome = Outcome::Reply(Reply::Return(0));

fn fail(errno: libc::c_int) -> Outcome {
    Outcome::Reply(Reply::Fail(errno))
}

fn value(result: i64) -> Outcome {
    Outcome::Reply(Reply::Return(result))
}

/// Defines the list of stopped calls and their dispatch from one table.
macro_rules! calls {
    ($($($name:ident)|+ => $handler:ident,)+) => {
        pub(crate) const STOPPED_CALLS: &[c_long] = &[$($(libc::$name,)+)+];

        impl World {
            pub(crate) fn handle(&mut self, call: &Call, wakeup: Wakeup) -> std::io::Result<Outcome> {
                match call.number {
                    $($(libc::$name)|+ => self.$handler(call, wakeup),)+
                    _ => Ok(EXECUTE),
                }
            }
        }
    };
}

calls! {
    SYS_clock_gettime | SYS_gettimeofday | SYS_time => read_clock,
    SYS_nanosleep | SYS_clock_nanosleep | SYS_pause => sleep,
    SYS_setitimer | SYS_alarm => set_alarm,
    SYS_futex => futex,

    SYS_read | SYS_readv | SYS_recvfrom | SYS_recvmsg => read,
    SYS_write | SYS_writev | SYS_sendto | SYS_sendmsg => write,
    SYS_poll | SYS_ppoll => poll,
    SYS_select | SYS_pselect6 => select,
    SYS_epoll_wait | SYS_epoll_pwait | SYS_epoll_pwait2 => epoll_wait,

    SYS_socket => create_socket,
    SYS_bind | SYS_listen | SYS_connect | SYS_getsockname | SYS_getpeername | SYS_setsockopt => use_socket,
    SYS_accept | SYS_accept4 => accept,

    SYS_openat => open,
    SYS_statx => stat,
    SYS_fsync | SYS_fdatasync => sync,
    SYS_flock => lock_file,
    SYS_getrandom => draw_random,

    SYS_clone | SYS_fork | SYS_vfork => clone,
    SYS_execve => execute_program,
    SYS_exit | SYS_exit_group => exit,
    SYS_wait4 | SYS_waitid => wait_for_child,
    SYS_kill | SYS_tgkill => kill,
    SYS_sched_getaffinity => count_cores,
    // `set_robust_list` is the first call of a thread, and `brk` is that of a program.
    SYS_set_robust_list | SYS_brk | SYS_sched_yield => pass,
    // The C library falls back to `clone`. Timers of the kernel would run on real time.
    SYS_clone3 | SYS_timerfd_create | SYS_timer_create | SYS_io_uring_setup => reject,
}

/// Whether another thread may run before this call, even if it need not wait.
///
/// Reading and writing are no such points. A run therefore does not depend on which of Python's modules are cached.
pub(crate) fn is_switch_point(call: &Call) -> bool {
    // Before `bind` and `connect`, the network must also have seen all closed listeners.
    matches!(
        call.number,
        libc::SYS_futex
            | libc::SYS_clock_gettime
            | libc::SYS_sched_yield
            | libc::SYS_poll
            | libc::SYS_ppoll
            | libc::SYS_epoll_wait
            | libc::SYS_epoll_pwait
            | libc::SYS_wait4
            | libc::SYS_bind
            | libc::SYS_connect
    )
}

impl World {
    fn pass(&mut self, _: &Call, _: Wakeup) -> std::io::Result<Outcome> {
        Ok(EXECUTE)
    }

    fn reject(&mut self, _: &Call, _: Wakeup) -> std::io::Result<Outcome> {
        Ok(fail(libc::ENOSYS))
    }
}
