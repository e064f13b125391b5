//! The state of a window function, apart from the window contents: per key across windows, and per window
//! across firings.
//!
//! Invariant: a dedicated timer clears per-window state when the window is cleaned up, in both window
//! operators.

use std::any::{Any, type_name};

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::Window;
use crate::Data;
use crate::error::{Result, operator_error};
use crate::key::Key;
use crate::state::{StateBackend, StateDescriptor, TimeDomain, ValueState};

/// The context in which a window function declares its states, once per subtask. See
/// [`ProcessWindowFunction::declare_state`](super::ProcessWindowFunction::declare_state).
pub struct WindowStates<'a, K, W> {
    backend: &'a mut StateBackend<K>,
    declared: &'a mut DeclaredStates<W>,
    is_merging: bool,
}

impl<K: Key + Sync, W: Window> WindowStates<'_, K, W> {
    /// Declares a state with one value per key, shared by all windows. It remains until it is cleared or its
    /// TTL expires.
    ///
    /// # Errors
    /// Fails if the name is already in use, or the checkpoint has the state with an incompatible type.
    pub fn global_state<V: Data>(&mut self, state: impl Into<StateDescriptor>) -> Result {
        let mut state = state.into();
        let name = state.name.clone();
        state.name = format!("global:{name}");
        self.declared.global.push((name, Box::new(ValueState::<V>::register(self.backend, state)?)));
        Ok(())
    }

    /// Declares a state with one value per key and window. It is cleared with the window.
    ///
    /// # Errors
    /// Fails if the name is already in use, or the checkpoint has the state with an incompatible type. As in
    /// Flink, merging windows do not support it.
    pub fn window_state<V: Data>(&mut self, name: &str) -> Result {
        if self.is_merging {
            return Err(Box::new(OperatorError::fatal(format!(
                "state `{name}`: merging windows, such as sessions, do not support per-window state; use global_state, which is per key"
            ))));
        }
        let state = ValueState::<Vec<(W, V)>>::register(self.backend, format!("window:{name}"))?;
        self.declared.per_window.push((name.to_owned(), Box::new(state)));
        Ok(())
    }
}

/// State with one value for the current key and window.
pub struct WindowState<'a, W, V> {
    entries: &'a ValueState<Vec<(W, V)>>,
    window: &'a W,
}

impl<W: Window, V: Data> WindowState<'_, W, V> {
    /// Returns a clone of the value for the current key and window.
    pub fn value(&self) -> Option<V> {
        self.entries.get()?.iter().find(|(window, _)| window == self.window).map(|(_, value)| value.clone())
    }

    /// Sets the value for the current key and window.
    pub fn update(&self, value: V) {
        let mut entries = self.entries.get_or_insert_with(Vec::new);
        entries.retain(|(window, _)| window != self.window);
        entries.push((self.window.clone(), value));
    }

    /// Removes the value for the current key and window.
    pub fn clear(&self) {
        self.entries.remove_where(&|window| window == self.window);
    }
}

/// A type-erased per-window state.
trait AnyWindowState<W>: Any {
    /// Whether the current key has a value for a window.
    fn contains(&self, window: &W) -> bool;

    /// Removes the current key's values for the windows that match `should_remove`.
    fn remove_where(&self, should_remove: &dyn Fn(&W) -> bool);
}

impl<W: Window, V: Data> AnyWindowState<W> for ValueState<Vec<(W, V)>> {
    fn contains(&self, window: &W) -> bool {
        self.get().is_some_and(|entries| entries.iter().any(|(other, _)| other == window))
    }

    fn remove_where(&self, should_remove: &dyn Fn(&W) -> bool) {
        let is_empty = self.get_mut().is_some_and(|mut entries| {
            entries.retain(|(window, _)| !should_remove(window));
            entries.is_empty()
        });
        if is_empty {
            self.clear();
        }
    }
}

/// The declared states of a window function. There are few, so lookup by name is linear.
pub(super) struct DeclaredStates<W> {
    global: Vec<(String, Box<dyn Any>)>,
    per_window: Vec<(String, Box<dyn AnyWindowState<W>>)>,
}

impl<W: Window> DeclaredStates<W> {
    pub(super) fn global<'a, V: Data>(
        this: Option<&'a Self>,
        name: &str,
    ) -> OperatorResult<&'a ValueState<V>> {
        let state = this.and_then(|this| this.global.iter().find(|(declared, _)| declared == name));
        state
            .and_then(|(_, state)| state.downcast_ref())
            .ok_or_else(|| undeclared_error::<V>("global_state", name))
    }

    pub(super) fn of_window<'a, V: Data>(
        this: Option<&'a Self>,
        name: &str,
        window: &'a W,
    ) -> OperatorResult<WindowState<'a, W, V>> {
        let state = this.and_then(|this| this.per_window.iter().find(|(declared, _)| declared == name));
        let entries = state.and_then(|(_, state)| (state.as_ref() as &dyn Any).downcast_ref());
        Ok(WindowState {
            entries: entries.ok_or_else(|| undeclared_error::<V>("window_state", name))?,
            window,
        })
    }
}

fn undeclared_error<V>(kind: &str, name: &str) -> OperatorError {
    let value_type = type_name::<V>();
    OperatorError::fatal(format!(
        "the window function has not declared the state `{name}` of type {value_type}: call {kind}::<{value_type}>(\"{name}\") in its declare_state"
    ))
}

/// Decides when a window is cleaned up.
#[derive(Clone, Copy)]
pub(super) struct Lifetime {
    pub(super) domain: TimeDomain,
    /// The allowed lateness, in milliseconds.
    pub(super) lateness: i64,
    pub(super) is_merging: bool,
}

impl Lifetime {
    fn cleanup_time(self, window: &impl Window) -> Timestamp {
        let lateness = if self.domain == TimeDomain::EventTime { self.lateness } else { 0 };
        window.max_timestamp().saturating_add(lateness)
    }
}

/// The declared states of a window function in one subtask, with their state backend.
pub(crate) struct FunctionState<K, W> {
    pub(super) backend: StateBackend<K>,
    declared: DeclaredStates<W>,
    lifetime: Lifetime,
}

impl<K: Key + Sync, W: Window> FunctionState<K, W> {
    /// Declares the states, and restores them from the checkpoint. After in-place rescaling, the values of
    /// `before` in the retained key groups are reused. Returns `None` if the function declares no state.
    pub(super) fn open(
        before: Option<Self>,
        context: &OperatorContext,
        lifetime: Lifetime,
        declare: impl FnOnce(&mut WindowStates<'_, K, W>) -> Result,
    ) -> OperatorResult<Option<Self>> {
        let mut backend = match before {
            Some(before) => before.backend.reassign_with_spilled(context)?,
            None => StateBackend::new(context),
        };

        let mut declared = DeclaredStates { global: Vec::new(), per_window: Vec::new() };
        let mut states =
            WindowStates { backend: &mut backend, declared: &mut declared, is_merging: lifetime.is_merging };
        declare(&mut states).map_err(operator_error)?;
        backend.finish_open_with_timers()?;

        let has_any = !(declared.global.is_empty() && declared.per_window.is_empty());
        Ok(has_any.then_some(Self { backend, declared, lifetime }))
    }

    /// Runs `call` with the states scoped to `key`. Registers a cleanup timer if `window` then has per-window
    /// state.
    pub(super) fn with_key(
        &mut self,
        key: &K,
        window: &W,
        call: impl FnOnce(&DeclaredStates<W>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.backend.reload(std::iter::once(key))?;
        let key_slot = self.backend.find(key)?;
        let (_, timers) = self.backend.enter(key_slot)?;
        call(&self.declared)?;
        if self.declared.per_window.iter().any(|(_, state)| state.contains(window)) {
            timers.register(self.lifetime.domain, self.lifetime.cleanup_time(window), key);
        }
        self.backend.release_all(&[key_slot]);
        Ok(())
    }

    /// Clears the state of expired windows. Called after the windows that are due at `now` have fired.
    pub(super) fn clear_expired(&mut self, domain: TimeDomain, now: Timestamp) -> OperatorResult<()> {
        while let Some((time, key_slot)) = self.backend.pop_due(domain, now)? {
            self.backend.enter(key_slot)?;
            for (_, state) in &self.declared.per_window {
                state.remove_where(&|window| self.lifetime.cleanup_time(window) <= time);
            }
            self.backend.release_all(&[key_slot]);
        }
        Ok(())
    }
}
