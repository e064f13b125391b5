//! Typed access to the job's live configuration from a subtask.
//!
//! Invariant: values come from the active snapshot, and each of its documents is deserialized at most once
//! per type.

use std::any::Any;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_diagnostics::WarningKind;

/// A revision of a live configuration document. It dereferences to `T`, and clones share the value.
#[derive(Debug)]
pub struct Config<T> {
    revision: u64,
    value: Rc<T>,
}

impl<T> Config<T> {
    /// Returns the revision number, counted from 1.
    pub fn revision(&self) -> u64 {
        self.revision
    }
}

impl<T: DeserializeOwned> Config<T> {
    pub(super) fn read(snapshot: &ConfigSnapshot, document: &str) -> OperatorResult<Option<Self>> {
        let read = snapshot.get(document)?;
        Ok(read.map(|(revision, value)| Self { revision, value: Rc::new(value) }))
    }
}

impl<T> Clone for Config<T> {
    fn clone(&self) -> Self {
        Self { revision: self.revision, value: self.value.clone() }
    }
}

impl<T> Deref for Config<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// The active configuration of a subtask, with a cache of deserialized documents.
#[derive(Default)]
pub(crate) struct LiveConfig {
    snapshot: Arc<ConfigSnapshot>,
    /// The [`Config`] values deserialized since the last change. There are few, so lookup is linear.
    cache: Vec<(String, Box<dyn Any>)>,
    /// The last revision of each document that deserialized successfully, as the fallback for
    /// [`Self::get_valid`].
    last_valid: Vec<(String, Box<dyn Any>)>,
}

impl LiveConfig {
    pub(crate) fn new(snapshot: Arc<ConfigSnapshot>) -> Self {
        Self { snapshot, cache: Vec::new(), last_valid: Vec::new() }
    }

    /// Activates `snapshot` for subsequent records.
    pub(crate) fn set(&mut self, snapshot: &Arc<ConfigSnapshot>) {
        if !Arc::ptr_eq(&self.snapshot, snapshot) {
            self.snapshot = snapshot.clone();
            self.cache.clear();
        }
    }

    #[inline]
    pub(crate) fn get<T: DeserializeOwned + 'static>(
        &mut self,
        document: &str,
    ) -> OperatorResult<Option<Config<T>>> {
        let cached = self.cache.iter().filter(|(name, _)| name == document);
        match cached.filter_map(|(_, value)| value.downcast_ref::<Config<T>>()).next() {
            Some(config) => Ok(Some(config.clone())),
            None => self.read(document),
        }
    }

    /// Like [`Self::get`], but falls back to the last valid revision if deserialization fails.
    pub(crate) fn get_valid<T: DeserializeOwned + 'static>(
        &mut self,
        document: &str,
    ) -> OperatorResult<Option<Config<T>>> {
        let cached = self.cache.iter().filter(|(name, _)| name == document);
        if let Some(config) = cached.filter_map(|(_, value)| value.downcast_ref::<Config<T>>()).next() {
            return Ok(Some(config.clone()));
        }

        let matches_document =
            |(name, value): &(String, Box<dyn Any>)| name == document && value.is::<Config<T>>();
        let last = self.last_valid.iter().position(matches_document);
        let config = match (self.read::<T>(document), last) {
            (Err(error), Some(last)) => {
                let last = self.last_valid[last].1.downcast_ref::<Config<T>>().cloned();
                if let Some(last) = &last {
                    notice::warn(
                        WarningKind::Retry,
                        format_args!("{error}. The job continues with revision {}", last.revision),
                    );
                    self.cache.push((document.to_owned(), Box::new(last.clone())));
                }
                return Ok(last);
            }
            (config, _) => config?,
        };
        if let Some(config) = &config {
            self.last_valid.retain(|entry| !matches_document(entry));
            self.last_valid.push((document.to_owned(), Box::new(config.clone())));
        }
        Ok(config)
    }

    /// Deserializes a document from the active snapshot, and caches the result.
    #[cold]
    fn read<T: DeserializeOwned + 'static>(&mut self, document: &str) -> OperatorResult<Option<Config<T>>> {
        let config = Config::<T>::read(&self.snapshot, document)?;
        if let Some(config) = &config {
            self.cache.push((document.to_owned(), Box::new(config.clone())));
        }
        Ok(config)
    }
}
