//! Macros that implement the storage methods of [`KeyedLogic`](crate::keyed::KeyedLogic). That trait is
//! released with these methods, so it cannot name its containers through an associated type.

/// Implements `table` and `table_mut` for the key table in the given field.
macro_rules! key_table {
    ($table:ident) => {
        fn table(&self) -> &$crate::keys::GroupTable {
            &self.$table
        }

        fn table_mut(&mut self) -> &mut $crate::keys::GroupTable {
            &mut self.$table
        }
    };
}

/// Implements the storage methods for the fields that hold the key table and the containers. The traits
/// `Container` and `Containers` must be in scope.
///
/// An operator with further data per key lists the methods that this data does not affect, and implements
/// the others: `delegate_storage!(table, stored, [bytes, rows, captured])`. The key table's accessors,
/// `states`, `key_columns`, `rows_kept` and `compact` are always delegated.
macro_rules! delegate_storage {
    ($table:ident, $stored:ident) => {
        delegate_storage!($table, $stored, [clear, bytes, rows, captured, add, forget, renumber]);
    };
    ($table:ident, $stored:ident, [$($method:ident),*]) => {
        $crate::keyed::containers::key_table!($table);
        $(delegate_storage!(@$method $table, $stored);)*

        fn states(&self) -> OperatorResult<Vec<$crate::keyed::KeyedStateDescriptor>> {
            Ok(self.$stored.all().iter().map(Container::descriptor).collect())
        }

        fn key_columns(&self, input: usize) -> &[usize] {
            self.$stored.input_keys(input)
        }

        fn rows_kept(&self) -> usize {
            self.$stored.all().iter().map(|container| container.store().len()).sum()
        }

        fn compact(&mut self) -> OperatorResult<()> {
            self.$stored.all_mut().iter_mut().try_for_each(|container| container.store_mut().compact())
        }
    };
    (@clear $table:ident, $stored:ident) => {
        fn clear(&mut self) -> OperatorResult<()> {
            self.$stored.reset(&mut self.$table)
        }
    };
    (@bytes $table:ident, $stored:ident) => {
        fn bytes(&self, extra_keys: usize) -> usize {
            self.$stored.total_bytes(&self.$table, extra_keys)
        }
    };
    (@rows $table:ident, $stored:ident) => {
        fn rows(
            &self,
            state: usize,
            ids: &[u32],
            owners: &mut Vec<u32>,
        ) -> OperatorResult<Vec<arrow::array::ArrayRef>> {
            self.$stored.all()[state].export(ids, owners)
        }
    };
    (@captured $table:ident, $stored:ident) => {
        fn captured(&self, state: usize) -> Option<Vec<$crate::join::row_store::CapturedChunk>> {
            Some(self.$stored.all()[state].capture())
        }
    };
    (@add $table:ident, $stored:ident) => {
        fn add(&mut self, state: usize, rows: RecordBatch) -> OperatorResult<()> {
            self.$stored.import_rows(&mut self.$table, state, rows)
        }
    };
    (@forget $table:ident, $stored:ident) => {
        fn forget(&mut self, ids: &[u32]) {
            self.$stored.remove_keys(&mut self.$table, ids);
        }
    };
    (@renumber $table:ident, $stored:ident) => {
        fn renumber(&mut self, keys: &streamkeeper_dataflow::base::renumbering::Renumbering) -> OperatorResult<()> {
            self.$stored.all_mut().iter_mut().try_for_each(|container| container.renumber(keys))
        }
    };
}

pub(crate) use {delegate_storage, key_table};
