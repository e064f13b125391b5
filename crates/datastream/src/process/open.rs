//! The declaration of a keyed function's states.
//!
//! Invariant: a state is declared before the first record, with a name and a type that are compatible with
//! the checkpoint.

use serde::de::DeserializeOwned;
use streamkeeper_dataflow::OperatorResult;

use super::{Config, TaskInfo};
use crate::Data;
use crate::aggregate::AggregateFunction;
use crate::error::Result;
use crate::key::Key;
use crate::state::{
    AggregatingState, ListState, MapState, ReducingState, StateBackend, StateDescriptor, ValueState,
};

/// The context in which a keyed function declares its states, once per subtask.
pub struct OpenContext<'a, K> {
    pub(crate) backend: &'a mut StateBackend<K>,
    pub(crate) info: &'a TaskInfo,
}

impl<K: Key + Sync> OpenContext<'_, K> {
    /// Returns information about this subtask.
    pub fn task_info(&self) -> &TaskInfo {
        self.info
    }

    /// Returns the revision of a live configuration document that is active when the subtask starts, like
    /// [`TaskInfo::config`].
    ///
    /// # Errors
    /// Fails if the document cannot be deserialized as a `T`.
    pub fn config<T: DeserializeOwned + 'static>(&self, document: &str) -> OperatorResult<Option<Config<T>>> {
        self.info.config(document)
    }

    /// Declares a state with one value per key. Pass a name, or a [`StateDescriptor`] for state TTL or a
    /// migration.
    ///
    /// # Errors
    /// Fails if the name is already in use, or the checkpoint has the state with an incompatible type.
    pub fn value_state<V: Data>(&mut self, state: impl Into<StateDescriptor>) -> Result<ValueState<V>> {
        Ok(ValueState::register(self.backend, state)?)
    }

    /// Declares a state with one list per key.
    ///
    /// # Errors
    /// Fails if the name is already in use, or the checkpoint has the state with an incompatible type.
    pub fn list_state<V: Data>(&mut self, state: impl Into<StateDescriptor>) -> Result<ListState<V>> {
        Ok(ListState::register(self.backend, state)?)
    }

    /// Declares a state with one map per key.
    ///
    /// # Errors
    /// Fails if the name is already in use, or the checkpoint has the state with an incompatible type.
    pub fn map_state<UK: Data + Eq + std::hash::Hash, UV: Data>(
        &mut self,
        state: impl Into<StateDescriptor>,
    ) -> Result<MapState<UK, UV>> {
        Ok(MapState::register(self.backend, state)?)
    }

    /// Declares a state with one value per key, into which each added value is reduced.
    ///
    /// # Errors
    /// Fails if the name is already in use, or the checkpoint has the state with an incompatible type.
    pub fn reducing_state<V: Data, F: Fn(V, V) -> V>(
        &mut self,
        state: impl Into<StateDescriptor>,
        reduce: F,
    ) -> Result<ReducingState<V, F>> {
        Ok(ReducingState::register(self.backend, state, reduce)?)
    }

    /// Declares a state with one accumulator per key.
    ///
    /// # Errors
    /// Fails if the name is already in use, or the checkpoint has the state with an incompatible type.
    pub fn aggregating_state<A: AggregateFunction>(
        &mut self,
        state: impl Into<StateDescriptor>,
        function: A,
    ) -> Result<AggregatingState<A>> {
        Ok(AggregatingState::register(self.backend, state, function)?)
    }
}
