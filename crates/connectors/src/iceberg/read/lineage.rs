//! Row lineage of format version 3: each row's id, and the sequence number of its last update.
//!
//! Invariant: a value in the data file takes precedence over the inherited one.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array};
use arrow::datatypes::Int64Type;
use streamkeeper_connector_api::connector::MetadataKeys;
use streamkeeper_types::schema::TypeKind;

use crate::iceberg::format::schema::{Column, LAST_UPDATED_SEQUENCE, ROW_ID, lineage_columns};

pub(in crate::iceberg) const METADATA_KEYS: MetadataKeys = MetadataKeys {
    keys: "'_row_id' and '_last_updated_sequence_number'",
    type_of: |key| lineage_column(key).map(|_| TypeKind::BigInt.into()),
    written: &[],
};

pub(super) fn lineage_column(name: &str) -> Option<Column> {
    lineage_columns().into_iter().find(|column| column.name == name)
}

/// The values that a file's rows inherit in a lineage column.
#[derive(Clone, Copy)]
pub(super) enum Inherited {
    RowIdsFrom(i64),
    Sequence(i64),
}

impl Inherited {
    /// Returns `None` for any other column, and for a file whose rows have no ids yet.
    pub(super) fn of(column: &Column, first_row_id: Option<i64>, sequence: i64) -> Option<Self> {
        match (column.id, first_row_id?) {
            (ROW_ID, first) => Some(Self::RowIdsFrom(first)),
            (LAST_UPDATED_SEQUENCE, _) => Some(Self::Sequence(sequence)),
            _ => None,
        }
    }

    /// Replaces the NULLs of consecutive rows, of which the first is at `first_position`.
    pub(super) fn fill(self, stored: &ArrayRef, first_position: u64) -> ArrayRef {
        let inherited = |position: u64| match self {
            Self::RowIdsFrom(first) => first.saturating_add_unsigned(position),
            Self::Sequence(sequence) => sequence,
        };
        let rows = stored.as_primitive::<Int64Type>().iter().zip(first_position..);
        Arc::new(Int64Array::from_iter_values(
            rows.map(|(value, position)| value.unwrap_or(inherited(position))),
        ))
    }
}
