//! Non-blocking channels between two tasks, bounded in bytes. This module has the in-process channels; those
//! to other processes are in [`crate::transport::network`].
//!
//! Invariants: a push always succeeds, and a task runs a producing step only if [`Sender::has_room`] holds
//! before it. A channel therefore holds at most its capacity plus the output of one step, and a task never
//! blocks inside a channel. Elements arrive in the order in which they were sent. [`InFlight`] decides how
//! much of the capacity is used.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use super::in_flight::InFlight;
use crate::base::error::OperatorResult;
use crate::base::monotonic;
use crate::data::batch::Rows;
use crate::data::element::Element;

/// Wakes a waiting task when input, output capacity or a mailbox message becomes available.
#[derive(Debug, Default)]
pub struct Signal {
    state: Mutex<SignalState>,
    condvar: Condvar,
}

#[derive(Debug, Default)]
struct SignalState {
    is_notified: bool,
    waiter_count: usize,
    /// From this time on, the task needs no wake-up, because its deadline is near.
    muted_from: Option<Instant>,
}

impl Signal {
    /// Wakes the task, now or when it next waits.
    pub fn notify(&self) {
        let mut state = self.state.lock();
        let is_muted = || state.muted_from.is_some_and(|from| from <= Instant::now());
        let must_wake = !state.is_notified && state.waiter_count > 0 && !is_muted();
        state.is_notified = true;

        // The woken thread often preempts this one, and would then block on the mutex.
        drop(state);
        if must_wake {
            self.condvar.notify_one();
        }
    }

    /// Consumes a pending notification without waiting.
    pub(crate) fn take(&self) -> bool {
        std::mem::take(&mut self.state.lock().is_notified)
    }

    /// Like [`Self::wait`], but sleeps through the notifications during `muted`, and returns at its end.
    pub(crate) fn wait_through(&self, muted: Range<Instant>, deadline: Option<Instant>) {
        self.state.lock().muted_from = Some(muted.start);
        self.wait(Some(deadline.map_or(muted.end, |deadline| deadline.min(muted.end))));
        self.state.lock().muted_from = None;
    }

    /// Waits for a notification, or until `deadline`.
    pub fn wait(&self, deadline: Option<Instant>) {
        let mut state = self.state.lock();
        state.waiter_count += 1;
        while !state.is_notified {
            match deadline {
                None => self.condvar.wait(&mut state),
                Some(deadline) => {
                    let Some(left) = deadline.checked_duration_since(Instant::now()) else { break };
                    self.condvar.wait_for(&mut state, left);
                }
            }
        }
        state.waiter_count -= 1;
        state.is_notified = false;
    }
}

/// The producer's end of a channel.
pub trait Sender<B>: Send {
    /// Sends an element without blocking.
    ///
    /// # Errors
    /// When the element cannot be encoded, or the connection to the consumer's process is lost (recoverable).
    fn send(&mut self, element: Element<B>) -> OperatorResult<()>;

    /// Whether the channel has capacity, so that the producer may take another step.
    fn has_room(&self) -> bool;

    /// Backpressures the producer until the consumer has received everything that was sent.
    fn block_until_empty(&mut self) {}

    /// Checks that the sent elements can still be delivered. Called by a producer that has finished sending.
    ///
    /// # Errors
    /// When the connection to the consumer's process is lost (recoverable).
    fn check_connection(&self) -> OperatorResult<()> {
        Ok(())
    }
}

/// The consumer's end of a channel.
pub(crate) trait Receiver<B>: Send {
    /// Returns the next element, if there is one.
    ///
    /// # Errors
    /// When a frame is corrupt, or the connection to the producer's process is lost (recoverable).
    fn receive(&mut self) -> OperatorResult<Option<Element<B>>>;
}

/// Elements that carry no rows count as this many bytes, so that they are bounded too.
const CONTROL_BYTES: usize = 64;

struct Queue<B> {
    elements: VecDeque<Element<B>>,
    in_flight: InFlight,
}

struct SharedChannel<B> {
    queue: Mutex<Queue<B>>,
    producer: Arc<Signal>,
    consumer: Arc<Signal>,
}

/// Creates an in-process channel, which moves batches without serializing them.
pub(crate) fn in_memory<B: Rows + Send>(
    capacity_bytes: usize,
    producer: Arc<Signal>,
    consumer: Arc<Signal>,
) -> (Box<dyn Sender<B>>, Box<dyn Receiver<B>>) {
    let in_flight = InFlight::new(capacity_bytes as u64);
    let queue = Mutex::new(Queue { elements: VecDeque::new(), in_flight });
    let shared = Arc::new(SharedChannel { queue, producer, consumer });
    (Box::new(MemorySender(shared.clone())), Box::new(MemoryReceiver(shared)))
}

struct MemorySender<B>(Arc<SharedChannel<B>>);
struct MemoryReceiver<B>(Arc<SharedChannel<B>>);

fn accounted_bytes<B: Rows>(element: &Element<B>) -> u64 {
    let bytes = match element {
        Element::Batch(batch) => batch.num_bytes() + CONTROL_BYTES,
        _ => CONTROL_BYTES,
    };
    bytes as u64
}

impl<B: Rows + Send> Sender<B> for MemorySender<B> {
    fn send(&mut self, element: Element<B>) -> OperatorResult<()> {
        let bytes = accounted_bytes(&element);
        let now = monotonic::now();
        let was_empty = {
            let mut queue = self.0.queue.lock();
            let was_empty = queue.elements.is_empty();
            queue.in_flight.sent(bytes, now);
            queue.elements.push_back(element);
            was_empty
        };
        if was_empty {
            self.0.consumer.notify();
        }
        Ok(())
    }

    fn has_room(&self) -> bool {
        self.0.queue.lock().in_flight.has_room()
    }

    fn block_until_empty(&mut self) {
        self.0.queue.lock().in_flight.block_until_empty();
    }
}

impl<B: Rows + Send> Receiver<B> for MemoryReceiver<B> {
    fn receive(&mut self) -> OperatorResult<Option<Element<B>>> {
        let mut queue = self.0.queue.lock();
        let Some(element) = queue.elements.pop_front() else { return Ok(None) };
        let has_regained_room = queue.in_flight.taken(accounted_bytes(&element), monotonic::now());
        debug_assert!(
            !queue.elements.is_empty() || queue.in_flight.is_empty(),
            "an empty channel counts {:?}",
            queue.in_flight
        );
        drop(queue);
        if has_regained_room {
            self.0.producer.notify();
        }
        Ok(Some(element))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::data::batch::Records;
    use crate::data::element::Control;

    #[test]
    fn full_channel_backpressures_until_the_consumer_receives_an_element() {
        let producer = Arc::new(Signal::default());
        let consumer = Arc::new(Signal::default());
        let (mut sender, mut receiver) = in_memory::<Records<u64>>(100, producer.clone(), consumer);
        assert!(sender.has_room());
        sender.send(Element::Batch(Records::new(vec![7; 100], vec![0; 100]))).expect("the receiver is alive");
        assert!(!sender.has_room(), "one oversized batch fills the channel");
        assert!(matches!(receiver.receive(), Ok(Some(Element::Batch(b))) if b.values.len() == 100));
        assert!(sender.has_room());
        producer.wait(None);
        for n in 0..2 {
            sender.send(Element::Control(Control::Watermark(n))).expect("the receiver is alive");
        }
        assert!(!sender.has_room(), "control elements are bounded too");
    }

    #[test]
    fn muted_wait_ends_with_its_period_and_other_notifications_end_it_at_once() {
        let hour = Duration::from_secs(3600);
        let notified_during = |muted: Range<Instant>| {
            let signal = Signal::default();
            std::thread::scope(|scope| {
                let waiter = scope.spawn(|| signal.wait_through(muted, None));
                while signal.state.lock().waiter_count == 0 && !waiter.is_finished() {
                    std::thread::yield_now();
                }
                signal.notify();
            });
        };

        let start = Instant::now();
        notified_during(start + hour..start + 2 * hour);
        let end = Instant::now() + Duration::from_millis(20);
        notified_during(start..end);
        assert!(Instant::now() >= end);
    }

    #[test]
    fn wait_ends_at_its_deadline_and_a_notification_is_not_lost() {
        let signal = Signal::default();
        signal.wait(Some(Instant::now()));
        signal.notify();
        signal.wait(None);
    }
}
