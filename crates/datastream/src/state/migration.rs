//! State migrations: user functions that convert stored values from an old type to the current one.
//!
//! Invariant: a migration is applied only to state that was written with its old type.

use std::any::{Any, type_name};
use std::fmt;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use streamkeeper_dataflow::data::codec::{Codec, CodecError, TupleReader};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::fingerprint;
use crate::Data;

/// A function that reads an old-type value from a checkpoint entry, and converts it to the new type.
type Migrate = dyn Fn(&mut TupleReader<'_>) -> Result<Box<dyn Any>, CodecError> + Send + Sync;

/// A conversion registered with [`StateDescriptor::migrate`](super::StateDescriptor::migrate).
#[derive(Clone)]
pub(crate) struct Migration {
    /// The fingerprint of the old type.
    from: String,
    /// The name of the new type, for messages.
    to: &'static str,
    migrate: Arc<Migrate>,
}

impl fmt::Debug for Migration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {}", self.from, self.to)
    }
}

impl PartialEq for Migration {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.migrate, &other.migrate)
    }
}

impl Eq for Migration {}

impl Migration {
    pub(super) fn new<Old: DeserializeOwned + 'static, New: 'static>(
        migrate: impl Fn(Old) -> New + Send + Sync + 'static,
    ) -> Self {
        let migrate = move |entry: &mut TupleReader<'_>| -> Result<Box<dyn Any>, CodecError> {
            Ok(Box::new(migrate(entry.element::<Old>()?)))
        };
        Self { from: fingerprint::<Old>(), to: type_name::<New>(), migrate: Arc::new(migrate) }
    }

    /// The fingerprint of the old type.
    pub(super) fn from(&self) -> &str {
        &self.from
    }

    /// Decodes a frame into keys and migrated values. `S` is the type of the TTL timestamps that follow the
    /// old value, if any.
    pub(super) fn decode_entries<K: DeserializeOwned, S: DeserializeOwned>(
        &self,
        state: &str,
        frame: &[u8],
        has_stamps: bool,
        mut on_entry: impl FnMut(K, Box<dyn Any>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let unreadable = |e: CodecError| {
            let from = &self.from;
            OperatorError::fatal(format!(
                "state `{state}` cannot be read as `{from}`, the old type of its migration: {e}"
            ))
        };

        let (count, mut rest) = postcard::take_from_bytes::<u64>(frame).map_err(|e| unreadable(e.into()))?;
        for _ in 0..count {
            let mut entry = TupleReader::new(rest).map_err(unreadable)?;
            let key = entry.element::<K>().map_err(unreadable)?;
            let new = (self.migrate)(&mut entry).map_err(unreadable)?;
            if has_stamps {
                entry.element::<S>().map_err(unreadable)?;
            }
            rest = entry.finish().map_err(unreadable)?;
            on_entry(key, new)?;
        }
        Ok(())
    }

    /// Returns the error for a migration whose result type is not the state's type.
    pub(super) fn type_mismatch_error<V>(&self, state: &str) -> OperatorError {
        let state_type = type_name::<V>();
        OperatorError::fatal(format!(
            "state `{state}` holds {state_type}, but its migration returns {}",
            self.to
        ))
    }
}

/// Selects the migration for a state whose stored layout text is `written`. The current layout text is
/// `prefix` followed by the fingerprint of `V`. Fails if the stored type is neither that type nor the old type of a
/// migration, because reading it by field names would skip the conversion.
pub(super) fn select<'a, V: Data>(
    state: &str,
    migrations: &'a [Migration],
    written: Option<&str>,
    prefix: &str,
) -> OperatorResult<Option<&'a Migration>> {
    if migrations.is_empty() {
        return Ok(None);
    }
    let Some(written) = written else { return Ok(None) };

    let stored = written.strip_prefix(prefix);
    let is_current = stored == Some(fingerprint::<V>().as_str());
    match migrations.iter().find(|migration| stored == Some(migration.from())) {
        // Reject a migration whose old and new values are indistinguishable: it would run again on migrated
        // values.
        Some(migration) if is_current && Codec::of::<V>().is_self_describing() => {
            Err(OperatorError::fatal(format!(
                "state `{state}`: the old and the new type of its migration are both described as `{}`, so the checkpoint cannot \
             tell them apart; give the new type another name",
                migration.from
            )))
        }
        Some(migration) => Ok(Some(migration)),
        None if is_current => Ok(None),
        None => {
            let expected: Vec<String> =
                migrations.iter().map(|migration| format!("`{prefix}{}`", migration.from)).collect();
            Err(OperatorError::fatal(format!(
                "the migration of state `{state}` does not apply: the checkpoint has `{written}`, but it expects {}. The old type needs \
                 the stored type name (#[serde(rename)]), and the stored fields with the same types and order. \
                 If the state was already migrated, remove the migration",
                expected.join(" or ")
            )))
        }
    }
}
