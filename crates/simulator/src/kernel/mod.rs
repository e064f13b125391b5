//! A safe interface to the parts of Linux that the standard library lacks.
//!
//! Invariant: each pointer that is passed to the kernel refers to a live value of the type that the call documents.

#![expect(unsafe_code, reason = "seccomp and pidfds have no safe interface")]

pub(crate) mod descriptors;
pub(crate) mod process;
pub(crate) mod seccomp;
pub(crate) mod vdso;

use std::ffi::CStr;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::ptr::null;

/// The id of a thread. That of a process is the id of its first thread.
pub(crate) type ThreadId = libc::pid_t;

/// Converts a C result, which is negative after an error.
fn check<T: Into<i64>>(result: T) -> io::Result<i64> {
    let result = result.into();
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Takes ownership of the descriptor that a call has just returned.
fn new_descriptor<T: Into<i64>>(result: T) -> io::Result<OwnedFd> {
    let number = check(result)?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(number as i32) })
}

/// Mounts an empty file system in memory, which only this process and its descendants see. Returns its device.
pub(crate) fn mount_private_disk(directory: &CStr) -> io::Result<u64> {
    // SAFETY: each pointer is null, or a C string.
    unsafe {
        check(libc::unshare(libc::CLONE_NEWNS))?;
        check(libc::mount(null(), c"/".as_ptr(), null(), libc::MS_REC | libc::MS_PRIVATE, null()))?;
        check(libc::mount(
            c"tmpfs".as_ptr(),
            directory.as_ptr(),
            c"tmpfs".as_ptr(),
            0,
            c"size=16g".as_ptr().cast(),
        ))?;
    }
    Ok(std::fs::metadata(&*directory.to_string_lossy())?.dev())
}
