//! The life cycle of a task, one step at a time: it opens its operators, runs, and after a rescale may
//! continue as another subtask.
//!
//! The caller does the waiting between steps: a thread in production, a seeded scheduler in a simulation.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use super::{ExpectedStep, Reassignment, Step, TaskBody, TaskEvent, TaskFactory, TaskSetup};
use crate::api::interrupt::control::TaskControl;
use crate::base::error::OperatorResult;
use crate::base::ids::TaskId;
use crate::spill::limits::DiskQuota;

/// When a task wants its next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Schedule {
    Now,
    /// Run when the task's signal is notified, or at the deadline.
    OnSignal(Option<Instant>),
    /// Like `OnSignal`, but preferably once all rows of the sources' next step have arrived.
    AfterArrivals(ExpectedStep),
    /// The task has exited.
    Never,
}

enum Phase {
    /// The task has yet to open its operators. If it was reassigned, the second field holds the operators to
    /// reuse.
    Opening(Box<TaskSetup>, Option<Box<dyn Any>>),
    Running(Box<dyn TaskBody>),
    Exited,
}

/// Drives one task. It stays on the thread that created it, as its operators do.
pub(crate) struct TaskDriver {
    pub(crate) id: TaskId,
    pub(crate) factory: TaskFactory,
    pub(crate) control: Arc<TaskControl>,
    phase: Phase,
}

impl TaskDriver {
    pub(crate) fn new(factory: TaskFactory, setup: TaskSetup) -> Self {
        Self::opening(factory, setup, None)
    }

    fn opening(factory: TaskFactory, setup: TaskSetup, operators: Option<Box<dyn Any>>) -> Self {
        debug_assert!(setup.id.subtask < setup.parallelism, "{:?} exceeds the parallelism", setup.id);
        debug_assert!(
            setup.kept.0.is_empty() || operators.is_some(),
            "only reused operators retain key groups"
        );

        let id = setup.id;
        let control = setup.mailbox.control.clone();
        Self { id, factory, control, phase: Phase::Opening(Box::new(setup), operators) }
    }

    /// Takes one step. After an error the task has exited.
    pub(crate) fn step(&mut self) -> OperatorResult<Schedule> {
        match std::mem::replace(&mut self.phase, Phase::Exited) {
            Phase::Opening(setup, operators) => {
                DiskQuota::set_current(setup.memory.disk_quota());
                let events = setup.events.clone();
                self.phase = Phase::Running((self.factory.body)(*setup, operators)?);
                tracing::info!("task started");
                events(TaskEvent::Running(self.id));
                Ok(Schedule::Now)
            }
            Phase::Running(mut body) => {
                let schedule = match body.step()? {
                    Step::Continue => Schedule::Now,
                    Step::Wait(deadline) => Schedule::OnSignal(deadline),
                    Step::AwaitArrivals(expected) => Schedule::AfterArrivals(expected),
                    Step::Exit => return Ok(Schedule::Never),
                    Step::Reassign(reassignment) => {
                        let Reassignment { factory, setup } = *reassignment;
                        *self = Self::opening(factory, setup, Some(body.into_operators()));
                        return Ok(Schedule::Now);
                    }
                };
                self.phase = Phase::Running(body);
                Ok(schedule)
            }
            Phase::Exited => Ok(Schedule::Never),
        }
    }
}
