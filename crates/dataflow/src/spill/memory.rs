//! The memory budget for the state of a process, and the choice of which operator must spill.
//!
//! Invariants: while the total state is within the budget, nothing is spilled, however unevenly the state is
//! distributed. State that cannot be spilled fails its job before the process runs out of memory, which would
//! kill all of its jobs. A job with a memory limit has a budget of its own within that of the process.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Once, OnceLock};

use parking_lot::Mutex;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_diagnostics::warn;

use super::backlog::JobBacklog;
use super::ledger::{Ledger, next_need};
use super::limits::{DiskQuota, MEMORY_LIMIT_KEY, StateLimits};
use super::machine::{self, MemoryLimit, part_of_machine};
use super::pool::Pools;
use crate::base::error::{OperatorError, OperatorResult};

/// The default fraction of the machine's memory that state may use, as in Flink.
pub(crate) const DEFAULT_FRACTION: f64 = 0.4;

/// State leaves this fraction (1/n) of the process's memory for other uses, such as rows in flight and file
/// buffers.
const RESERVE_DIVISOR: u64 = 16;

/// The system's free memory is checked whenever a state holder has grown by this much.
const CHECK_INTERVAL_BYTES: usize = 4 << 20;

/// A job may exceed its memory limit by this much plus a quarter, for the batches that it is processing.
const JOB_LIMIT_SLACK_BYTES: usize = 16 << 20;

/// Called when a merge has replaced a store's oldest run, whose files only a further checkpoint releases.
struct MergeListener(Box<dyn Fn() + Send>);

impl std::fmt::Debug for MergeListener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MergeListener")
    }
}

/// The memory budget and the spill directory for the state of operators that can spill.
#[derive(Debug)]
pub struct StateMemory {
    process: Arc<Ledger>,
    job: Option<Ledger>,
    disk_quota: Option<Arc<DiskQuota>>,
    directory: PathBuf,
    pub(super) pools: Pools,
    backlog: Arc<JobBacklog>,
    merge_listener: Mutex<Option<MergeListener>>,
    machine: fn() -> Option<MemoryLimit>,
    /// The total state size up to which low system memory fails no job.
    blame_threshold: OnceLock<usize>,
    /// Runs the memory pressure hook once, when state first exceeds half of its budget.
    pressure_hook_once: Once,
}

static PROCESS_STATE_MEMORY: OnceLock<Arc<StateMemory>> = OnceLock::new();
static MEMORY_PRESSURE_HOOK: OnceLock<fn()> = OnceLock::new();

/// Registers a hook that runs when state first exceeds half of its budget. From then on, the allocator should
/// release freed memory promptly. Only the first call has an effect.
pub fn when_scarce(hook: fn()) {
    let _ = MEMORY_PRESSURE_HOOK.set(hook);
}

impl StateMemory {
    /// Like [`StateMemory::new`], but logs a warning if the directory is not writable. Spilling starts once
    /// the directory is repaired.
    pub(crate) fn checked(limit: usize, directory: PathBuf) -> Self {
        if let Err(error) = super::directory::prepare(&directory)
            && limit < usize::MAX
        {
            warn!(
                Growth,
                "cannot write to the spill directory {}: {error}. State stays in memory until it is repaired; or set io.tmp.dirs to another one",
                directory.display()
            );
        }
        Self::new(limit, directory)
    }

    /// Creates a budget of `limit` bytes, beyond which state spills to `directory`.
    pub fn new(limit: usize, directory: impl Into<PathBuf>) -> Self {
        Self {
            process: Arc::new(Ledger::new(limit)),
            job: None,
            disk_quota: None,
            directory: directory.into(),
            pools: Pools::new(),
            backlog: Arc::default(),
            merge_listener: Mutex::new(None),
            machine: machine::scarcest,
            blame_threshold: OnceLock::new(),
            pressure_hook_once: Once::new(),
        }
    }

    /// The budget and the threads of one job, whose state also counts towards this budget of its process.
    pub(crate) fn for_job(self: &Arc<Self>, limits: StateLimits) -> Arc<Self> {
        Arc::new(Self {
            process: self.process.clone(),
            job: limits.memory_bytes.map(|bytes| Ledger::new(usize::try_from(bytes).unwrap_or(usize::MAX))),
            disk_quota: limits.disk_bytes.map(|bytes| Arc::new(DiskQuota::new(bytes))),
            machine: self.machine,
            ..Self::new(self.process.limit, &self.directory)
        })
    }

    /// The changed keys that the job's operators have not written yet.
    pub fn backlog(&self) -> &Arc<JobBacklog> {
        &self.backlog
    }

    pub(crate) fn set_merge_listener(&self, listener: impl Fn() + Send + 'static) {
        *self.merge_listener.lock() = Some(MergeListener(Box::new(listener)));
    }

    pub(super) fn report_merge(&self) {
        if let Some(MergeListener(listener)) = &*self.merge_listener.lock() {
            listener();
        }
    }

    /// Whether the job has a limit on the size of its spill files.
    pub fn has_disk_limit(&self) -> bool {
        self.disk_quota.is_some()
    }

    pub(crate) fn disk_quota(&self) -> Option<Arc<DiskQuota>> {
        self.disk_quota.clone()
    }

    fn ledgers(&self) -> impl Iterator<Item = &Ledger> {
        std::iter::once(&*self.process).chain(&self.job)
    }

    /// The budgets beyond which state spills. If the process never spills, a job's limit only fails the job.
    fn spilling_ledgers(&self) -> impl Iterator<Item = &Ledger> {
        let job = if self.process.limit == usize::MAX { None } else { self.job.as_ref() };
        std::iter::once(&*self.process).chain(job)
    }

    /// The smallest of a size over the budgets beyond which state spills.
    fn tightest(&self, bytes: impl Fn(&Ledger) -> usize) -> usize {
        self.spilling_ledgers().map(bytes).fold(usize::MAX, usize::min)
    }

    /// Replaces the source of the system's memory limits, for tests.
    #[must_use]
    pub fn on(self, machine: fn() -> Option<MemoryLimit>) -> Self {
        Self { machine, ..self }
    }

    /// Whether state is large enough that low system memory may fail a job: above 125% of its budget, or
    /// above a quarter of all memory if the budget exceeds half of all memory.
    fn is_large_enough_to_blame(&self) -> bool {
        let budget = self.process.limit;
        let threshold = || match (self.machine)().map(|limit| limit.all as usize) {
            Some(total_bytes) if budget > total_bytes / 2 => total_bytes / 4,
            _ => with_tolerance(budget),
        };
        let used = self.process.used();
        used > CHECK_INTERVAL_BYTES && used > *self.blame_threshold.get_or_init(threshold)
    }

    /// The process-wide budget: the [configured](Self::configure) one, or the [default
    /// fraction](DEFAULT_FRACTION) of the machine's memory.
    pub fn of_process() -> Arc<Self> {
        let default_budget =
            || Arc::new(Self::checked(part_of_machine(DEFAULT_FRACTION), Self::usual_directory()));
        PROCESS_STATE_MEMORY.get_or_init(default_budget).clone()
    }

    /// The default spill directory. It prefers `/var/tmp`, because `/tmp` is often in memory.
    pub(crate) fn usual_directory() -> PathBuf {
        let on_disk = Path::new("/var/tmp");
        if std::env::var_os("TMPDIR").is_none() && tempfile::tempfile_in(on_disk).is_ok() {
            on_disk.into()
        } else {
            std::env::temp_dir()
        }
    }

    /// Whether the process-wide budget is already set.
    pub fn is_configured() -> bool {
        PROCESS_STATE_MEMORY.get().is_some()
    }

    /// Sets the process-wide budget, before the first job. Only the first call has an effect.
    pub fn configure(self) {
        let _ = PROCESS_STATE_MEMORY.set(Arc::new(self));
    }

    /// The budget for all state, in bytes.
    pub fn limit(&self) -> usize {
        self.tightest(|ledger| ledger.limit)
    }

    /// Advice on how to raise [the budget](Self::limit).
    pub fn remedy_for_spilling(&self) -> String {
        if self.limit() < self.process.limit {
            return format!("raise {MEMORY_LIMIT_KEY}");
        }
        "raise taskmanager.memory.managed.size, or set state.backend.type to hashmap".to_owned()
    }

    /// The spill directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Creates an anonymous file in the spill directory. It vanishes when it is closed.
    ///
    /// # Errors
    /// When the directory is not writable.
    pub fn temporary_file(&self) -> std::io::Result<std::fs::File> {
        std::fs::create_dir_all(&self.directory)?;
        tempfile::tempfile_in(&self.directory)
    }

    /// The memory that state currently uses, in bytes. For a job with a memory limit, this is the part of
    /// [its limit](Self::limit) that is unavailable, be it to its own state or to that of other jobs.
    pub fn used(&self) -> usize {
        let limit = self.limit();
        let unavailable = |ledger: &Ledger| ledger.used().saturating_sub(ledger.limit - limit);
        self.spilling_ledgers().map(unavailable).fold(0, usize::max)
    }
}

/// A budget plus the quarter by which state may exceed it while it spills.
fn with_tolerance(bytes: usize) -> usize {
    bytes.saturating_add(bytes / 4)
}

/// The memory budget usage of one state holder, such as an operator, or of one of its stores (*parts*). It is
/// released on drop.
#[derive(Debug)]
pub struct MemoryShare {
    memory: Arc<StateMemory>,
    /// The usage that all parts of the holder share.
    holder_usage: Arc<HolderUsage>,
    used: usize,
}

/// The total bytes of all parts of a state holder.
#[derive(Debug, Default)]
struct HolderUsage {
    used: AtomicUsize,
    /// The need that the ledgers have registered.
    need: Mutex<usize>,
    /// The lowest usage since the system's free memory was last checked.
    lowest_since_check: AtomicUsize,
}

impl MemoryShare {
    /// Registers a state holder with no memory usage yet.
    pub fn new(memory: Arc<StateMemory>) -> Self {
        memory.ledgers().for_each(Ledger::add_holder);
        Self { memory, holder_usage: Arc::default(), used: 0 }
    }

    /// Creates another share of the same state holder, for a holder with several stores. The original share
    /// may account for one of the stores, or may only serve to create further shares.
    pub fn beside(&self) -> Self {
        Self { memory: self.memory.clone(), holder_usage: self.holder_usage.clone(), used: 0 }
    }

    /// The memory budget that this share belongs to.
    pub fn memory(&self) -> &StateMemory {
        &self.memory
    }

    /// Records the current usage. Returns whether the holder must spill: the total exceeds the budget, and
    /// this usage exceeds its fair share.
    pub fn is_too_large(&mut self, bytes: usize) -> bool {
        self.record(bytes);
        if self.memory.process.used() > self.memory.process.limit / 2 {
            self.memory
                .pressure_hook_once
                .call_once(|| MEMORY_PRESSURE_HOOK.get().into_iter().for_each(|hook| hook()));
        }
        let is_over_share = |ledger| bytes > self.holder_share(ledger) / self.part_count();
        self.memory.spilling_ledgers().any(|ledger| ledger.used() > ledger.limit && is_over_share(ledger))
    }

    fn record(&mut self, bytes: usize) {
        let growth = bytes.wrapping_sub(std::mem::replace(&mut self.used, bytes));
        if growth == 0 {
            return;
        }
        self.memory.ledgers().for_each(|ledger| ledger.add_usage(growth));

        let mut need = self.holder_usage.need.lock();
        let holder_bytes = self.holder_usage.used.fetch_add(growth, Ordering::Relaxed).wrapping_add(growth);
        let new_need = next_need(*need, holder_bytes);
        if new_need != *need {
            self.memory.ledgers().for_each(|ledger| ledger.replace_need(*need, new_need));
            *need = new_need;
        }
    }

    /// Like [`MemoryShare::check`], but cheap enough for every batch: it checks only after the
    /// [recorded](Self::is_too_large) usage has grown by a few MiB.
    ///
    /// # Errors
    /// When memory is nearly exhausted, or the holder grows beyond its job's memory limit.
    pub fn check_growth(&self, extra_bytes: usize) -> OperatorResult<()> {
        let used = self.holder_usage.used.load(Ordering::Relaxed);
        if used
            < self
                .holder_usage
                .lowest_since_check
                .fetch_min(used, Ordering::Relaxed)
                .saturating_add(CHECK_INTERVAL_BYTES)
        {
            return Ok(());
        }
        self.holder_usage.lowest_since_check.store(used, Ordering::Relaxed);
        self.check_job_limit(used, extra_bytes)?;
        self.check(extra_bytes)
    }

    /// Fails a holder that keeps growing beyond its share of a job's exceeded limit. The recorded usage may
    /// include `planned_bytes`, which spilling can still avoid.
    fn check_job_limit(&self, used: usize, planned_bytes: usize) -> OperatorResult<()> {
        let Some(job) = &self.memory.job else { return Ok(()) };
        let job_bytes = job.used().saturating_sub(planned_bytes);
        let holder_bytes = used.saturating_sub(planned_bytes);
        if job_bytes <= with_tolerance(job.limit).saturating_add(JOB_LIMIT_SLACK_BYTES)
            || holder_bytes <= with_tolerance(self.holder_share(job))
        {
            return Ok(());
        }
        Err(OperatorError::from(SqlState::OutOfMemory.error(format!(
            "out of memory: the job's state needs {} MiB, but its limit is {} MiB, and this operator cannot \
             spill its {} MiB. Raise {MEMORY_LIMIT_KEY}, and resume the job from its last checkpoint",
            job_bytes >> 20,
            job.limit >> 20,
            holder_bytes >> 20
        ))))
    }

    /// Checks that `extra_bytes` can be allocated, after the holder has spilled what it can.
    ///
    /// # Errors
    /// When memory is nearly exhausted and this holder uses at least the average of all holders. A smaller
    /// but still large holder fails when even less is free.
    pub fn check(&self, extra_bytes: usize) -> OperatorResult<()> {
        let memory = &self.memory;
        let Some(MemoryLimit { all, free }) =
            memory.is_large_enough_to_blame().then(memory.machine).flatten()
        else {
            return Ok(());
        };
        let used = self.holder_usage.used.load(Ordering::Relaxed);
        let reserve = all / RESERVE_DIVISOR;
        let is_at_least_average = used.saturating_mul(memory.process.holder_count()) >= memory.process.used();
        // Fail the largest holders first, and never a tiny one, which would free almost nothing.
        let needed = match is_at_least_average {
            true => extra_bytes as u64 + reserve,
            false if used as u64 >= reserve / 2 => extra_bytes as u64 + reserve / 2,
            false => 0,
        };
        if free >= needed {
            return Ok(());
        }

        let advice = match memory.process.limit {
            usize::MAX => "Enable spilling (state.backend.type must not be hashmap, and io.tmp.dirs must be \
                 writable)"
                .to_owned(),
            limit if limit >= memory.process.used() => {
                "Lower taskmanager.memory.managed.size so that more state is spilled".to_owned()
            }
            _ => format!(
                "The state cannot be spilled, because {} is full or all of the state is needed at \
                 once (docs/operations/operations.md, \"State and memory\"). Free disk space there",
                memory.directory.display()
            ),
        };
        Err(OperatorError::from(SqlState::OutOfMemory.error(format!(
            "out of memory: this operator holds {} MiB of state and needs more, but only {} of {} \
             MiB are free. {advice}, bound the state with table.exec.state.ttl, or give the process \
             more memory",
            used >> 20,
            free >> 20,
            all >> 20
        ))))
    }

    /// This part's fair share in bytes: the holder's share, divided by the number of its parts. Holders that
    /// need less than an equal share leave the rest to the others.
    pub fn part(&self) -> usize {
        self.memory.tightest(|ledger| self.holder_share(ledger)) / self.part_count()
    }

    /// The lower bound of [`MemoryShare::part`], for an allocation that cannot shrink when other holders grow.
    pub fn guaranteed_part(&self) -> usize {
        self.memory.tightest(|ledger| ledger.limit / ledger.holder_count()) / self.part_count()
    }

    fn holder_share(&self, ledger: &Ledger) -> usize {
        ledger.fair_share(*self.holder_usage.need.lock())
    }

    fn part_count(&self) -> usize {
        Arc::strong_count(&self.holder_usage).saturating_sub(1).max(1)
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.record(0);
        if Arc::strong_count(&self.holder_usage) == 1 {
            self.memory.ledgers().for_each(Ledger::remove_holder);
        }
    }
}

/// The bytes of a vector that must hold `len` values, assuming that growth doubles it. Vectors grow one at a
/// time, so the old allocation is not counted.
pub fn vector_bytes<T>(values: &Vec<T>, len: usize) -> usize {
    values.capacity() * size_of::<T>() * if len > values.capacity() { 2 } else { 1 }
}

/// The bytes of a hash table that must hold `len` entries. Growth counts the old allocation too, which exists
/// during the rehash.
pub fn table_bytes(bytes: usize, capacity: usize, len: usize) -> usize {
    bytes * if len > capacity { 3 } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holder_above_its_fair_share_spills_once_the_budget_is_exceeded() {
        let memory = Arc::new(StateMemory::new(1000, "/tmp"));
        let [mut small, mut large] = [(), ()].map(|()| MemoryShare::new(memory.clone()));
        assert!(!small.is_too_large(100) && !large.is_too_large(900), "both holders fit in the budget");
        assert!(!small.is_too_large(200) && large.is_too_large(900));
        assert!(!large.is_too_large(700));
        drop(small);
        assert_eq!(memory.used(), 700);
        assert!(!large.is_too_large(1000) && large.is_too_large(1001));
        drop(large);
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn pressure_hook_runs_once_at_half_of_the_budget() {
        // Thread-local, because tests on other threads trigger the process-wide hook too.
        thread_local!(static HOOK_CALLS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) });
        when_scarce(|| HOOK_CALLS.set(HOOK_CALLS.get() + 1));
        let mut share = MemoryShare::new(Arc::new(StateMemory::new(1000, "/tmp")));
        let call_counts = [500, 501, 100, 2000].map(|bytes| {
            share.is_too_large(bytes);
            HOOK_CALLS.get()
        });
        assert_eq!(call_counts, [0, 1, 1, 1]);
    }

    #[test]
    fn fair_share_is_divided_among_the_parts_of_a_holder() {
        let memory = Arc::new(StateMemory::new(1200, "/tmp"));
        let [mut other, holder] = [(), ()].map(|()| MemoryShare::new(memory.clone()));
        let [mut first, second, third] = [(), (), ()].map(|()| holder.beside());
        assert!(!other.is_too_large(700) && first.is_too_large(700));
        assert_eq!((other.part(), first.part()), (600, 200));
        drop((holder, second, third));
        assert_eq!((other.part(), first.part()), (600, 600));
        drop(first);
        assert_eq!(other.part(), 1200);
    }

    #[test]
    fn idle_and_small_holders_leave_their_share_to_the_large_ones() {
        let memory = Arc::new(StateMemory::new(1200, "/tmp"));
        let mut holders: Vec<_> = (0..100).map(|_| MemoryShare::new(memory.clone())).collect();
        let mut share_after = |holder: usize, bytes: usize| {
            holders[holder].is_too_large(bytes);
            holders[0].part()
        };
        assert_eq!(share_after(0, 1000), 1200);
        assert_eq!(share_after(1, 64), 1136);
        assert_eq!(share_after(2, 900), 568);
        assert_eq!(share_after(2, 300), 568, "a holder that has spilled retains its share");
        assert_eq!(share_after(2, 0), 1136);
        assert_eq!(holders[0].guaranteed_part(), 12);
    }

    #[test]
    fn job_beyond_its_limit_spills_and_then_fails_alone() {
        const MIB: usize = 1 << 20;
        let process = Arc::new(StateMemory::new(1000 * MIB, "/tmp").on(|| None));
        let job = process.for_job(StateLimits { memory_bytes: Some(100 << 20), disk_bytes: None });
        let mut limited = MemoryShare::new(job.clone());
        let mut neighbour = MemoryShare::new(process.clone());
        assert!(!limited.is_too_large(100 * MIB) && limited.is_too_large(110 * MIB));
        assert_eq!(limited.check_growth(0), Ok(()));

        assert!(limited.is_too_large(200 * MIB) && !neighbour.is_too_large(700 * MIB));
        let error = limited.check_growth(0).unwrap_err();
        assert!(!error.is_recoverable() && error.to_string().contains(MEMORY_LIMIT_KEY), "{error}");
        assert_eq!(neighbour.check_growth(0), Ok(()));
        assert_eq!((job.used(), process.used()), (200 * MIB, 900 * MIB));

        drop(limited);
        neighbour.is_too_large(970 * MIB);
        assert_eq!(job.limit() - job.used(), 30 * MIB, "a job has no more room than its process");
    }

    #[test]
    fn memory_exhaustion_fails_the_large_holder_but_not_a_small_one() {
        const MIB: usize = 1 << 20;
        static FREE: AtomicUsize = AtomicUsize::new(500 * MIB);
        let machine = || Some(MemoryLimit { all: 1000 << 20, free: FREE.load(Ordering::Relaxed) as u64 });
        let memory = Arc::new(StateMemory::new(100 * MIB, "/tmp").on(machine));
        let [mut small, mut large] = [(), ()].map(|()| MemoryShare::new(memory.clone()));
        let grow = |share: &mut MemoryShare, mib: usize, extra_mib: usize| {
            share.is_too_large(mib * MIB);
            share.check_growth(extra_mib * MIB)
        };
        assert_eq!((grow(&mut small, 10, 0), grow(&mut large, 400, 100)), (Ok(()), Ok(())));

        FREE.store(60 * MIB, Ordering::Relaxed);
        assert_eq!(grow(&mut small, 20, 20), Ok(()));
        assert_eq!(grow(&mut large, 400, 100), Ok(()), "the holder has not grown");
        let error = grow(&mut large, 410, 100).unwrap_err();
        assert!(!error.is_recoverable(), "a restart would need as much memory");
        assert!(
            error.to_string().contains("holds 410 MiB") && error.to_string().contains("60 of 1000 MiB"),
            "{error}"
        );

        FREE.store(10 * MIB, Ordering::Relaxed);
        assert_eq!(grow(&mut small, 25, 0), Ok(()), "failing a tiny holder would free nothing");
        assert!(grow(&mut small, 35, 0).is_err(), "a smaller holder fails when memory is nearly exhausted");

        drop(large);
        assert_eq!(grow(&mut small, 40, 0), Ok(()), "state within its budget is not blamed");
    }
}
