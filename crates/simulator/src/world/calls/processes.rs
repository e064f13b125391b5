//! Starts, signals and awaits threads and processes.

use std::io;

use super::{EXECUTE, Outcome, SUCCESS, Wait, value};
use crate::kernel::ThreadId;
use crate::kernel::seccomp::Call;
use crate::scheduler::{Event, Wakeup};
use crate::world::{Birth, Member, World};

/// Each host has two cores, whatever the machine has.
const CORE_MASK: u64 = 0b11;

impl World {
    pub(super) fn clone(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        let flags = match call.number {
            libc::SYS_clone => call.int(0),
            libc::SYS_vfork => libc::CLONE_VFORK,
            _ => 0,
        };
        self.birth = Some(Birth { parent: call.thread, flags });
        Ok(EXECUTE)
    }

    pub(super) fn execute_program(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        if let Some(member) = self.member_mut(call.thread) {
            member.is_executing = true;
        }
        Ok(EXECUTE)
    }

    pub(super) fn exit(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        Ok(if call.number == libc::SYS_exit { Outcome::ExitThread } else { Outcome::ExitProcess })
    }

    pub(super) fn wait_for_child(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        let (child, options) = match call.number {
            libc::SYS_wait4 => (call.int(0), call.int(2)),
            _ if call.int(0) == libc::P_PID.cast_signed() => (call.int(1), call.int(3)),
            _ => (-1, call.int(3)),
        };
        self.zombies.retain(|zombie| zombie.process.signal(zombie.process.id, 0).is_ok());

        let parent = self.member(call.thread).process.id;
        let is_awaited =
            |member: &Member| member.parent == parent && (child <= 0 || member.process.id == child);
        if options & libc::WNOHANG != 0
            || self.zombies.iter().any(is_awaited)
            || !self.members.values().any(is_awaited)
        {
            return Ok(EXECUTE);
        }
        Ok(Outcome::Wait(Wait { event: Some(Event::ChildEnd(parent)), ..Wait::default() }))
    }

    pub(super) fn kill(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        let (target, signal) = match call.number {
            libc::SYS_kill => (call.int(0), call.int(1)),
            _ => (call.int(1), call.int(2)),
        };
        let targets: Vec<ThreadId> = if target > 0 {
            self.scheduler.threads().get(&target).map(|_| target).into_iter().collect()
        } else {
            let group = if target == 0 { self.member(call.thread).process.group() } else { -target };
            self.members
                .iter()
                .filter(|(_, member)| member.process.group() == group)
                .map(|(id, _)| *id)
                .collect()
        };
        if signal == 0 {
            return Ok(EXECUTE);
        }
        targets.into_iter().try_for_each(|target| self.signal(target, signal))?;
        Ok(SUCCESS)
    }

    pub(super) fn count_cores(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        self.member(call.thread).process.write_words(call.arguments[2], [CORE_MASK])?;
        Ok(value(size_of_val(&CORE_MASK) as i64))
    }
}
