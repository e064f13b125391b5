//! Stores the rows of a changelog, and replaces each retraction by the row that it retracts.
//!
//! The planner adds this operator downstream of columns whose values may differ between a row and its
//! retraction.
//!
//! Invariant: each emitted retraction equals an emitted row, unless that row has expired or was never read.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_sql_expr::spec::{Multiplicity, RowIdentity};
use streamkeeper_types::row_kind::{UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::Field;

use super::calc::changelog_schema;
use super::change_buffer::{ChangeBuffer, RowLocation, is_retraction, split_kinds};
use super::join::keyed_rows::KeyedRows;
use super::join::placeholder_key_table;
use super::keyed::containers::{ContainerStorage, Containers};
use super::keyed::{Journals, KeyedLogic, KeyedOperator, LastAccess};
use super::keys::GroupTable;

const ROWS_STATE: &str = "retractable-rows";

/// Operator that makes retractions match their stored rows exactly. Its input is partitioned by the columns
/// of the [`RowIdentity`].
pub type ExactRetractions = KeyedOperator<RetractableRows>;

/// State and logic of [`ExactRetractions`].
pub struct RetractableRows {
    schema: SchemaRef,
    table: GroupTable,
    stored: KeyedRows,
    multiplicity: Multiplicity,
    drops_unmatched: bool,
    may_have_skipped_rows: bool,
}

impl ExactRetractions {
    /// Creates the operator. A `ttl` of zero retains rows until they are retracted.
    pub fn new(columns: &[Field], identity: &RowIdentity, ttl: Duration) -> Self {
        let mut stored = KeyedRows::new(ROWS_STATE, columns, &identity.columns, false, true, false);
        stored.identify_by(&identity.columns);
        Self::from_logic(RetractableRows {
            schema: changelog_schema(columns, true),
            table: placeholder_key_table(),
            stored,
            multiplicity: identity.multiplicity,
            drops_unmatched: false,
            may_have_skipped_rows: false,
        })
        .with_state_ttls([ttl])
    }

    /// Sets whether a retraction without a stored row is dropped if the job has had a dead-letter table.
    #[must_use]
    pub fn dropping_unmatched(mut self, drops: bool) -> Self {
        self.tiers.state.drops_unmatched = drops;
        self
    }
}

impl ContainerStorage for RetractableRows {
    type Containers = KeyedRows;

    fn storage(&self) -> (&GroupTable, &Self::Containers) {
        (&self.table, &self.stored)
    }

    fn storage_mut(&mut self) -> (&mut GroupTable, &mut Self::Containers) {
        (&mut self.table, &mut self.stored)
    }
}

impl KeyedLogic for RetractableRows {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.may_have_skipped_rows = bad_rows.is_tolerant();
    }

    fn journals(&mut self, _ids: &[u32]) -> Option<&mut dyn Journals> {
        Some(&mut self.stored)
    }

    fn is_passive(&self) -> bool {
        true
    }

    fn track_write_times(&mut self, _state: usize, clock: &Arc<dyn Clock>) -> bool {
        // Only `Multiplicity::Many` needs a write time per row. Otherwise the rows of a key are written
        // together, and expire with the key.
        let expires_rows = self.multiplicity == Multiplicity::Many;
        if expires_rows {
            self.stored.track_write_times(clock);
        }
        expires_rows
    }

    fn expire_entries(
        &mut self,
        _state: usize,
        ids: &[u32],
        cutoff: Timestamp,
        _out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        for &key in ids {
            self.stored.expire(key, cutoff);
        }
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        last_access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let (rows, kinds) = split_kinds(&batch, "the matching of retractions")?;
        let mut keys = self.stored.intern_keys(&mut self.table, 0, &rows)?;
        last_access.touch(0, &keys);
        let identities = self.stored.content_hashes(&rows)?;
        let slots = self.stored.add_additions(&rows, kinds)?;

        // All retractions of a group but the first are unmatched by design.
        let forwards_unmatched =
            self.multiplicity != Multiplicity::Group && !(self.drops_unmatched && self.may_have_skipped_rows);
        let mut changes = ChangeBuffer::default();
        let mut retracted = Vec::new();
        for (row, &kind) in kinds.iter().enumerate() {
            let max_retracted = match (self.multiplicity, is_retraction(kind)) {
                (Multiplicity::Group, true) => usize::MAX,
                (Multiplicity::One, _) | (Multiplicity::Many, true) => 1,
                (Multiplicity::Many | Multiplicity::Group, false) => 0,
            };
            let mut is_matched = false;
            for slot in std::iter::from_fn(|| self.stored.unlink_by_content(keys[row], identities[row]))
                .take(max_retracted)
            {
                changes
                    .push(if is_retraction(kind) { kind } else { UPDATE_BEFORE }, RowLocation::Stored(slot));
                retracted.push(slot);
                is_matched = true;
            }

            if !is_retraction(kind) {
                self.stored.link(slots[row], keys[row], Some(identities[row]), 0);
                changes.push(if is_matched { UPDATE_AFTER } else { kind }, RowLocation::Input(row));
            } else if !is_matched && forwards_unmatched {
                // Forward an unmatched retraction, because it may still match a row in the sink.
                changes.push(kind, RowLocation::Input(row));
            }
        }
        let changes = changes.into_batch(self.schema.clone(), &rows, &self.stored.rows)?;

        retracted.into_iter().for_each(|slot| self.stored.rows.remove(slot));
        keys.retain(|key| !self.stored.has_rows(*key));
        keys.sort_unstable();
        keys.dedup();
        self.table.remove_all(&keys);

        if changes.num_rows() == 0 { Ok(()) } else { out.emit(changes) }
    }
}
