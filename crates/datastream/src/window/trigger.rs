//! The `Trigger` trait, and its context and timers.

use std::collections::BTreeSet;

use streamkeeper_dataflow::base::time::{Clock, Timestamp};

use super::Window;
use crate::Data;
use crate::error::Result;
use crate::state::KeyTimers;

/// The action that a trigger requests for a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TriggerResult {
    /// Does nothing.
    Continue,
    /// Emits the window's result, and retains its contents.
    Fire,
    /// Clears the window's contents without emitting.
    Purge,
    /// Emits the window's result, and clears its contents.
    FireAndPurge,
}

impl TriggerResult {
    /// Returns whether the window fires.
    pub fn is_fire(self) -> bool {
        matches!(self, Self::Fire | Self::FireAndPurge)
    }

    /// Returns whether the window's contents are cleared.
    pub fn is_purge(self) -> bool {
        matches!(self, Self::Purge | Self::FireAndPurge)
    }
}

/// Decides when a window fires. One trigger serves all windows of a subtask, so per-window data belongs in
/// [`TriggerContext::state`].
///
/// ```
/// use streamkeeper_datastream::Result;
/// use streamkeeper_datastream::window::{Trigger, TriggerContext, TriggerResult, Window};
///
/// /// Fires on each record that is marked as urgent, and at the window's end.
/// #[derive(Clone)]
/// struct Urgent;
///
/// impl<W: Window> Trigger<(String, bool), W> for Urgent {
///     type State = ();
///
///     fn on_element(
///         &mut self,
///         (_, urgent): &(String, bool),
///         _: i64,
///         window: &W,
///         context: &mut TriggerContext<'_, W, ()>,
///     ) -> Result<TriggerResult> {
///         context.register_event_time_timer(window.max_timestamp());
///         Ok(if *urgent { TriggerResult::Fire } else { TriggerResult::Continue })
///     }
///
///     fn on_event_time(&mut self, time_ms: i64, window: &W, _: &mut TriggerContext<'_, W, ()>) -> Result<TriggerResult> {
///         Ok(if time_ms == window.max_timestamp() { TriggerResult::Fire } else { TriggerResult::Continue })
///     }
///
///     fn clear(&mut self, window: &W, context: &mut TriggerContext<'_, W, ()>) -> Result {
///         context.delete_event_time_timer(window.max_timestamp());
///         Ok(())
///     }
/// }
/// ```
pub trait Trigger<T, W: Window>: Clone + Send + Sync + 'static {
    /// The trigger's per-window state, which is checkpointed.
    type State: Data;

    /// Called for each record that is added to the window.
    ///
    /// # Errors
    /// Any error fails the task.
    fn on_element(
        &mut self,
        element: &T,
        timestamp: Timestamp,
        window: &W,
        context: &mut TriggerContext<'_, W, Self::State>,
    ) -> Result<TriggerResult>;

    /// Called when an event-time timer of the window fires.
    ///
    /// # Errors
    /// Any error fails the task.
    fn on_event_time(
        &mut self,
        time_ms: Timestamp,
        window: &W,
        context: &mut TriggerContext<'_, W, Self::State>,
    ) -> Result<TriggerResult> {
        let _ = (time_ms, window, context);
        Ok(TriggerResult::Continue)
    }

    /// Called when a processing-time timer of the window fires.
    ///
    /// # Errors
    /// Any error fails the task.
    fn on_processing_time(
        &mut self,
        time_ms: Timestamp,
        window: &W,
        context: &mut TriggerContext<'_, W, Self::State>,
    ) -> Result<TriggerResult> {
        let _ = (time_ms, window, context);
        Ok(TriggerResult::Continue)
    }

    /// Returns whether the trigger supports merging windows.
    fn can_merge(&self) -> bool {
        false
    }

    /// Called when windows have merged into `window`. `states` holds the trigger state of each merged window
    /// that had state. The context has an empty state, and the timers of `window`. Afterwards
    /// [`Trigger::clear`] is called for each of the merged windows.
    ///
    /// # Errors
    /// Any error fails the task.
    fn on_merge(
        &mut self,
        window: &W,
        states: Vec<Self::State>,
        context: &mut TriggerContext<'_, W, Self::State>,
    ) -> Result {
        let _ = (window, states, context);
        Ok(())
    }

    /// Called when the window is removed, to delete its timers. The state is cleared automatically.
    ///
    /// # Errors
    /// Any error fails the task.
    fn clear(&mut self, window: &W, context: &mut TriggerContext<'_, W, Self::State>) -> Result;

    /// Returns whether the trigger behaves exactly like [`EventTimeTrigger`](super::EventTimeTrigger), in
    /// which case the operator needs no timers.
    fn is_event_time_trigger(&self) -> bool {
        false
    }
}

/// A window timer: its firing time, the slot (table index) of its key, and its window.
pub(crate) type WindowTimer<W> = (Timestamp, u32, W);

/// The timers of one key, as `(is_event_time, time, window)`.
pub(crate) type KeyWindowTimers<W> = KeyTimers<(bool, Timestamp, W)>;

/// The event-time and processing-time timers of a segment's windows.
#[derive(Debug)]
pub(crate) struct WindowTimers<W> {
    pub(crate) event: BTreeSet<WindowTimer<W>>,
    pub(crate) processing: BTreeSet<WindowTimer<W>>,
}

impl<W> Default for WindowTimers<W> {
    fn default() -> Self {
        Self { event: BTreeSet::new(), processing: BTreeSet::new() }
    }
}

impl<W> WindowTimers<W> {
    #[inline]
    pub(crate) fn of_domain(&mut self, is_event_time: bool) -> &mut BTreeSet<WindowTimer<W>> {
        if is_event_time { &mut self.event } else { &mut self.processing }
    }
}

/// The window's most recently registered timer, as `(is_event_time, time)`. Registering it again skips the
/// lookup in [`WindowTimers`].
pub(crate) type CachedTimer = Option<(bool, Timestamp)>;

/// A view of the timers that is scoped to one window, with the timers of the window's key.
pub(crate) struct ScopedTimers<'a, W> {
    pub(crate) all_timers: &'a mut WindowTimers<W>,
    pub(crate) slot: u32,
    pub(crate) window: &'a W,
    pub(crate) key_timers: &'a mut KeyWindowTimers<W>,
    pub(crate) cached_timer: &'a mut CachedTimer,
}

impl<W: Window> ScopedTimers<'_, W> {
    pub(crate) fn register(&mut self, is_event_time: bool, time_ms: Timestamp) {
        if *self.cached_timer == Some((is_event_time, time_ms)) {
            return;
        }
        *self.cached_timer = Some((is_event_time, time_ms));
        if self.key_timers.insert((is_event_time, time_ms, self.window.clone())) {
            self.all_timers.of_domain(is_event_time).insert((time_ms, self.slot, self.window.clone()));
        }
    }

    pub(crate) fn delete(&mut self, is_event_time: bool, time_ms: Timestamp) {
        self.cached_timer.take_if(|cached| *cached == (is_event_time, time_ms));
        if self.key_timers.remove(&(is_event_time, time_ms, self.window.clone())) {
            self.all_timers.of_domain(is_event_time).remove(&(time_ms, self.slot, self.window.clone()));
        }
    }
}

/// The context of a [`Trigger`]: the current time, and one window's timers and state.
pub struct TriggerContext<'a, W, S> {
    pub(crate) watermark: Timestamp,
    pub(crate) clock: &'a dyn Clock,
    pub(crate) timers: ScopedTimers<'a, W>,
    pub(crate) state: &'a mut Option<S>,
}

impl<W: Window, S> TriggerContext<'_, W, S> {
    /// Returns the operator's current watermark.
    pub fn current_watermark(&self) -> Timestamp {
        self.watermark
    }

    /// Returns the current processing time, in milliseconds.
    pub fn current_processing_time(&self) -> Timestamp {
        self.clock.now_ms()
    }

    /// Registers a timer that calls [`Trigger::on_event_time`] for this window when the watermark reaches
    /// `time_ms`. A timer that is registered twice fires once.
    pub fn register_event_time_timer(&mut self, time_ms: Timestamp) {
        self.timers.register(true, time_ms);
    }

    /// Registers a timer that calls [`Trigger::on_processing_time`] for this window when processing time
    /// reaches `time_ms`.
    pub fn register_processing_time_timer(&mut self, time_ms: Timestamp) {
        self.timers.register(false, time_ms);
    }

    /// Deletes this window's event-time timer for `time_ms`, if there is one.
    pub fn delete_event_time_timer(&mut self, time_ms: Timestamp) {
        self.timers.delete(true, time_ms);
    }

    /// Deletes this window's processing-time timer for `time_ms`, if there is one.
    pub fn delete_processing_time_timer(&mut self, time_ms: Timestamp) {
        self.timers.delete(false, time_ms);
    }

    /// Returns the trigger's state for this window.
    pub fn state(&mut self) -> &mut Option<S> {
        self.state
    }

    /// Returns a context for a nested trigger, with the same window and timers but with `state` as its state.
    pub fn with_state<'b, X>(&'b mut self, state: &'b mut Option<X>) -> TriggerContext<'b, W, X> {
        let ScopedTimers { all_timers: all, slot, window, key_timers, cached_timer: cached } =
            &mut self.timers;
        TriggerContext {
            watermark: self.watermark,
            clock: self.clock,
            timers: ScopedTimers { all_timers: all, slot: *slot, window, key_timers, cached_timer: cached },
            state,
        }
    }
}
