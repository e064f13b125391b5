//! Replaces the vDSO's functions, which read the real clock without a system call.
//!
//! Two thirds of all calls would read a clock. So `clock_gettime` still makes none: it copies the time that the
//! simulator has stored in the process before resuming it.

use std::ffi::CStr;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use super::ThreadId;

// `clock_gettime(edi: clock, rsi: result)`. One call in 256 is a system call, so that a loop that waits for the clock
// ends. The counter is in a field of glibc's thread control block that is no longer used.
std::arch::global_asm!(
    ".pushsection .rodata",
    ".globl STORED_CLOCK",
    "STORED_CLOCK:",
    "    inc byte ptr fs:[0x38]",
    "    jz 3f",
    "    movups xmm0, [rip + 5f]",
    "    cmp edi, {wall_clock}",
    "    je 2f",
    "    cmp edi, {coarse_wall_clock}",
    "    je 2f",
    "    movups xmm0, [rip + 4f]",
    "2:  movups [rsi], xmm0",
    "    xor eax, eax",
    "    ret",
    "3:  mov eax, {clock_gettime}",
    "    syscall",
    "    ret",
    ".org STORED_CLOCK + {times_offset}",
    "4:  .zero 16",
    "5:  .zero 16",
    ".popsection",
    wall_clock = const libc::CLOCK_REALTIME,
    coarse_wall_clock = const libc::CLOCK_REALTIME_COARSE,
    clock_gettime = const libc::SYS_clock_gettime,
    times_offset = const TIMES_OFFSET,
);

/// Where the monotonic time and the wall time follow the code.
const TIMES_OFFSET: usize = 64;

const STORED_CLOCK_BYTES: usize = TIMES_OFFSET + 2 * size_of::<libc::timespec>();

unsafe extern "C" {
    safe static STORED_CLOCK: [u8; STORED_CLOCK_BYTES];
}

/// `mov eax, NUMBER; syscall; ret`
const fn system_call(number: libc::c_long) -> [u8; 8] {
    [0xb8, number as u8, (number >> 8) as u8, 0, 0, 0x0f, 0x05, 0xc3]
}

/// `mov rax, -ENOSYS; ret`, after which the C library makes the system call itself.
const UNSUPPORTED: [u8; 8] = [0x48, 0xc7, 0xc0, (-libc::ENOSYS) as u8, 0xff, 0xff, 0xff, 0xc3];

const REPLACEMENTS: [(&CStr, [u8; 8]); 3] = [
    (c"__vdso_gettimeofday", system_call(libc::SYS_gettimeofday)),
    (c"__vdso_time", system_call(libc::SYS_time)),
    (c"__vdso_getrandom", UNSUPPORTED),
];

/// `jmp`, with a distance from the instruction's end.
const JUMP: u8 = 0xe9;
const JUMP_BYTES: u64 = 5;

/// The clocks of a process whose vDSO is patched.
pub(crate) struct StoredClocks {
    memory: File,
    address: u64,
    stored: Option<[Duration; 2]>,
}

impl StoredClocks {
    /// Patches the private copy of the vDSO in a process that has just executed a program.
    pub(crate) fn install(process: ThreadId) -> io::Result<Self> {
        let [start, end] = find_vdso(process)?;
        // The mapping ends with padding and section headers, which no program reads.
        let code = end - STORED_CLOCK_BYTES as u64;
        let clocks = Self::open(process, code + TIMES_OFFSET as u64)?;
        clocks.memory.write_all_at(&STORED_CLOCK, code)?;

        let offset =
            own_offset(c"__vdso_clock_gettime").ok_or_else(|| io::Error::other("the vDSO has no clock"))?;
        let distance = (code - (start + offset + JUMP_BYTES)) as u32;
        clocks.memory.write_all_at(&[&[JUMP][..], &distance.to_ne_bytes()].concat(), start + offset)?;
        for (name, replacement) in REPLACEMENTS {
            if let Some(offset) = own_offset(name) {
                clocks.memory.write_all_at(&replacement, start + offset)?;
            }
        }
        Ok(clocks)
    }

    /// The clocks of a child that has inherited the patch.
    pub(crate) fn inherit(&self, child: ThreadId) -> io::Result<Self> {
        Self::open(child, self.address)
    }

    fn open(process: ThreadId, address: u64) -> io::Result<Self> {
        let memory = OpenOptions::new().write(true).open(format!("/proc/{process}/mem"))?;
        Ok(Self { memory, address, stored: None })
    }

    pub(crate) fn set(&mut self, monotonic: Duration, wall: Duration) -> io::Result<()> {
        let times = [monotonic, wall];
        if self.stored.replace(times) == Some(times) {
            return Ok(());
        }
        let fields = times.map(|time| [time.as_secs(), time.subsec_nanos().into()].map(u64::to_ne_bytes));
        self.memory.write_all_at(fields.as_flattened().as_flattened(), self.address)
    }
}

/// The start and the end of a process's vDSO.
fn find_vdso(process: ThreadId) -> io::Result<[u64; 2]> {
    let parse = |line: &str| {
        let (start, end) = line.split_once(' ')?.0.split_once('-')?;
        Some([u64::from_str_radix(start, 16).ok()?, u64::from_str_radix(end, 16).ok()?])
    };
    let mappings = std::fs::read_to_string(format!("/proc/{process}/maps"))?;
    let range = mappings.lines().find(|line| line.ends_with("[vdso]")).and_then(parse);
    range.ok_or_else(|| io::Error::other("the process has no vDSO"))
}

/// The offset of a function in this process's vDSO, which has the same contents in all processes.
fn own_offset(name: &CStr) -> Option<u64> {
    // SAFETY: both names are C strings, and the vDSO is never unloaded.
    unsafe {
        let library = libc::dlopen(c"linux-vdso.so.1".as_ptr(), libc::RTLD_LAZY | libc::RTLD_NOLOAD);
        let function = libc::dlsym(library, name.as_ptr());
        (!function.is_null()).then(|| function as u64 - libc::getauxval(libc::AT_SYSINFO_EHDR))
    }
}
