//! A table that a session stores in a catalog from a JAR. Flink passes its catalogs resolved tables, so each
//! expression comes with its type.

use streamkeeper_types::schema::Field;

/// A table's definition, with its expressions as SQL text.
pub struct NewTable {
    /// The columns, in order.
    pub columns: Vec<NewColumn>,
    /// The rowtime column, and the expression of its watermark.
    pub watermark: Option<(Field, String)>,
    /// The name of the primary key's constraint, and its columns.
    pub primary_key: Option<(String, Vec<String>)>,
    /// The names in `PARTITIONED BY`.
    pub partition_keys: Vec<String>,
    /// The `DISTRIBUTED` clause.
    pub distribution: Option<NewDistribution>,
    /// The `WITH` clause.
    pub options: Vec<(String, String)>,
    /// The text of the `COMMENT` clause.
    pub comment: Option<String>,
}

/// A column of a [`NewTable`].
pub struct NewColumn {
    /// The column's name and type.
    pub field: Field,
    /// The source of the column's values.
    pub source: NewColumnSource,
    /// The text of the `COMMENT` clause.
    pub comment: Option<String>,
}

/// Where the values of a [`NewColumn`] come from.
pub enum NewColumnSource {
    /// A field of the connector's rows.
    Physical,
    /// A SQL expression.
    Computed(String),
    /// The connector's metadata.
    Metadata {
        /// The metadata key, if it differs from the column's name.
        key: Option<String>,
        /// Whether the column is read-only.
        is_virtual: bool,
    },
}

/// The `DISTRIBUTED` clause of a [`NewTable`].
pub struct NewDistribution {
    /// `HASH` or `RANGE`.
    pub algorithm: Option<String>,
    /// The bucket keys.
    pub columns: Vec<String>,
    /// The number of buckets.
    pub buckets: Option<u64>,
}
