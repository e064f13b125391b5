//! Runs an executor and its tasks without threads: the caller decides which of them takes the next step.
//! Deterministic simulations of the data plane use it together with [`monotonic::simulate`].

use std::sync::mpsc;
use std::time::Instant;

use super::{Event, ExecutorLoop, ExecutorSetup, TaskExecutor};
use crate::base::ids::TaskId;
use crate::base::monotonic;
use crate::task::driver::{Schedule, TaskDriver};
use crate::task::{ExpectedStep, TaskEvent};

/// The event loop behind a [`TaskExecutor`].
pub struct SteppedExecutor {
    runner: ExecutorLoop,
    inbox: mpsc::Receiver<Event>,
}

impl SteppedExecutor {
    /// Creates an executor without tasks, and the handle that sends it orders.
    pub fn new(setup: ExecutorSetup) -> (TaskExecutor, Self) {
        let (events, inbox) = mpsc::channel();
        let mut runner = ExecutorLoop::new(setup, events.clone());
        runner.unscheduled_tasks = Some(Vec::new());
        (TaskExecutor { events, thread: None }, Self { runner, inbox })
    }

    /// Handles the next event. Returns whether there was one.
    pub fn step(&mut self) -> bool {
        self.runner.report_blocked_tasks();
        self.inbox.try_recv().is_ok_and(|event| self.runner.on_event(event).is_continue())
    }

    /// When the executor needs its next step, even without an event.
    pub fn deadline(&self) -> Option<Instant> {
        self.runner.next_due()
    }

    /// The tasks that were deployed since the last call, for the caller to schedule.
    pub fn take_tasks(&mut self) -> impl Iterator<Item = SteppedTask> {
        let events = &self.runner.events;
        self.runner.unscheduled_tasks.iter_mut().flat_map(std::mem::take).map(|(graph, setup)| SteppedTask {
            driver: TaskDriver::new(graph.task_factory(setup.id.vertex), setup),
            schedule: Schedule::Now,
            events: events.clone(),
        })
    }
}

/// The simulated thread of a task.
pub struct SteppedTask {
    driver: TaskDriver,
    schedule: Schedule,
    events: mpsc::Sender<Event>,
}

impl SteppedTask {
    /// The task's current id, which a reassignment changes.
    pub fn id(&self) -> TaskId {
        self.driver.id
    }

    /// Whether the task's thread would be runnable. A waiting task runs only after a notification or at its
    /// deadline. A lost wake-up therefore hangs the task in a simulation, as it would in production.
    pub fn is_runnable(&mut self) -> bool {
        if let Schedule::OnSignal(deadline) | Schedule::AfterArrivals(ExpectedStep { deadline, .. }) =
            self.schedule
            && (self.driver.control.signal().take()
                || deadline.is_some_and(|deadline| deadline <= monotonic::now()))
        {
            self.schedule = Schedule::Now;
        }
        self.schedule == Schedule::Now
    }

    /// When the task wakes without a notification.
    pub fn deadline(&self) -> Option<Instant> {
        match self.schedule {
            Schedule::OnSignal(deadline) | Schedule::AfterArrivals(ExpectedStep { deadline, .. }) => deadline,
            Schedule::Now | Schedule::Never => None,
        }
    }

    /// Whether the task has exited.
    pub fn has_exited(&self) -> bool {
        self.schedule == Schedule::Never
    }

    /// Takes one step if the task is runnable. Returns whether a step was taken.
    pub fn step(&mut self) -> bool {
        if !self.is_runnable() {
            return false;
        }
        let outcome = self.driver.step();
        self.schedule = *outcome.as_ref().unwrap_or(&Schedule::Never);
        if self.has_exited() {
            let exited = TaskEvent::Exited { task: self.driver.id, failure: outcome.err() };
            // Ignore a failed send: the executor has exited, and has then cancelled the task.
            let _ = self.events.send(Event::Task(exited));
        }
        true
    }
}
