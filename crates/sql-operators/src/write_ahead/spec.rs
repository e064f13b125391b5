//! Describes the sink of a [`WriteAhead`](super::WriteAhead) operator.

use streamkeeper_types::schema::Field;

/// The changes that an undo log can revert.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndoScope {
    /// Only inserts. That suffices if a replay overwrites each changed row that the checkpoint's result has.
    Inserts,
    /// All changes. Retractions must have the values of their old rows.
    AllChanges,
}

/// The sink table of a [`WriteAhead`](super::WriteAhead) operator.
#[derive(Debug, Clone)]
pub struct WriteAheadSpec {
    /// The table's name, for messages.
    pub table: String,
    /// Identifies the table, and the rows that the query writes to it.
    pub target: String,
    /// The written columns. The row kind follows them.
    pub columns: Vec<Field>,
    /// The positions of the primary key's columns.
    pub primary_key: Vec<usize>,
    /// The positions of the columns that the sink reads in a delete.
    pub delete_columns: Vec<usize>,
    /// Whether a retraction is retained when a new row of its key follows. The sink may store the two rows in
    /// different locations.
    pub retains_retractions: bool,
    /// Whether the input comes from [`ToUpserts`](crate::upserts::ToUpserts). A `+U` then always replaces a
    /// row, and a `-U` serves only the undo log.
    pub has_merged_updates: bool,
    /// Whether a start without a checkpoint reads all input that earlier attempts have read. Otherwise, their
    /// rows are not undone.
    pub rereads_input: bool,
}

impl WriteAheadSpec {
    /// The names and types of the primary key's columns. Checkpoints store this text.
    pub fn key_text(&self) -> String {
        let describe = |column: &usize| {
            let Field { name, data_type } = &self.columns[*column];
            format!("{name} {}", data_type.clone().with_nullable(true))
        };
        self.primary_key.iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}
