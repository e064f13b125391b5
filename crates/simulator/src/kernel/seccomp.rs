//! Stops system calls with seccomp's user notifications, and resumes them. See `seccomp_unotify(2)`.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use libc::{c_int, c_long, sock_filter};

use super::process::Process;
use super::{ThreadId, check};

/// The descriptor at which the filtered process leaves its listener, until its `execve`.
const LISTENER_DESCRIPTOR: c_int = 200;

/// `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP`, which passes the baton on the same CPU.
const SYNC_WAKE_UP: u64 = 1;

/// How often a wait for a call is interrupted, in real time.
const RECEIVE_TIMEOUT_US: i64 = 250_000;

/// A stopped system call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    id: u64,
    pub(crate) thread: ThreadId,
    pub(crate) number: c_long,
    pub(crate) arguments: [u64; 6],
}

impl Call {
    /// An argument of C's type `int`.
    pub(crate) fn int(&self, index: usize) -> c_int {
        self.arguments[index] as c_int
    }
}

/// How a stopped call ends.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reply {
    /// The kernel executes the call.
    Execute,
    Return(i64),
    /// The call fails with this `errno`.
    Fail(c_int),
}

/// Makes these calls of this process and its descendants stop. Also fixes their address space layout.
pub(crate) fn install_filter(calls: &[c_long]) -> io::Result<()> {
    let instruction = |code: u32, jump: usize, operand: u32| sock_filter {
        code: code as u16,
        jt: jump as u8,
        jf: 0,
        k: operand,
    };
    let mut program = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for (index, number) in calls.iter().enumerate() {
        let distance_to_last = calls.len() - index;
        program.push(instruction(libc::BPF_JMP | libc::BPF_JEQ, distance_to_last, *number as u32));
    }
    program.push(instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW));
    program.push(instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_USER_NOTIF));
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };

    // With the second flag, a signal's handler waits until the thread has the baton.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER
        | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
        | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the program outlives the call, and has its stated length.
    unsafe {
        check(libc::personality(libc::ADDR_NO_RANDOMIZE as _))?;
        check(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))?;
        let listener =
            check(libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &program))?;
        check(libc::dup3(listener as c_int, LISTENER_DESCRIPTOR, libc::O_CLOEXEC))?;
    }
    Ok(())
}

/// Receives the stopped calls of all filtered processes.
pub(crate) struct Listener(OwnedFd);

impl Listener {
    /// Takes the listener of a process, if that has [installed](install_filter) its filter.
    pub(crate) fn take_from(process: &Process) -> io::Result<Option<Self>> {
        let Some(descriptor) = process.duplicate(LISTENER_DESCRIPTOR)? else { return Ok(None) };
        let listener = Self(descriptor.into());
        // SAFETY: the argument is a plain number.
        check(unsafe {
            libc::ioctl(listener.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, SYNC_WAKE_UP)
        })?;
        interrupt_periodically()?;
        Ok(Some(listener))
    }

    /// Waits for the next call. Returns `None` after a while, because a thread can also die without one.
    pub(crate) fn receive(&self) -> io::Result<Option<Call>> {
        // SAFETY: the struct has only integers, and the kernel requires that they are zero.
        let mut notification: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        // SAFETY: the struct has the type of this request.
        match check(unsafe {
            libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &mut notification)
        }) {
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::NotFound) => Ok(None),
            Err(error) => Err(error),
            Ok(_) => Ok(Some(Call {
                id: notification.id,
                thread: notification.pid.cast_signed(),
                number: notification.data.nr.into(),
                arguments: notification.data.args,
            })),
        }
    }

    /// Resumes the thread of a call.
    pub(crate) fn reply(&self, call: &Call, reply: Reply) -> io::Result<()> {
        let mut response = libc::seccomp_notif_resp { id: call.id, val: 0, error: 0, flags: 0 };
        match reply {
            Reply::Execute => response.flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
            Reply::Return(value) => response.val = value,
            Reply::Fail(errno) => response.error = -errno,
        }
        // SAFETY: the struct has the type of this request.
        check(unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &response) }).map(drop)
    }

    /// Copies a descriptor into the process of a stopped call, and returns its number there.
    pub(crate) fn add_descriptor(
        &self,
        call: &Call,
        source: BorrowedFd<'_>,
        closes_on_exec: bool,
    ) -> io::Result<i64> {
        let request = libc::seccomp_notif_addfd {
            id: call.id,
            flags: 0,
            srcfd: source.as_raw_fd().cast_unsigned(),
            newfd: 0,
            newfd_flags: if closes_on_exec { libc::O_CLOEXEC.cast_unsigned() } else { 0 },
        };
        loop {
            // SAFETY: the struct has the type of this request.
            match check(unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ADDFD, &request) })
            {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

/// Starts a timer whose signal interrupts this process's blocking calls.
fn interrupt_periodically() -> io::Result<()> {
    extern "C" fn ignore(_signal: c_int) {}

    let period = libc::timeval { tv_sec: 0, tv_usec: RECEIVE_TIMEOUT_US };
    let timer = libc::itimerval { it_interval: period, it_value: period };
    // SAFETY: the handler does nothing, and a zeroed `sigaction` has no flags and an empty mask.
    unsafe {
        let action = libc::sigaction { sa_sigaction: ignore as *const () as usize, ..std::mem::zeroed() };
        check(libc::sigaction(libc::SIGALRM, &action, std::ptr::null_mut()))?;
        check(libc::syscall(libc::SYS_setitimer, libc::ITIMER_REAL, &timer, 0)).map(drop)
    }
}
