//! The main loop, which passes the baton, and the births and deaths of threads and processes.

mod calls;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use libc::c_int;
use streamkeeper_test_rounds::Random;

pub(crate) use self::calls::STOPPED_CALLS;
use self::calls::{Outcome, Wait, is_switch_point};
use crate::kernel::ThreadId;
use crate::kernel::descriptors::Poller;
use crate::kernel::process::{Process, SignalEffect};
use crate::kernel::seccomp::{Call, Listener, Reply};
use crate::kernel::vdso::StoredClocks;
use crate::network::{Host, Network, TEST_HOST};
use crate::scheduler::{Event, Scheduler, Thread, Time, Wakeup};

const HOST_VARIABLE: &str = "SIMULATED_HOST";

/// A run that takes longer has a wait without a timeout.
const MAX_RUN_TIME: Time = Duration::from_hours(1);

/// A thread that makes no call for this long, in real time, spins or blocks in a call that is not simulated.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// A live process of the simulation.
pub(crate) struct Member {
    pub(crate) process: Process,
    pub(crate) parent: ThreadId,
    pub(crate) host: Host,
    /// `None` before the command's `execve`.
    clocks: Option<StoredClocks>,
    /// When it gets `SIGALRM`.
    pub(crate) alarm: Option<Time>,
    /// Whether its last call was an `execve`. A new program's first call is `brk`.
    pub(crate) is_executing: bool,
    /// The thread whose `vfork` has created it. That resumes when this process executes a program or ends.
    suspended_parent: Option<ThreadId>,
}

impl Member {
    fn new(process: Process, parent: ThreadId, host: Host) -> Self {
        Self { process, parent, host, clocks: None, alarm: None, is_executing: false, suspended_parent: None }
    }
}

/// The `clone` whose child has yet to make its first call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Birth {
    pub(crate) parent: ThreadId,
    pub(crate) flags: c_int,
}

pub(crate) struct World {
    pub(crate) listener: Listener,
    pub(crate) scheduler: Scheduler,
    pub(crate) network: Network,
    /// The source of the processes' random bytes, and of storage latencies.
    pub(crate) random: Random,
    pub(crate) members: BTreeMap<ThreadId, Member>,
    /// The processes that have ended, until their parents have waited for them.
    pub(crate) zombies: Vec<Member>,
    pub(crate) birth: Option<Birth>,
    /// How far each host's wall clock is ahead, in milliseconds.
    pub(crate) skews: BTreeMap<Host, i64>,
    /// The directories that each host cannot use.
    pub(crate) broken_directories: Vec<(Host, PathBuf)>,
    /// The device of the run's own file system. No other file's time may be changed.
    pub(crate) disk_device: u64,
    root: ThreadId,
    /// The kernel gives the next thread the following id.
    newest_thread: ThreadId,
    /// The threads whose next call has not arrived.
    running: BTreeSet<ThreadId>,
    poller: Poller,
    /// Copies of the descriptors that each thread waits for.
    awaited: BTreeMap<ThreadId, Vec<File>>,
    trace: BufWriter<File>,
}

impl World {
    pub(crate) fn new(
        seed: u64,
        listener: Listener,
        root: Process,
        disk_device: u64,
        trace: File,
    ) -> io::Result<Self> {
        let mut world = Self {
            listener,
            scheduler: Scheduler::new(Random::for_stream(seed, 0)),
            network: Network::new(Random::for_stream(seed, 1))?,
            random: Random::for_stream(seed, 2),
            members: BTreeMap::new(),
            zombies: Vec::new(),
            birth: None,
            skews: BTreeMap::new(),
            broken_directories: Vec::new(),
            disk_device,
            root: root.id,
            newest_thread: root.id,
            running: [root.id].into(),
            poller: Poller::new()?,
            awaited: BTreeMap::new(),
            trace: BufWriter::new(trace),
        };
        world.scheduler.add(root.id, root.id);
        world.members.insert(root.id, Member::new(root, 1, TEST_HOST));
        Ok(world)
    }

    /// Runs until the command has ended.
    pub(crate) fn run(mut self) -> io::Result<()> {
        loop {
            let only_call = self.collect_calls()?;
            if !self.members.contains_key(&self.root) {
                return self.trace.flush();
            }
            let thread = match only_call {
                Some(call) if !is_switch_point(&call) => call.thread,
                _ => self.switch()?,
            };
            self.execute(thread)?;
        }
    }

    /// The process of a thread.
    pub(crate) fn member(&self, thread: ThreadId) -> &Member {
        &self.members[&self.scheduler.threads()[&thread].process]
    }

    pub(crate) fn member_mut(&mut self, thread: ThreadId) -> Option<&mut Member> {
        self.members.get_mut(&self.scheduler.threads().get(&thread)?.process)
    }

    /// Waits until no thread runs. Returns the call that has arrived, if it is the only one.
    fn collect_calls(&mut self) -> io::Result<Option<Call>> {
        let mut last_call = None;
        let mut call_count = 0;
        let mut silent_since = None;
        while !self.running.is_empty() || self.birth.is_some() {
            match self.listener.receive()? {
                Some(call) => {
                    self.on_call(call)?;
                    last_call = Some(call);
                    call_count += 1;
                }
                None => self.check_silent_threads(*silent_since.get_or_insert_with(Instant::now))?,
            }
        }
        let can_run = |call: &Call| {
            let thread = self.scheduler.threads().get(&call.thread);
            thread.is_some_and(|thread| !self.scheduler.paused.contains(&thread.process))
        };
        Ok(last_call.filter(|call| call_count == 1 && can_run(call)))
    }

    fn on_call(&mut self, call: Call) -> io::Result<()> {
        if !self.scheduler.threads().contains_key(&call.thread) {
            self.on_birth(call.thread)?;
        } else if self.birth.is_some() && !Path::new(&format!("/proc/{}", self.newest_thread + 1)).exists() {
            // The `clone` has failed, or a pending signal has restarted it.
            self.birth = None;
        }
        self.running.remove(&call.thread);
        self.scheduler.on_stopped(call);

        let Some(member) = self.member_mut(call.thread) else { return Ok(()) };
        if std::mem::take(&mut member.is_executing) && call.number == libc::SYS_brk {
            member.clocks = Some(StoredClocks::install(member.process.id)?);
            if let Some(host) = member.process.variable(HOST_VARIABLE)? {
                member.host = host.parse().map_err(io::Error::other)?;
            }
            let parent = member.suspended_parent.take();
            self.release_parent(parent);
        }
        Ok(())
    }

    fn on_birth(&mut self, thread: ThreadId) -> io::Result<()> {
        let birth =
            self.birth.take().ok_or_else(|| io::Error::other(format!("thread {thread} has no parent")))?;
        self.newest_thread = thread;
        let parent = self.member(birth.parent);
        let parent_process = parent.process.id;
        let host = parent.host;
        if birth.flags & libc::CLONE_THREAD != 0 {
            self.scheduler.add(thread, parent_process);
            return Ok(());
        }

        let clocks = parent.clocks.as_ref().map(|clocks| clocks.inherit(thread)).transpose()?;
        let suspended_parent = (birth.flags & libc::CLONE_VFORK != 0).then_some(birth.parent);
        if let Some(parent) = suspended_parent {
            self.running.remove(&parent);
        }
        self.scheduler.add(thread, thread);
        let member = Member::new(Process::open(thread)?, parent_process, host);
        self.members.insert(thread, Member { clocks, suspended_parent, ..member });
        Ok(())
    }

    /// Awaits the next call of a thread that returns from `vfork`, unless that has arrived.
    fn release_parent(&mut self, parent: Option<ThreadId>) {
        let threads = self.scheduler.threads();
        self.running.extend(parent.filter(|id| threads.get(id).is_some_and(|thread| thread.call.is_none())));
    }

    /// Notices a process that has crashed, and fails if a thread hangs.
    fn check_silent_threads(&mut self, since: Instant) -> io::Result<()> {
        let Some(&thread) = self.running.first() else { return Ok(()) };
        let process = &self.member(thread).process;
        if process.has_ended()? {
            return self.bury(process.id);
        }
        if since.elapsed() > STEP_TIMEOUT {
            let call = std::fs::read_to_string(format!("/proc/{thread}/syscall"))?;
            return Err(io::Error::other(format!("{} hangs in: {call}", describe(thread))));
        }
        Ok(())
    }

    /// Lets time pass until a thread can run, and chooses one.
    fn switch(&mut self) -> io::Result<ThreadId> {
        loop {
            let now = self.scheduler.now;
            if now > MAX_RUN_TIME {
                return Err(io::Error::other(format!("the command has not ended within {MAX_RUN_TIME:?}")));
            }
            self.ring_alarms()?;
            self.network.advance(now)?;
            for thread in self.poller.ready()? {
                self.stop_polling(thread as ThreadId)?;
                self.scheduler.wake(thread as ThreadId, Wakeup::Ready);
            }
            if let Some(thread) = self.scheduler.choose() {
                let number = self.scheduler.threads()[&thread].call.map_or(0, |call| call.number);
                writeln!(self.trace, "{} {thread} {number}", self.scheduler.now.as_nanos())?;
                return Ok(thread);
            }

            let alarms = self.members.values().filter_map(|member| member.alarm);
            let next = alarms.chain(self.scheduler.next_deadline()).chain(self.network.next_deadline()).min();
            let next = next.ok_or_else(|| io::Error::other("all threads wait for each other"))?;
            self.scheduler.now = now.max(next);
        }
    }

    fn ring_alarms(&mut self) -> io::Result<()> {
        let now = self.scheduler.now;
        let due = self
            .members
            .iter_mut()
            .filter_map(|(id, member)| member.alarm.take_if(|time| *time <= now).map(|_| *id));
        Vec::from_iter(due).into_iter().try_for_each(|id| self.signal(id, libc::SIGALRM))
    }

    /// Executes a thread's call, and resumes the thread unless the call waits.
    fn execute(&mut self, id: ThreadId) -> io::Result<()> {
        self.stop_polling(id)?;
        let thread = &self.scheduler.threads()[&id];
        let call = thread.call.ok_or_else(|| io::Error::other(format!("thread {id} has no call")))?;
        let Thread { wakeup, is_interrupted, process, .. } = *thread;

        let outcome = self.handle(&call, wakeup);
        let context = |error| io::Error::other(format!("call {} of {}: {error}", call.number, describe(id)));
        match outcome.map_err(context)? {
            // The call has killed its own process.
            _ if !self.members.contains_key(&process) => Ok(()),
            Outcome::Reply(reply) => self.resume(&call, reply),
            Outcome::Wait(wait) if is_interrupted && !wait.is_uninterruptible => {
                self.resume(&call, Reply::Fail(libc::EINTR))
            }
            Outcome::Wait(wait) => self.start_wait(id, wait),
            Outcome::ExitThread => self.exit_thread(&call),
            Outcome::ExitProcess => {
                self.listener.reply(&call, Reply::Execute).and_then(|()| self.bury(process))
            }
        }
    }

    fn resume(&mut self, call: &Call, reply: Reply) -> io::Result<()> {
        let monotonic = self.clock(call.thread, libc::CLOCK_MONOTONIC);
        let wall = self.clock(call.thread, libc::CLOCK_REALTIME);
        if let Some(clocks) = self.member_mut(call.thread).and_then(|member| member.clocks.as_mut()) {
            clocks.set(monotonic, wall)?;
        }
        self.scheduler.on_resumed(call.thread);
        self.running.insert(call.thread);
        self.listener.reply(call, reply)
    }

    fn start_wait(&mut self, thread: ThreadId, wait: Wait) -> io::Result<()> {
        for (file, events) in wait.descriptors {
            self.poller.add(file.as_fd(), events.into(), thread as u64)?;
            self.awaited.entry(thread).or_default().push(file);
        }
        let deadline = wait.timeout.map(|timeout| self.scheduler.now.saturating_add(timeout));
        self.scheduler.wait(thread, wait.event, deadline);
        Ok(())
    }

    fn stop_polling(&mut self, thread: ThreadId) -> io::Result<()> {
        let files = self.awaited.remove(&thread).unwrap_or_default();
        files.iter().try_for_each(|file| self.poller.remove(file.as_fd()))
    }

    fn exit_thread(&mut self, call: &Call) -> io::Result<()> {
        self.listener.reply(call, Reply::Execute)?;
        // The kernel has then cleared the word that a joining thread waits for.
        while self.member(call.thread).process.signal(call.thread, 0).is_ok() {
            std::thread::yield_now();
        }
        self.scheduler.remove(call.thread);
        self.scheduler.notify(Event::ThreadExit(call.thread), usize::MAX);
        Ok(())
    }

    /// Sends a signal to a thread, or to the process with that id.
    pub(crate) fn signal(&mut self, thread: ThreadId, signal: c_int) -> io::Result<()> {
        let Some(process) = self.scheduler.threads().get(&thread).map(|thread| thread.process) else {
            return Ok(());
        };
        if signal == libc::SIGSTOP {
            self.scheduler.paused.insert(process);
            return Ok(());
        }
        if signal == libc::SIGCONT {
            self.scheduler.paused.remove(&process);
            return Ok(());
        }

        let target = &self.members[&process].process;
        let effect = target.signal_effect(thread, signal)?;
        target.signal(thread, signal)?;
        match effect {
            SignalEffect::None => {}
            SignalEffect::Handled => self.scheduler.interrupt(thread),
            SignalEffect::Fatal => self.bury(process)?,
        }
        Ok(())
    }

    /// Waits for the end of a process that is ending, and notifies its parent.
    fn bury(&mut self, process: ThreadId) -> io::Result<()> {
        let Some(mut member) = self.members.remove(&process) else { return Ok(()) };
        member.process.wait_for_end()?;
        let threads = self.scheduler.threads().iter().filter(|(_, thread)| thread.process == process);
        for thread in Vec::from_iter(threads.map(|(id, _)| *id)) {
            self.stop_polling(thread)?;
            self.running.remove(&thread);
            self.scheduler.remove(thread);
        }
        self.scheduler.paused.remove(&process);
        self.release_parent(member.suspended_parent.take());

        let Some(parent) = self.members.get(&member.parent) else { return Ok(()) };
        if parent.process.signal_effect(member.parent, libc::SIGCHLD)? == SignalEffect::Handled {
            self.scheduler.interrupt(member.parent);
        }
        self.scheduler.notify(Event::ChildEnd(member.parent), usize::MAX);
        self.zombies.push(member);
        Ok(())
    }
}

fn describe(thread: ThreadId) -> String {
    let name = std::fs::read_to_string(format!("/proc/{thread}/comm")).unwrap_or_default();
    format!("thread {thread} ({})", name.trim())
}
