//! The format in which a delta of release 0.2.0 lists its deleted keys.

use crate::keyed::KeyedStateDescriptor;

/// The name of the state that lists the deleted keys.
pub(crate) const DELETED_KEYS_STATE: &str = "gone-keys";

/// The fingerprint of [`DELETED_KEYS_STATE`].
pub(super) fn tombstone_fingerprint(states: &[KeyedStateDescriptor]) -> String {
    let types = states[0].keys.iter().map(|key| states[0].schema.field(*key).data_type().to_string());
    format!("keys({})", types.collect::<Vec<_>>().join(", "))
}
