//! The `WindowAssigner` trait, and tumbling and sliding windows.

use std::time::Duration;

use streamkeeper_dataflow::base::time::{Clock, Timestamp};

use super::time_window::millis;
use super::{EventTimeTrigger, ProcessingTimeTrigger, TimeWindow, Trigger, Window};
use crate::error::Result;

/// The context of a [`WindowAssigner`].
pub struct WindowAssignerContext<'a> {
    pub(crate) clock: &'a dyn Clock,
}

impl WindowAssignerContext<'_> {
    /// Returns the current processing time, in milliseconds.
    pub fn current_processing_time(&self) -> Timestamp {
        self.clock.now_ms()
    }
}

/// Fixed-size windows that start at `offset` plus any multiple of `slide`. All values are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Aligned {
    /// The length of a window.
    pub size: i64,
    /// The interval between the starts of consecutive windows.
    pub slide: i64,
    /// The start time of any one window.
    pub offset: i64,
}

impl Aligned {
    /// Returns the start of the last window that contains `timestamp`.
    #[inline]
    pub fn last_start(&self, timestamp: Timestamp) -> Timestamp {
        TimeWindow::start_with_offset(timestamp, self.offset, self.slide)
    }

    /// Adds the windows that contain `timestamp` to `windows`, latest first.
    fn assign(&self, timestamp: Timestamp, windows: &mut Vec<TimeWindow>) {
        let mut start = self.last_start(timestamp);
        while start > timestamp.saturating_sub(self.size) {
            windows.push(TimeWindow::new(start, start.saturating_add(self.size)));
            start = start.saturating_sub(self.slide);
        }
    }

    fn check(&self) -> Result {
        if self.size < 1 || self.slide < 1 || self.offset >= self.slide {
            return Err(format!(
                "windows of {} ms every {} ms, offset {} ms: size and slide must be at least 1 ms, the offset less than the slide",
                self.size, self.slide, self.offset
            )
            .into());
        }
        Ok(())
    }
}

/// Aligned windows, and the conversion from a [`TimeWindow`] to the assigner's window type.
pub type AlignedAs<W> = (Aligned, fn(TimeWindow) -> W);

/// Assigns each record to zero or more windows.
pub trait WindowAssigner<T>: Clone + Send + Sync + 'static {
    /// The type of the windows.
    type Window: Window;
    /// The trigger that is used unless the job sets another.
    type DefaultTrigger: Trigger<T, Self::Window>;

    /// Adds the record's windows to `windows`, which is empty. The timestamp is `Timestamp::MIN` if the
    /// record has none.
    ///
    /// # Errors
    /// Fails, and thereby fails the task, if the record cannot be assigned.
    fn assign_windows(
        &self,
        element: &T,
        timestamp: Timestamp,
        context: &WindowAssignerContext<'_>,
        windows: &mut Vec<Self::Window>,
    ) -> Result;

    /// Returns the default trigger.
    fn default_trigger(&self) -> Self::DefaultTrigger;

    /// Returns whether the windows are in event time, so that the watermark ends them and decides which
    /// records are late.
    fn is_event_time(&self) -> bool;

    /// Returns whether the windows of a key can merge, as session windows do.
    fn is_merging(&self) -> bool {
        false
    }

    /// Returns the merged window, or `None` if the two windows stay separate.
    fn merge(&self, a: &Self::Window, b: &Self::Window) -> Option<Self::Window> {
        let _ = (a, b);
        None
    }

    /// Returns `Some` if [`WindowAssigner::assign_windows`] assigns exactly these event-time windows,
    /// regardless of the record's contents. The operator then stores state by window, which is faster.
    fn aligned(&self) -> Option<AlignedAs<Self::Window>> {
        None
    }

    /// Validates the assigner. Called when the operator is opened.
    ///
    /// # Errors
    /// Fails if the assigner's arguments are invalid.
    fn check(&self) -> Result {
        Ok(())
    }
}

/// Returns a record's event time, or an error if it has none.
pub(crate) fn event_time(timestamp: Timestamp) -> Result<Timestamp> {
    if timestamp == Timestamp::MIN {
        return Err("the record has no event time, which event-time windows require; call \
                    assign_timestamps_and_watermarks before the window, or use processing-time windows"
            .into());
    }
    Ok(timestamp)
}

macro_rules! fixed_windows {
    ($(#[$doc:meta])* $name:ident, $trigger:ident, $event_time:expr, |$timestamp:ident, $context:ident| $time:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy)]
        pub struct $name(Aligned);

        impl<T> WindowAssigner<T> for $name {
            type Window = TimeWindow;
            type DefaultTrigger = $trigger;

            fn assign_windows(
                &self,
                _: &T,
                $timestamp: Timestamp,
                $context: &WindowAssignerContext<'_>,
                windows: &mut Vec<TimeWindow>,
            ) -> Result {
                self.0.assign($time, windows);
                Ok(())
            }

            fn default_trigger(&self) -> $trigger {
                $trigger
            }

            fn is_event_time(&self) -> bool {
                $event_time
            }

            fn aligned(&self) -> Option<AlignedAs<TimeWindow>> {
                $event_time.then_some((self.0, |window| window))
            }

            fn check(&self) -> Result {
                self.0.check()
            }
        }
    };
}

macro_rules! tumbling_windows {
    ($name:ident) => {
        impl $name {
            /// Creates tumbling windows of the given size.
            pub fn of(size: Duration) -> Self {
                Self::with_offset(size, Duration::ZERO)
            }

            /// Creates tumbling windows that are shifted by `offset` from the Unix epoch. For example, days
            /// in UTC+8 have an offset of 16 hours.
            pub fn with_offset(size: Duration, offset: Duration) -> Self {
                Self(Aligned { size: millis(size), slide: millis(size), offset: millis(offset) })
            }
        }
    };
}

macro_rules! sliding_windows {
    ($name:ident) => {
        impl $name {
            /// Creates windows of the given size that start every `slide`.
            pub fn of(size: Duration, slide: Duration) -> Self {
                Self::with_offset(size, slide, Duration::ZERO)
            }

            /// Creates windows of the given size that start every `slide`, shifted by `offset` from the Unix
            /// epoch.
            pub fn with_offset(size: Duration, slide: Duration, offset: Duration) -> Self {
                Self(Aligned { size: millis(size), slide: millis(slide), offset: millis(offset) })
            }
        }
    };
}

fixed_windows! {
    /// Fixed-size, non-overlapping event-time windows. Each record belongs to exactly one.
    ///
    /// ```
    /// use std::time::Duration;
    /// use streamkeeper_datastream::window::TumblingEventTimeWindows;
    ///
    /// let hours = TumblingEventTimeWindows::of(Duration::from_secs(3600));
    /// ```
    TumblingEventTimeWindows, EventTimeTrigger, true, |timestamp, _context| event_time(timestamp)?
}
tumbling_windows!(TumblingEventTimeWindows);

fixed_windows! {
    /// Fixed-size, non-overlapping processing-time windows. Each record belongs to exactly one.
    TumblingProcessingTimeWindows, ProcessingTimeTrigger, false, |_timestamp, context| context.current_processing_time()
}
tumbling_windows!(TumblingProcessingTimeWindows);

fixed_windows! {
    /// Fixed-size, overlapping event-time windows. Each record belongs to `size / slide` of them.
    ///
    /// ```
    /// use std::time::Duration;
    /// use streamkeeper_datastream::window::SlidingEventTimeWindows;
    ///
    /// let last_hour_every_minute = SlidingEventTimeWindows::of(Duration::from_secs(3600), Duration::from_secs(60));
    /// ```
    SlidingEventTimeWindows, EventTimeTrigger, true, |timestamp, _context| event_time(timestamp)?
}
sliding_windows!(SlidingEventTimeWindows);

fixed_windows! {
    /// Fixed-size, overlapping processing-time windows. Each record belongs to `size / slide` of them.
    SlidingProcessingTimeWindows, ProcessingTimeTrigger, false, |_timestamp, context| context.current_processing_time()
}
sliding_windows!(SlidingProcessingTimeWindows);
