//! Runs a command and all its descendants deterministically: a seed decides each thread switch, delay and random byte.
//!
//! ```sh
//! streamkeeper-simulator SEED TRACE_FILE COMMAND [ARGUMENT...]
//! ```
//!
//! # Design
//!
//! The programs are not modified, and not even linked against anything. A seccomp filter stops each thread at every
//! system call that waits, reads a clock, draws randomness, uses TCP, or starts or ends a thread. The simulator
//! then resumes one stopped thread, and waits until that stops again. So the threads pass a baton, and no call
//! ever blocks in the kernel:
//!
//! - A wait for a futex, a timer or a child is emulated.
//! - A wait for a file descriptor is polled here, and the real call runs once it cannot block.
//! - A TCP socket is one end of a Unix socket pair. The simulator has the other end, and is the network.
//! - Files are real. Each run has an empty file system at `/dev/shm`.
//! - Time is a counter. It jumps to the next deadline when no thread can run.
//!
//! The modules are:
//!
//! - `kernel`: the safe interface to Linux, with all unsafe code
//! - `scheduler`: the threads and their waits, as a pure state machine; `network`: hosts, sockets and paths
//! - `world`: the main loop, and the life cycle of processes; `world::calls`: the meaning of each stopped call
//!
//! A process belongs to the host in its variable `SIMULATED_HOST`. A test injects faults with the ordinary signals,
//! and with the commands of `world::calls::control`.
//!
//! # Invariants
//!
//! - The simulator decides and advances time only while no thread runs. Two threads run at once only from a `clone` or
//!   an `execve` to their next calls, which are then ordered by thread id.
//! - The simulator is the first process of a PID namespace, and has one thread. So a seed determines all ids, and no
//!   process outlives the run.
//!
//! A thread is never preempted between two system calls, so this finds no data races and no faults of atomics.

use std::process::ExitCode;

std::cfg_select! {
    all(target_os = "linux", target_arch = "x86_64") => {
        mod kernel;
        mod launch;
        mod network;
        mod scheduler;
        mod world;

        use launch::run;
    }
    _ => {
        fn run() -> std::io::Result<ExitCode> {
            Err(std::io::Error::other("the simulator needs Linux on x86-64"))
        }
    }
}

/// The exit code of the simulator's own failures. Any other code is the command's.
const FAILURE_EXIT_CODE: u8 = 125;

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("the simulation has failed: {error}");
        ExitCode::from(FAILURE_EXIT_CODE)
    })
}
