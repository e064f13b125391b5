//! The format in which a delta lists its deleted keys.

use std::sync::Arc;

use arrow::datatypes::{Field, Schema, SchemaRef};

use super::KeyedStateDescriptor;

/// The schema of [`DELETED_KEYS_STATE`](super::DELETED_KEYS_STATE).
pub(super) fn tombstone_schema(states: &[KeyedStateDescriptor]) -> SchemaRef {
    let types = states[0].keys.iter().map(|key| states[0].schema.field(*key).data_type().clone());
    let fields = (0..).zip(types).map(|(at, data_type)| Field::new(format!("$key{at}"), data_type, true));
    Arc::new(Schema::new(fields.collect::<Vec<_>>()))
}

pub(super) fn tombstone_fingerprint(states: &[KeyedStateDescriptor]) -> String {
    let types = tombstone_schema(states)
        .fields()
        .iter()
        .map(|field| field.data_type().to_string())
        .collect::<Vec<_>>();
    format!("keys({})", types.join(", "))
}
