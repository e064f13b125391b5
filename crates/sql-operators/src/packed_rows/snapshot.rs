//! Captures packed rows for a checkpoint without copying them. The checkpoint's thread unpacks them one key
//! group at a time, so the operator does not wait, and the rows never exist as columns all at once.
//!
//! Invariant: a snapshot never changes. The slab copies a shared page before writing to it.

use arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use arrow::compute::take;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::data::key_group::key_group;
use streamkeeper_sql_expr::batch_size::ranges_of;

use super::PackedRows;
use super::layout::RowLayout;
use super::slab::{Location, Page, bytes_at};
use crate::keyed::KeyedStateDescriptor;
use crate::keys::hash_columns;

/// The number of rows that are measured at a time, before they are divided into batches by size.
const CHUNK_ROWS: usize = 8192;

struct Snapshot {
    layout: RowLayout,
    pages: Vec<Page>,
    locations: Vec<Location>,
}

impl PackedRows {
    /// Captures the committed rows in `slots` as the state that `descriptor` describes. `extra_columns` follow
    /// the packed ones, and have a value for each of `slots`.
    pub(crate) fn snapshot(
        &mut self,
        slots: &[u32],
        extra_columns: Vec<ArrayRef>,
        descriptor: &KeyedStateDescriptor,
        max_parallelism: u16,
    ) -> ChunkReader<RecordBatch> {
        let snapshot = Snapshot {
            layout: self.layout.clone(),
            pages: self.slab.share_pages(),
            locations: slots.iter().map(|slot| self.locations[*slot as usize]).collect(),
        };
        let schema = descriptor.schema.clone();
        let keys = descriptor.keys.clone();

        Box::new(move |each| {
            for indices in snapshot.indices_by_key_group(&keys, max_parallelism)? {
                snapshot.unpack(
                    &indices,
                    &Vec::from_iter(0..snapshot.layout.width()),
                    |indices, mut columns| {
                        let indices = UInt32Array::from(indices.to_vec());
                        for column in &extra_columns {
                            columns.push(take(column, &indices, None)?);
                        }
                        each(RecordBatch::try_new(schema.clone(), columns)?)
                    },
                )?;
            }
            Ok(())
        })
    }
}

impl Snapshot {
    /// Passes the given `columns` of the rows at `indices` to `each`, in batches of bounded size.
    fn unpack(
        &self,
        indices: &[u32],
        columns: &[usize],
        mut each: impl FnMut(&[u32], Vec<ArrayRef>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        for indices in indices.chunks(CHUNK_ROWS) {
            let locations: Vec<Location> =
                indices.iter().map(|index| self.locations[*index as usize]).collect();
            let rows: Vec<&[u8]> =
                locations.into_iter().map(|location| bytes_at(&self.pages, location)).collect();
            let sizes: Vec<usize> = rows.iter().map(|row| row.len()).collect();
            for range in ranges_of(&sizes) {
                each(&indices[range.clone()], self.layout.unpack(&rows[range], columns.iter().copied())?)?;
            }
        }
        Ok(())
    }

    /// The indices of the rows of each key group.
    fn indices_by_key_group(&self, keys: &[usize], max_parallelism: u16) -> OperatorResult<Vec<Vec<u32>>> {
        let mut groups = vec![Vec::new(); usize::from(max_parallelism)];
        let mut hashes = Vec::new();
        self.unpack(&Vec::from_iter(0..self.locations.len() as u32), keys, |indices, columns| {
            hash_columns(&columns, indices.len(), &mut hashes)?;
            for (index, hash) in indices.iter().zip(&hashes) {
                groups[usize::from(key_group(*hash, max_parallelism))].push(*index);
            }
            Ok(())
        })?;
        Ok(groups)
    }
}
