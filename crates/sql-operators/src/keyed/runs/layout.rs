//! The description of an operator's records, which a checkpoint stores as the fingerprint of their files.
//!
//! Invariant: the description suffices to decode the records. Runs are reused only under an equal
//! description, so all records of a store have the same layout.

use std::ops::RangeInclusive;
use std::sync::Arc;

use arrow::datatypes::{DataType as ArrowType, Schema, SchemaRef};
use serde_json::{Value, json};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_sql_expr::expr::equality::holds_maps;

use super::schema_text::{describe_fields, parse_fields};
use crate::join::row_store::EXTRA_COLUMN;
use crate::keyed::KeyedStateDescriptor;

/// The start of the fingerprint, with the version of the format. JSON follows.
const FINGERPRINT_PREFIX: &str = "SQL records 1 ";

pub(in crate::keyed) struct RunLayout {
    pub(super) states: Vec<StateLayout>,
    /// The index and the length in milliseconds of each enabled TTL. A record has an access time for each.
    pub(in crate::keyed) ttls: Vec<(usize, i64)>,
    pub(in crate::keyed) fingerprint: String,
}

pub(super) struct StateLayout {
    pub(super) name: String,
    pub(super) fingerprint: String,
    pub(super) keys: Vec<usize>,
    pub(super) schema: SchemaRef,
}

impl StateLayout {
    /// The index in the key of a column that rows omit because the key has it. Equal keys can order the
    /// entries of a map differently, so rows retain such a column.
    pub(super) fn index_in_key(&self, column: usize) -> Option<usize> {
        if holds_maps(self.schema.field(column).data_type()) {
            return None;
        }
        self.keys.iter().position(|key| *key == column)
    }

    /// The column that is stored as [numbers](super::numbers).
    pub(super) fn number_column(&self) -> Option<usize> {
        let (column, field) = self.schema.column_with_name(EXTRA_COLUMN)?;
        (*field.data_type() == ArrowType::Int32).then_some(column)
    }

    /// The columns that are stored with each row.
    pub(super) fn value_columns(&self) -> impl Iterator<Item = usize> {
        let numbers = self.number_column();
        (0..self.schema.fields().len())
            .filter(move |column| Some(*column) != numbers && self.index_in_key(*column).is_none())
    }

    fn parse(state: &Value) -> Option<Self> {
        let fields = parse_fields(&state[3])?;
        let keys: Vec<usize> = serde_json::from_value(state[2].clone()).ok()?;
        if keys.iter().any(|key| *key >= fields.len()) {
            return None;
        }
        Some(Self {
            name: state[0].as_str()?.to_owned(),
            fingerprint: state[1].as_str()?.to_owned(),
            keys,
            schema: Arc::new(Schema::new(fields)),
        })
    }
}

impl RunLayout {
    /// Returns `None` if a column type cannot be stored in runs.
    pub(in crate::keyed) fn new(
        descriptors: &[KeyedStateDescriptor],
        ttls: Vec<(usize, i64)>,
    ) -> Option<Self> {
        let mut states = Vec::new();
        let mut descriptions = Vec::new();
        for KeyedStateDescriptor { name, fingerprint, keys, schema, .. } in descriptors {
            descriptions.push(json!([name, fingerprint, keys, describe_fields(schema.fields())?]));
            states.push(StateLayout {
                name: (*name).to_owned(),
                fingerprint: fingerprint.clone(),
                keys: keys.clone(),
                schema: schema.clone(),
            });
        }
        let fingerprint = format!("{FINGERPRINT_PREFIX}{}", json!([descriptions, ttls]));
        Some(Self { states, ttls, fingerprint })
    }

    /// Returns `None` unless the fingerprint is that of records of a known version.
    pub(super) fn parse(fingerprint: &str) -> Option<Self> {
        let description = fingerprint.strip_prefix(FINGERPRINT_PREFIX)?;
        let (states, ttls): (Vec<Value>, Vec<(usize, i64)>) = serde_json::from_str(description).ok()?;
        let states = states.iter().map(StateLayout::parse).collect::<Option<Vec<_>>>()?;

        let key_count = states.first()?.keys.len();
        let is_valid = states.iter().all(|state| state.keys.len() == key_count)
            && ttls.iter().all(|(index, _)| *index < states.len());
        is_valid.then(|| Self { states, ttls, fingerprint: fingerprint.to_owned() })
    }

    pub(in crate::keyed) fn has_keys(&self) -> bool {
        !self.states[0].keys.is_empty()
    }

    pub(in crate::keyed) fn key_columns(&self, state_index: usize) -> &[usize] {
        &self.states[state_index].keys
    }

    /// The valid expiry times of the pages of a record that expires at `expires_at`. New pages get the latest
    /// one, so that unchanged pages are rewritten at most once per TTL.
    pub(in crate::keyed) fn page_expiries(&self, expires_at: Timestamp) -> RangeInclusive<Timestamp> {
        let ttl_ms = self.ttls.iter().map(|(_, ttl_ms)| *ttl_ms).max().unwrap_or(0);
        expires_at..=expires_at.saturating_add(ttl_ms)
    }

    pub(super) fn key_types(&self) -> impl Iterator<Item = &ArrowType> {
        let first = &self.states[0];
        first.keys.iter().map(|key| first.schema.field(*key).data_type())
    }
}
