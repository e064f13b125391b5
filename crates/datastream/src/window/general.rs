//! The general window operator, for any assigner and trigger, including merging windows.
//!
//! Invariants: an event-time window is cleaned up when the watermark reaches its last millisecond plus the
//! allowed lateness, and a processing-time window when the clock reaches its last millisecond. It accepts no
//! records after that. Timers of a window that was merged into another are ignored.

use std::borrow::Borrow;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::processing::pacing;

use super::merging::add_window;
use super::operator::WindowRuntime;
use super::store::{KeyWindows, OpenWindow, Store};
use super::trigger::{KeyWindowTimers, ScopedTimers, TriggerContext, WindowTimers};
use super::{Trigger, TriggerResult, Window, WindowAssigner, WindowAssignerContext, WindowFold};
use crate::Data;
use crate::chain::Push;
use crate::error::operator_error;
use crate::key::{Key, KeyHash, KeySelector};
use crate::state::TimeDomain;
use crate::state::spill::{Slot, Spiller};

/// The general window operator, which stores windows by key and uses timers.
pub(crate) struct GeneralWindows<T, K, A, G, C>
where
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
{
    pub(crate) assigner: A,
    pub(crate) trigger: G,
    /// The allowed lateness, in milliseconds.
    pub(crate) lateness: i64,
    pub(crate) store: Store<K, A::Window, C, G::State>,
    pub(crate) spiller: Spiller,
    /// A reused buffer for the windows assigned to the current record.
    pub(crate) windows: Vec<A::Window>,
    /// The indexes of the key's windows that merge with the new window.
    pub(crate) merged_indexes: Vec<usize>,
    /// A reused buffer for the key's windows before a merge.
    pub(crate) existing_windows: Vec<A::Window>,
}

/// Builds a window's trigger context. It is a macro so that only these fields are borrowed.
macro_rules! context {
    ($services:expr, $timers:expr, $key_timers:expr, $slot:expr, $open:expr) => {
        TriggerContext {
            watermark: $services.runtime.watermark,
            clock: $services.runtime.clock.as_ref(),
            timers: ScopedTimers {
                all_timers: $timers,
                slot: $slot.index(),
                window: &$open.window,
                key_timers: $key_timers,
                cached_timer: &mut $open.timer,
            },
            state: &mut $open.trigger,
        }
    };
}

impl<T, K, A, G, C> GeneralWindows<T, K, A, G, C>
where
    T: Data,
    K: Key + Sync,
    A: WindowAssigner<T>,
    G: Trigger<T, A::Window>,
    C: Data,
{
    /// Returns the time at which a window is cleaned up, or `None` if it never is.
    fn cleanup_time(&self, window: &A::Window) -> Option<Timestamp> {
        let lateness = if self.assigner.is_event_time() { self.lateness } else { 0 };
        let time = window.max_timestamp().saturating_add(lateness);
        (time != Timestamp::MAX).then_some(time)
    }

    fn is_late(&self, window: &A::Window, watermark: Timestamp) -> bool {
        self.assigner.is_event_time() && self.cleanup_time(window).is_some_and(|time| time <= watermark)
    }

    /// Reloads the spilled keys of a batch, and reserves memory for their windows.
    pub(crate) fn prepare<S>(&mut self, records: &[T], selector: &S) -> OperatorResult<()>
    where
        S: KeySelector<T, Key = K>,
        K: Borrow<S::Borrowed>,
    {
        self.spiller
            .prepare(&mut self.store, records.iter().map(|record| selector.with(record, KeyHash::key_hash)))
    }

    /// Returns a lower bound on the firing time of the next timer of a time domain, in memory or spilled.
    pub(crate) fn next_timer(&self, domain: TimeDomain) -> Option<Timestamp> {
        self.store.next_timer(domain).into_iter().chain(self.spiller.next_due(domain)).min()
    }

    /// Takes the earliest timer of a time domain that is due at `now`, with the slot of its key.
    fn pop_due(
        &mut self,
        is_event_time: bool,
        now: Timestamp,
    ) -> OperatorResult<Option<(Timestamp, Slot, A::Window)>> {
        let domain = if is_event_time { TimeDomain::EventTime } else { TimeDomain::ProcessingTime };
        self.spiller.reload_due(&mut self.store, domain, now, |store| store.next_timer(domain))?;
        Ok(self.store.pop_due(is_event_time, now))
    }

    /// Processes a record of a batch that was [prepared](Self::prepare).
    #[inline]
    pub(crate) fn element<S, F, N>(
        &mut self,
        value: T,
        timestamp: Timestamp,
        selector: &S,
        fold: &mut F,
        services: &mut WindowRuntime<K, A::Window, T, F::Out>,
        next: &mut N,
    ) -> OperatorResult<()>
    where
        S: KeySelector<T, Key = K>,
        K: Borrow<S::Borrowed>,
        F: WindowFold<K, A::Window, T, Contents = C>,
        N: Push<F::Out>,
    {
        let mut windows = std::mem::take(&mut self.windows);
        windows.clear();
        let context = WindowAssignerContext { clock: services.runtime.clock.as_ref() };
        self.assigner.assign_windows(&value, timestamp, &context, &mut windows).map_err(operator_error)?;

        let watermark = services.runtime.watermark;
        let merging = self.assigner.is_merging();
        if !merging {
            windows.retain(|window| !self.is_late(window, watermark));
        }

        let slot = selector.with(&value, |key| self.store.find_or_allocate_slot::<S::Borrowed>(key));
        let mut value = Some(value);
        let count = windows.len();
        let mut skipped = true;
        for (n, window) in windows.drain(..).enumerate() {
            let index = if merging {
                let index = self.merge(slot, window, fold, services)?;
                if self.is_late_at_index(slot, index, watermark) {
                    self.remove_window(slot, index, services)?;
                    continue;
                }
                index
            } else {
                self.find_or_create(slot, window)
            };
            let record = if n + 1 == count { value.take() } else { value.clone() };
            let Some(record) = record else { break };
            skipped = false;
            self.add(slot, index, record, timestamp, fold, services)?;
            services.out.drain(next)?;
        }

        self.windows = windows;
        self.store.release(slot);
        match value {
            Some(value) if skipped => {
                services.handle_unassigned(value, timestamp, self.assigner.is_event_time(), self.lateness)
            }
            _ => Ok(()),
        }
    }

    /// Adds a record to a window that is not late, and applies the trigger's result.
    fn add<F>(
        &mut self,
        slot: Slot,
        index: usize,
        record: T,
        timestamp: Timestamp,
        fold: &mut F,
        services: &mut WindowRuntime<K, A::Window, T, F::Out>,
    ) -> OperatorResult<()>
    where
        F: WindowFold<K, A::Window, T, Contents = C>,
    {
        let is_event_time = self.assigner.is_event_time();
        let Some((key, open, key_timers, timers)) = borrow_window(&mut self.store, slot, index) else {
            return Ok(());
        };

        let mut context = context!(services, timers, key_timers, slot, open);
        let result = self
            .trigger
            .on_element(&record, timestamp, &open.window, &mut context)
            .map_err(operator_error)?;

        fold.add(&mut open.contents, record, timestamp);
        apply_trigger_result(result, false, key, open, fold, services)?;

        let window = open.window.clone();
        if let Some(time) = self.cleanup_time(&window)
            && let Some((_, open, key_timers, all)) = borrow_window(&mut self.store, slot, index)
        {
            ScopedTimers {
                all_timers: all,
                slot: slot.index(),
                window: &open.window,
                key_timers,
                cached_timer: &mut open.timer,
            }
            .register(is_event_time, time);
        }

        if !self.assigner.is_merging() {
            self.drop_empty(slot, index);
        }
        Ok(())
    }

    fn is_late_at_index(&self, slot: Slot, index: usize, watermark: Timestamp) -> bool {
        let key_windows = self.store.key(slot);
        let open = key_windows.and_then(|key_windows| key_windows.windows.get(index));
        open.is_some_and(|open| self.is_late(&open.window, watermark))
    }

    /// Returns the index of a key's window, creating the window if it is missing.
    fn find_or_create(&mut self, slot: Slot, window: A::Window) -> usize {
        let Some((key_windows, _)) = self.store.key_mut(slot) else { return 0 };
        let found = key_windows.windows.iter().position(|open| open.window == window);
        found.unwrap_or_else(|| {
            key_windows.windows.push(OpenWindow::new(window));
            key_windows.windows.len() - 1
        })
    }

    /// Merges a new window with the key's windows, and returns the index of the result.
    fn merge<F>(
        &mut self,
        slot: Slot,
        window: A::Window,
        fold: &mut F,
        services: &mut WindowRuntime<K, A::Window, T, F::Out>,
    ) -> OperatorResult<usize>
    where
        F: WindowFold<K, A::Window, T, Contents = C>,
    {
        let is_event_time = self.assigner.is_event_time();
        let Some((key_windows, timers)) = self.store.key_mut(slot) else { return Ok(0) };

        self.existing_windows.clear();
        self.existing_windows.extend(key_windows.windows.iter().map(|open| open.window.clone()));
        let merge = |a: &A::Window, b: &A::Window| self.assigner.merge(a, b);
        let result = add_window(&self.existing_windows, window, merge, &mut self.merged_indexes);
        if let [only_index] = self.merged_indexes[..] {
            return self.extend_window(slot, only_index, result, services).map(|()| only_index);
        }

        self.merged_indexes.sort_unstable();
        let mut absorbed: Vec<OpenWindow<A::Window, C, G::State>> =
            self.merged_indexes.iter().rev().map(|index| key_windows.windows.swap_remove(*index)).collect();
        absorbed.sort_by(|a, b| a.window.cmp(&b.window));
        let index = key_windows.windows.len();
        let mut open = OpenWindow::new(result);
        if !absorbed.is_empty() {
            let contents = absorbed.iter_mut().filter_map(|other| other.contents.take());
            open.contents = contents.reduce(|a, b| fold.merge(a, b));
            let states = absorbed.iter_mut().filter_map(|other| other.trigger.take()).collect();
            let mut context = context!(services, timers, &mut key_windows.timers, slot, open);
            self.trigger.on_merge(&open.window, states, &mut context).map_err(operator_error)?;
        }

        key_windows.windows.push(open);
        for other in absorbed {
            self.clear(slot, other, is_event_time, services)?;
        }
        Ok(index)
    }

    /// Replaces the key's window at `index` with `larger`, which covers it, and notifies the trigger of the
    /// merge.
    fn extend_window<O: Data>(
        &mut self,
        slot: Slot,
        index: usize,
        larger: A::Window,
        services: &mut WindowRuntime<K, A::Window, T, O>,
    ) -> OperatorResult<()> {
        let Some((_, open, key_timers, timers)) = borrow_window(&mut self.store, slot, index) else {
            return Ok(());
        };
        if open.window == larger {
            return Ok(());
        }

        let old_window = OpenWindow::new(std::mem::replace(&mut open.window, larger));
        open.timer = None;
        let states = open.trigger.take().into_iter().collect();
        let mut context = context!(services, timers, key_timers, slot, open);
        self.trigger.on_merge(&open.window, states, &mut context).map_err(operator_error)?;
        self.clear(slot, old_window, self.assigner.is_event_time(), services)
    }

    /// Removes one of a key's windows.
    fn remove_window<O: Data>(
        &mut self,
        slot: Slot,
        index: usize,
        services: &mut WindowRuntime<K, A::Window, T, O>,
    ) -> OperatorResult<()> {
        let Some((key_windows, _)) = self.store.key_mut(slot) else { return Ok(()) };
        let open = key_windows.windows.swap_remove(index);
        self.clear(slot, open, self.assigner.is_event_time(), services)
    }

    /// Calls [`Trigger::clear`] for a removed window, and deletes the window's cleanup timer.
    fn clear<O: Data>(
        &mut self,
        slot: Slot,
        mut removed: OpenWindow<A::Window, C, G::State>,
        is_event_time: bool,
        services: &mut WindowRuntime<K, A::Window, T, O>,
    ) -> OperatorResult<()> {
        let cleanup = self.cleanup_time(&removed.window);
        let Some((key_windows, timers)) = self.store.key_mut(slot) else { return Ok(()) };

        let mut context = context!(services, timers, &mut key_windows.timers, slot, removed);
        self.trigger.clear(&removed.window, &mut context).map_err(operator_error)?;
        if let Some(time) = cleanup {
            context.timers.delete(is_event_time, time);
        }
        Ok(())
    }

    /// Removes a window if it has neither contents nor trigger state. This is not observable, because
    /// non-merging windows are recreated on demand.
    fn drop_empty(&mut self, slot: Slot, index: usize) {
        if let Some((key_windows, _)) = self.store.key_mut(slot)
            && key_windows
                .windows
                .get(index)
                .is_some_and(|open| open.contents.is_none() && open.trigger.is_none())
        {
            key_windows.windows.swap_remove(index);
        }
    }

    /// Calls the trigger for the due timers of a time domain. Stops early if the task asks the operator to
    /// yield.
    pub(crate) fn fire_timers<F, N>(
        &mut self,
        is_event_time: bool,
        now: Timestamp,
        fold: &mut F,
        services: &mut WindowRuntime<K, A::Window, T, F::Out>,
        next: &mut N,
    ) -> OperatorResult<()>
    where
        F: WindowFold<K, A::Window, T, Contents = C>,
        N: Push<F::Out>,
    {
        while !pacing::should_yield()
            && let Some((time, slot, window)) = self.pop_due(is_event_time, now)?
        {
            streamkeeper_dataflow::api::interrupt::check()?;
            let merging = self.assigner.is_merging();
            let is_cleanup = self.assigner.is_event_time() == is_event_time
                && self.cleanup_time(&window).is_some_and(|cleanup| cleanup == time);
            let key_windows = self.store.key(slot);
            let exists = key_windows
                .is_some_and(|key_windows| key_windows.windows.iter().any(|open| open.window == window));
            if exists || !merging {
                let index = self.find_or_create(slot, window);
                let Some((key, open, key_timers, timers)) = borrow_window(&mut self.store, slot, index)
                else {
                    continue;
                };
                open.timer.take_if(|cached| *cached == (is_event_time, time));
                let mut context = context!(services, timers, key_timers, slot, open);
                let result = if is_event_time {
                    self.trigger.on_event_time(time, &open.window, &mut context)
                } else {
                    self.trigger.on_processing_time(time, &open.window, &mut context)
                };
                apply_trigger_result(result.map_err(operator_error)?, is_cleanup, key, open, fold, services)?;
                if is_cleanup {
                    self.remove_window(slot, index, services)?;
                } else if !merging {
                    self.drop_empty(slot, index);
                }
                services.out.drain(next)?;
            }
            self.store.release(slot);
        }
        Ok(())
    }
}

/// Borrowed parts of the store: a key, one of its windows, the key's timers, and those of its segment.
type BorrowedWindow<'a, K, W, C, S> =
    (&'a K, &'a mut OpenWindow<W, C, S>, &'a mut KeyWindowTimers<W>, &'a mut WindowTimers<W>);

fn borrow_window<K, W, C, S>(
    store: &mut Store<K, W, C, S>,
    slot: Slot,
    index: usize,
) -> Option<BorrowedWindow<'_, K, W, C, S>> {
    let (KeyWindows { key, windows, timers }, all_timers) = store.key_mut(slot)?;
    Some((key, windows.get_mut(index)?, timers, all_timers))
}

/// Applies a trigger result by firing or purging the window.
fn apply_trigger_result<T: Data, K: Key + Sync, W: Window, C, S, F>(
    result: TriggerResult,
    is_final_firing: bool,
    key: &K,
    open: &mut OpenWindow<W, C, S>,
    fold: &mut F,
    services: &mut WindowRuntime<K, W, T, F::Out>,
) -> OperatorResult<()>
where
    F: WindowFold<K, W, T, Contents = C>,
{
    if result.is_fire() {
        let keep = !(is_final_firing || result.is_purge());
        services.fire(fold, key, &open.window, &mut open.contents, keep)?;
    }
    if result.is_purge() {
        open.contents = None;
    }
    Ok(())
}
