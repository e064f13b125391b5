//! Parses the arguments, and starts the command under the seccomp filter.

use std::ffi::{CStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

use crate::kernel;
use crate::kernel::process::Process;
use crate::kernel::seccomp::{self, Listener};
use crate::world::{STOPPED_CALLS, World};

/// The first argument of the child that installs the filter, and then becomes the command.
const ENTER: &str = "--enter";

/// Where each run has an empty file system. Paths are part of what a seed determines, so they must not vary.
const DISK: &CStr = c"/dev/shm";

const USAGE: &str = "usage: streamkeeper-simulator SEED TRACE_FILE COMMAND [ARGUMENT...]";

pub(crate) fn run() -> io::Result<ExitCode> {
    let arguments = Vec::from_iter(std::env::args_os().skip(1));
    match &arguments[..] {
        [first, program, arguments @ ..] if first == ENTER => {
            let mut command = Command::new(program);
            command.args(arguments);
            seccomp::install_filter(STOPPED_CALLS)?;
            Err(command.exec())
        }
        [seed, trace, command @ ..] if !command.is_empty() => {
            let seed =
                seed.to_str().and_then(|seed| seed.parse().ok()).ok_or_else(|| io::Error::other(USAGE))?;
            simulate(seed, File::create(trace)?, command)
        }
        _ => Err(io::Error::other(USAGE)),
    }
}

fn simulate(seed: u64, trace: File, command: &[OsString]) -> io::Result<ExitCode> {
    if std::process::id() != 1 {
        return Err(io::Error::other("run it under `unshare --pid --fork --mount-proc`"));
    }

    let disk_device = kernel::mount_private_disk(DISK)?;

    // The child stops in its `execve`, so `spawn` could not wait for that.
    let mut child = Command::new(std::env::current_exe()?).arg(ENTER).args(command).spawn()?;
    let root = Process::open(child.id().cast_signed())?;
    let listener = loop {
        if let Some(listener) = Listener::take_from(&root)? {
            break listener;
        }
        if let Some(status) = child.try_wait()? {
            return Err(io::Error::other(format!("the filter cannot be installed: {status}")));
        }
        std::thread::sleep(Duration::from_millis(1));
    };

    World::new(seed, listener, root, disk_device, trace)?.run()?;
    let code = child.wait()?.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
}
