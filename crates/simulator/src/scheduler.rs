//! The stopped threads, what they wait for, and which one runs next. A pure state machine, which also has the clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use streamkeeper_test_rounds::Random;

use crate::kernel::ThreadId;
use crate::kernel::seccomp::Call;

/// The virtual time since the start of the run.
pub(crate) type Time = Duration;

/// The most that a thread switch takes, in nanoseconds.
const MAX_SWITCH_NS: usize = 20_000;

/// One in this many switches stalls its thread, as a busy machine does. That widens the windows of races.
const STALL_PERIOD: usize = 500;
const MAX_STALL_US: usize = 30_000;

/// An event that ends a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    /// A futex is woken. A shared one has no process.
    Futex { process: Option<ThreadId>, address: u64 },
    /// This thread has exited.
    ThreadExit(ThreadId),
    /// A child of this process has ended.
    ChildEnd(ThreadId),
}

/// Why a call is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wakeup {
    /// The thread has just made the call.
    First,
    Ready,
    TimedOut,
}

#[derive(Debug)]
pub(crate) struct Thread {
    pub(crate) process: ThreadId,
    /// `None` while the thread runs.
    pub(crate) call: Option<Call>,
    pub(crate) wakeup: Wakeup,
    /// The deadline of the call. It is set by its first wait.
    pub(crate) deadline: Option<Time>,
    /// Whether a signal is pending, which ends any wait.
    pub(crate) is_interrupted: bool,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Runnable,
    Stalled(Time),
    Waiting(Option<Event>),
}

pub(crate) struct Scheduler {
    pub(crate) now: Time,
    random: Random,
    threads: BTreeMap<ThreadId, Thread>,
    runnable: BTreeSet<ThreadId>,
    timers: BTreeSet<(Time, ThreadId)>,
    waiters: BTreeSet<(Event, ThreadId)>,
    /// The processes whose threads do not run, although they are runnable.
    pub(crate) paused: BTreeSet<ThreadId>,
}

impl Scheduler {
    pub(crate) fn new(random: Random) -> Self {
        Self {
            now: Time::ZERO,
            random,
            threads: BTreeMap::new(),
            runnable: BTreeSet::new(),
            timers: BTreeSet::new(),
            waiters: BTreeSet::new(),
            paused: BTreeSet::new(),
        }
    }

    pub(crate) fn threads(&self) -> &BTreeMap<ThreadId, Thread> {
        &self.threads
    }

    /// Adds a thread that is running.
    pub(crate) fn add(&mut self, id: ThreadId, process: ThreadId) {
        let thread = Thread {
            process,
            call: None,
            wakeup: Wakeup::First,
            deadline: None,
            is_interrupted: false,
            state: State::Running,
        };
        self.threads.insert(id, thread);
    }

    pub(crate) fn remove(&mut self, id: ThreadId) {
        self.set_state(id, State::Running);
        self.threads.remove(&id);
    }

    /// Records that a thread has stopped in a call.
    pub(crate) fn on_stopped(&mut self, call: Call) {
        if let Some(thread) = self.threads.get_mut(&call.thread) {
            debug_assert_eq!(thread.state, State::Running);
            thread.call = Some(call);
        }
        self.set_state(call.thread, State::Runnable);
    }

    /// Records that a thread's call has ended.
    pub(crate) fn on_resumed(&mut self, id: ThreadId) {
        let Some(process) = self.threads.get(&id).map(|thread| thread.process) else { return };
        self.remove(id);
        self.add(id, process);
    }

    /// Makes a thread wait for an event, for its deadline, or to be [woken](Self::wake).
    pub(crate) fn wait(&mut self, id: ThreadId, event: Option<Event>, deadline: Option<Time>) {
        if let Some(thread) = self.threads.get_mut(&id) {
            thread.deadline = thread.deadline.or(deadline);
        }
        self.set_state(id, State::Waiting(event));
    }

    /// Ends a thread's wait, if it has one.
    pub(crate) fn wake(&mut self, id: ThreadId, wakeup: Wakeup) {
        let Some(thread) = self.threads.get_mut(&id) else { return };
        if matches!(thread.state, State::Waiting(_)) {
            thread.wakeup = wakeup;
            self.set_state(id, State::Runnable);
        }
    }

    /// Wakes up to `limit` of an event's waiters, at random, and returns their number.
    pub(crate) fn notify(&mut self, event: Event, limit: usize) -> usize {
        let mut waiters =
            Vec::from_iter(self.waiters.range((event, 0)..(event, ThreadId::MAX)).map(|(_, id)| *id));
        if waiters.len() > limit {
            self.random.shuffle(&mut waiters);
            waiters.truncate(limit);
        }
        waiters.iter().for_each(|id| self.wake(*id, Wakeup::Ready));
        waiters.len()
    }

    /// Records that a signal is pending for a thread.
    pub(crate) fn interrupt(&mut self, id: ThreadId) {
        if let Some(thread) = self.threads.get_mut(&id) {
            thread.is_interrupted = true;
        }
        self.wake(id, Wakeup::Ready);
    }

    /// The time of the next timer.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|(time, _)| *time)
    }

    /// Chooses the next thread, if any can run now.
    pub(crate) fn choose(&mut self) -> Option<ThreadId> {
        while let Some(&(time, id)) = self.timers.first()
            && time <= self.now
        {
            self.wake(id, Wakeup::TimedOut);
            self.set_state(id, State::Runnable);
        }

        loop {
            let can_run = |id: &ThreadId| !self.paused.contains(&self.threads[id].process);
            let candidates = Vec::from_iter(self.runnable.iter().copied().filter(can_run));
            if candidates.is_empty() {
                return None;
            }
            let id = self.random.pick(&candidates);
            if !self.random.one_in(STALL_PERIOD) {
                self.now += Duration::from_nanos(self.random.below(MAX_SWITCH_NS) as u64);
                return Some(id);
            }
            let stall = Duration::from_micros(self.random.between(1, MAX_STALL_US) as u64);
            self.set_state(id, State::Stalled(self.now + stall));
        }
    }

    /// Moves a thread between the indexes.
    fn set_state(&mut self, id: ThreadId, state: State) {
        let Some(thread) = self.threads.get_mut(&id) else { return };
        let timer = |state| match state {
            State::Stalled(until) => Some((until, id)),
            State::Waiting(_) => thread.deadline.map(|deadline| (deadline, id)),
            State::Running | State::Runnable => None,
        };

        self.runnable.remove(&id);
        if let Some(timer) = timer(thread.state) {
            self.timers.remove(&timer);
        }
        if let State::Waiting(Some(event)) = thread.state {
            self.waiters.remove(&(event, id));
        }

        self.timers.extend(timer(state));
        match state {
            State::Runnable => drop(self.runnable.insert(id)),
            State::Waiting(Some(event)) => drop(self.waiters.insert((event, id))),
            _ => {}
        }
        thread.state = state;
    }
}
