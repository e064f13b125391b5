//! Evictors, which remove records from a window when it fires.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::time::Timestamp;

use super::Window;
use super::time_window::millis;

/// A record of a window, with its event time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimestampedValue<T> {
    /// The record.
    pub value: T,
    /// The event time in milliseconds, or `Timestamp::MIN` if the record has none.
    pub timestamp: Timestamp,
}

/// Removes records from a window when it fires, before or after the window function. Records are in arrival
/// order, and evicted ones are also gone for later firings. A window with an evictor buffers all its records.
pub trait Evictor<T, W: Window>: Clone + Send + Sync + 'static {
    /// Evicts records before the window function runs.
    fn evict_before(&mut self, elements: &mut Vec<TimestampedValue<T>>, window: &W);

    /// Evicts records after the window function has run.
    fn evict_after(&mut self, elements: &mut Vec<TimestampedValue<T>>, window: &W) {
        let _ = (elements, window);
    }
}

/// Implements [`Evictor`] for a type with an `evict` method and an `after` flag, which selects whether it
/// evicts before or after the window function.
macro_rules! impl_evictor {
    ([$($generics:tt)*], $name:ty, $($bound:tt)*) => {
        impl<T: 'static, W: Window, $($generics)*> Evictor<T, W> for $name
        where
            $($bound)*
        {
            fn evict_before(&mut self, elements: &mut Vec<TimestampedValue<T>>, _: &W) {
                if !self.after {
                    self.evict(elements);
                }
            }

            fn evict_after(&mut self, elements: &mut Vec<TimestampedValue<T>>, _: &W) {
                if self.after {
                    self.evict(elements);
                }
            }
        }
    };
}

/// An evictor that retains a fixed number of the most recent records.
#[derive(Debug, Clone, Copy)]
pub struct CountEvictor {
    max_count: usize,
    after: bool,
}

impl CountEvictor {
    /// Retains the last `max_count` records.
    pub fn of(max_count: usize) -> Self {
        Self { max_count, after: false }
    }

    /// Evicts after the window function runs instead of before it, like Flink's `doEvictAfter`.
    pub fn after(self) -> Self {
        Self { after: true, ..self }
    }

    fn evict<T>(&self, elements: &mut Vec<TimestampedValue<T>>) {
        let surplus = elements.len().saturating_sub(self.max_count);
        elements.drain(..surplus);
    }
}

impl_evictor!([], CountEvictor,);

/// An evictor that retains the records within an event-time interval before the newest record.
#[derive(Debug, Clone, Copy)]
pub struct TimeEvictor {
    window_size: i64,
    after: bool,
}

impl TimeEvictor {
    /// Retains the records that are less than `window_size` older than the newest one.
    pub fn of(window_size: Duration) -> Self {
        Self { window_size: millis(window_size), after: false }
    }

    /// Evicts after the window function runs instead of before it, like Flink's `doEvictAfter`.
    pub fn after(self) -> Self {
        Self { after: true, ..self }
    }

    fn evict<T>(&self, elements: &mut Vec<TimestampedValue<T>>) {
        let has_time = elements.first().is_some_and(|element| element.timestamp != Timestamp::MIN);
        let newest = elements.iter().map(|element| element.timestamp).max();
        if has_time && let Some(newest) = newest {
            let cutoff = newest.saturating_sub(self.window_size);
            elements.retain(|element| element.timestamp > cutoff);
        }
    }
}

impl_evictor!([], TimeEvictor,);

/// An evictor that retains the records whose distance to the last record is below a threshold.
#[derive(Debug, Clone, Copy)]
pub struct DeltaEvictor<F> {
    threshold: f64,
    delta: F,
    after: bool,
}

impl<F> DeltaEvictor<F> {
    /// Evicts the records whose `delta` to the last record is at least `threshold`.
    pub fn of<T>(threshold: f64, delta: F) -> Self
    where
        F: Fn(&T, &T) -> f64 + Clone + Send + Sync + 'static,
    {
        Self { threshold, delta, after: false }
    }

    /// Evicts after the window function runs instead of before it, like Flink's `doEvictAfter`.
    pub fn after(self) -> Self {
        Self { after: true, ..self }
    }

    fn evict<T>(&self, elements: &mut Vec<TimestampedValue<T>>)
    where
        F: Fn(&T, &T) -> f64,
    {
        let Some(last) = elements.pop() else { return };
        elements.retain(|element| (self.delta)(&element.value, &last.value) < self.threshold);
        if (self.delta)(&last.value, &last.value) < self.threshold {
            elements.push(last);
        }
    }
}

impl_evictor!([F], DeltaEvictor<F>, F: Fn(&T, &T) -> f64 + Clone + Send + Sync + 'static);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::window::GlobalWindow;

    fn evict(mut evictor: impl Evictor<i64, GlobalWindow>, after: bool) -> Vec<i64> {
        let elements = [(5, 50), (9, 90), (1, 10), (7, 70)];
        let mut elements = elements.map(|(value, timestamp)| TimestampedValue { value, timestamp }).to_vec();
        if after {
            evictor.evict_after(&mut elements, &GlobalWindow);
        } else {
            evictor.evict_before(&mut elements, &GlobalWindow);
        }
        elements.into_iter().map(|element| element.value).collect()
    }

    #[test]
    fn evictors_retain_the_expected_records_before_or_after_firing() {
        let all = [5, 9, 1, 7];
        let delta = |a: &i64, b: &i64| (a - b).abs() as f64;
        assert_eq!(evict(CountEvictor::of(3), false), [9, 1, 7]);
        assert_eq!(evict(CountEvictor::of(5), false), all);
        assert_eq!(evict(CountEvictor::of(3), true), all);
        assert_eq!(evict(CountEvictor::of(3).after(), true), [9, 1, 7]);
        assert_eq!(evict(CountEvictor::of(3).after(), false), all);
        // The newest timestamp is 90, so records at or before 50 are evicted.
        assert_eq!(evict(TimeEvictor::of(Duration::from_millis(40)), false), [9, 7]);
        assert_eq!(evict(TimeEvictor::of(Duration::from_millis(40)).after(), true), [9, 7]);
        assert_eq!(evict(DeltaEvictor::of(3.0, delta), false), [5, 9, 7]);
        assert_eq!(evict(DeltaEvictor::of(2.0, delta).after(), true), [7]);
        assert_eq!(evict(DeltaEvictor::of(0.0, delta), false), Vec::<i64>::new());
    }
}
