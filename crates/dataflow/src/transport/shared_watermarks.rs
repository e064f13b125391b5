//! Passes the watermarks of a wide edge to the consumers in the same process, without a message per channel.
//!
//! Each producer publishes its watermark in one place, and a consumer reads it from there when their channel is empty.
//! The producers share one schedule for waking the consumers. The number of wake-ups thus depends neither on the
//! parallelism nor on the rate of watermarks.
//!
//! Invariant: a consumer sees a published watermark only after all elements that were sent before it. The producer
//! still sends the watermark through the channel before any later element.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::channel::{Receiver, Signal};
use crate::base::error::OperatorResult;
use crate::base::time::{MIN_WATERMARK, Timestamp};
use crate::data::element::{Control, Element};

/// Each consumer adds this much to the interval between wake-ups, up to the buffer timeout.
const WAKE_INTERVAL_PER_CONSUMER: Duration = Duration::from_millis(1);

/// The latest watermarks of an edge's producers.
pub(super) struct SharedWatermarks {
    watermarks: Box<[AtomicI64]>,
    consumers: Vec<Arc<Signal>>,
    wake_interval: Duration,
    next_wake_up: Mutex<WakeUp>,
}

/// A scheduled wake-up of all consumers.
#[derive(Debug, Clone, Copy)]
pub(super) struct WakeUp {
    round: u64,
    pub(super) due: Instant,
}

impl SharedWatermarks {
    pub(super) fn new(
        producers: usize,
        consumers: Vec<Arc<Signal>>,
        buffer_timeout: Duration,
        now: Instant,
    ) -> Self {
        Self {
            watermarks: (0..producers).map(|_| AtomicI64::new(MIN_WATERMARK)).collect(),
            wake_interval: buffer_timeout.min(WAKE_INTERVAL_PER_CONSUMER * consumers.len() as u32),
            consumers,
            next_wake_up: Mutex::new(WakeUp { round: 0, due: now }),
        }
    }

    /// Publishes a watermark. The producer must have sent all earlier rows, and must pass the result to
    /// [`Self::wake`] when it is due.
    pub(super) fn publish(&self, producer: usize, watermark: Timestamp) -> WakeUp {
        self.watermarks[producer].store(watermark, Ordering::Release);
        *self.next_wake_up.lock()
    }

    /// Wakes the consumers, unless another producer has already carried out this wake-up.
    pub(super) fn wake(&self, wake_up: WakeUp, now: Instant) {
        let mut next = self.next_wake_up.lock();
        if next.round != wake_up.round {
            return;
        }
        *next = WakeUp { round: wake_up.round + 1, due: now + self.wake_interval };
        drop(next);

        self.consumers.iter().for_each(|consumer| consumer.notify());
    }

    /// Adds the published watermarks of `producer` to the elements of its channel.
    pub(super) fn attach<B: 'static>(
        self: &Arc<Self>,
        producer: usize,
        channel: Box<dyn Receiver<B>>,
    ) -> Box<dyn Receiver<B>> {
        Box::new(WatermarkReceiver { channel, shared: self.clone(), producer, watermark: MIN_WATERMARK })
    }
}

struct WatermarkReceiver<B> {
    channel: Box<dyn Receiver<B>>,
    shared: Arc<SharedWatermarks>,
    producer: usize,
    /// The highest watermark that was returned.
    watermark: Timestamp,
}

impl<B> Receiver<B> for WatermarkReceiver<B> {
    fn receive(&mut self) -> OperatorResult<Option<Element<B>>> {
        // Load the watermark first: if the channel is empty afterwards, all rows before it have been received.
        let published = self.shared.watermarks[self.producer].load(Ordering::Acquire);

        let element = match self.channel.receive()? {
            None if published > self.watermark => Some(Element::Control(Control::Watermark(published))),
            element => element,
        };
        if let Some(Element::Control(Control::Watermark(watermark))) = element {
            self.watermark = self.watermark.max(watermark);
        }
        Ok(element)
    }
}
