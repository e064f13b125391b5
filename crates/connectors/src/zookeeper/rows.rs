//! Converts znodes to table rows: the format's columns, the key, metadata and the row kind.
//!
//! The row that an update or deletion retracts is decoded from the previously emitted data, so it equals the
//! row that was emitted.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, Int8Array, Int32Array, Int64Array, RecordBatch, RecordBatchOptions, StringArray,
    TimestampMillisecondArray,
};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema, SchemaRef};
use streamkeeper_connector_api::lookup::{LookupSource, LookupTable};
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Source, SourceReader, SplitEnumerator};
use streamkeeper_dataflow::data::key_group::hash_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::shorten;
use streamkeeper_formats::documents::DocumentDecoder;
use streamkeeper_formats::format::Format;
use streamkeeper_formats::unmatched::UnmatchedColumns;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use crate::zookeeper::mirror::Change;
use crate::zookeeper::source::{ZNodeBatchBuilder, ZooKeeperSource, enumerator};
use crate::zookeeper::subscription::ZNodeSubscription;
use crate::zookeeper::znode::{ZNode, relative_path};

/// A metadata column of the connector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Metadata {
    Path,
    Version,
    Czxid,
    Mzxid,
    Ctime,
    Mtime,
    EphemeralOwner,
}

impl Metadata {
    pub(crate) const ALL: [(&str, Self); 7] = [
        ("path", Self::Path),
        ("version", Self::Version),
        ("czxid", Self::Czxid),
        ("mzxid", Self::Mzxid),
        ("ctime", Self::Ctime),
        ("mtime", Self::Mtime),
        ("ephemeral-owner", Self::EphemeralOwner),
    ];

    pub(crate) fn from_key(key: &str) -> Option<Self> {
        Self::ALL.iter().find(|(name, _)| *name == key).map(|(_, metadata)| *metadata)
    }

    pub(crate) fn kind(self) -> TypeKind {
        match self {
            Self::Path => TypeKind::Varchar(streamkeeper_types::schema::MAX_LENGTH),
            Self::Version => TypeKind::Int,
            Self::Czxid | Self::Mzxid | Self::EphemeralOwner => TypeKind::BigInt,
            Self::Ctime | Self::Mtime => TypeKind::TimestampLtz(3),
        }
    }

    fn array(self, znodes: &[&ZNode]) -> ArrayRef {
        let long = |value: fn(&ZNode) -> i64| znodes.iter().map(move |z| value(z));
        match self {
            Self::Path => Arc::new(StringArray::from_iter_values(znodes.iter().map(|z| &z.path))),
            Self::Version => Arc::new(Int32Array::from_iter_values(znodes.iter().map(|z| z.version))),
            Self::Czxid => Arc::new(Int64Array::from_iter_values(long(|z| z.czxid))),
            Self::Mzxid => Arc::new(Int64Array::from_iter_values(long(|z| z.mzxid))),
            Self::EphemeralOwner => Arc::new(Int64Array::from_iter_values(long(|z| z.ephemeral_owner))),
            Self::Ctime => Arc::new(
                TimestampMillisecondArray::from_iter_values(long(|z| z.ctime_ms)).with_timezone("UTC"),
            ),
            Self::Mtime => Arc::new(
                TimestampMillisecondArray::from_iter_values(long(|z| z.mtime_ms)).with_timezone("UTC"),
            ),
        }
    }
}

/// The origin of an output column.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Cell {
    /// The znode's path relative to the table's path.
    Key,
    /// A column decoded from the znode's data, as an index into the decoder's output.
    Value(usize),
    /// The znode's stat.
    Metadata(Metadata),
}

/// A table over znodes.
pub(crate) struct TableSource {
    pub(crate) source: ZooKeeperSource,
    pub(crate) format: Format,
    /// The columns that the format decodes from the znode's data.
    pub(crate) values: Vec<Field>,
    /// The indices into `values` that are read.
    pub(crate) projection: Vec<usize>,
    /// The output columns, each with its origin.
    pub(crate) columns: Vec<(Field, Cell)>,
    pub(crate) unmatched_columns: UnmatchedColumns,
}

impl Source<RecordBatch> for TableSource {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        enumerator(restored)
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(self.source.read(context, TableRows::new(self, context.bad_rows())))
    }

    fn is_bounded(&self) -> bool {
        self.source.reads_once
    }
}

impl LookupSource for TableSource {
    fn follow(&self, context: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>> {
        let subscription = ZNodeSubscription::start(&self.source, context, Vec::new())?;
        // Without dead letters, an error is not deferred, because lookups would miss the row meanwhile.
        let bad_rows =
            if context.bad_rows().has_dead_letters() { context.bad_rows() } else { BadRows::default() };
        Ok(Box::new(ZNodeLookupTable { subscription, rows: TableRows::new(self, bad_rows) }))
    }
}

/// A lookup table backed by znodes.
struct ZNodeLookupTable {
    subscription: ZNodeSubscription,
    rows: TableRows,
}

impl LookupTable for ZNodeLookupTable {
    fn changes(&mut self) -> OperatorResult<Option<RecordBatch>> {
        while let Some(changes) = self.subscription.changes()? {
            // A document that the format skips yields no row.
            if let Some(batch) = self.rows.build_batch(&changes)? {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    fn has_changes(&self) -> bool {
        self.subscription.has_changes()
    }

    fn is_complete(&self) -> bool {
        self.subscription.is_complete()
    }
}

/// Decodes a znode's data into a row. Returns false if the format skips the document.
fn push_document(documents: &mut DocumentDecoder, znode: &ZNode) -> OperatorResult<bool> {
    let data = znode.data.as_deref().unwrap_or_default();
    // Treat empty data as a document without fields.
    let document = if data.trim_ascii().is_empty() && !documents.is_raw() { b"{}" } else { data };
    let malformed = |reason: String| {
        let shown = shorten(data);
        OperatorError::fatal(format!("{}: malformed document: {reason} in {shown}", znode.path)).of_bad_row()
    };
    let rows = documents.push(document).map_err(|error| error.failure(malformed))?;
    // The decoder reports each kind of warning only once.
    for (warning, reason) in documents.take_doubts() {
        warning.log(format_args!("{}: {reason}", znode.path));
    }
    match rows {
        0 => Ok(false),
        1 => Ok(true),
        records => {
            documents.take_back(documents.rows() - records);
            Err(malformed(format!("a znode is one row, but this one holds {records} records")))
        }
    }
}

struct TableRows {
    root: String,
    values: DocumentDecoder,
    cells: Vec<Cell>,
    bad_rows: BadRows,
    schema: SchemaRef,
}

impl TableRows {
    fn new(table: &TableSource, bad_rows: BadRows) -> Self {
        let fields: Vec<Field> = table.columns.iter().map(|(field, _)| field.clone()).collect();
        let mut arrow: Vec<_> = to_arrow_schema(&fields).fields().iter().cloned().collect();
        if !table.source.reads_once {
            arrow.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
        }
        Self {
            root: table.source.root.clone(),
            values: DocumentDecoder::new(&table.format, &table.values, &table.projection)
                .checked()
                .watching(&table.unmatched_columns),
            bad_rows,
            cells: table.columns.iter().map(|(_, cell)| *cell).collect(),
            schema: Arc::new(Schema::new(arrow)),
        }
    }

    /// Decodes a znode, and returns whether it has a row.
    fn push(&mut self, znode: Option<&ZNode>, is_retraction: bool) -> OperatorResult<bool> {
        let Some(znode) = znode else { return Ok(false) };
        let error = match push_document(&mut self.values, znode) {
            Err(error) if error.is_bad_row() => error,
            result => return result,
        };

        let id = hash_bytes(znode.path.as_bytes());
        if is_retraction {
            self.bad_rows.retract_row(id, error)?;
        } else {
            self.bad_rows.withhold_row(id, error, || BadRow::Record {
                bytes: znode.data.as_deref().unwrap_or_default().to_vec(),
                position: format!("{}, version {}", znode.path, znode.version),
            })?;
        }
        Ok(false)
    }
}

impl ZNodeBatchBuilder<RecordBatch> for TableRows {
    fn build_batch(&mut self, changes: &[Change]) -> OperatorResult<Option<RecordBatch>> {
        let mut kinds: Vec<i8> = Vec::with_capacity(changes.len() * 2);
        let mut znodes = Vec::with_capacity(changes.len() * 2);
        for change in changes {
            let before = self.push(change.before.as_ref(), true)?;
            let after = self.push(change.after.as_ref(), false)?;
            kinds.extend(match (before, after) {
                (false, false) => [].as_slice(),
                (false, true) => &[0i8],
                (true, true) => &[1, 2],
                (true, false) => &[3],
            });
            if before {
                znodes.extend(change.before.iter());
            }
            if after {
                znodes.extend(change.after.iter());
            }
        }

        if kinds.is_empty() {
            return Ok(None);
        }
        let values = self.values.finish()?;
        let array = |cell: &Cell| -> ArrayRef {
            match cell {
                Cell::Value(column) => values[*column].clone(),
                Cell::Metadata(metadata) => metadata.array(&znodes),
                Cell::Key => {
                    let names = znodes.iter().map(|z| relative_path(&self.root, &z.path).unwrap_or(&z.path));
                    Arc::new(StringArray::from_iter_values(names))
                }
            }
        };
        let mut columns: Vec<ArrayRef> = self.cells.iter().map(array).collect();
        let options = RecordBatchOptions::new().with_row_count(Some(kinds.len()));
        if self.schema.fields().len() > columns.len() {
            columns.push(Arc::new(Int8Array::from(kinds)));
        }
        Ok(Some(RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)?))
    }
}

/// The type of a metadata column. All metadata columns are NOT NULL.
pub(crate) fn metadata_type(key: &str) -> Option<DataType> {
    Metadata::from_key(key).map(|metadata| DataType::from(metadata.kind()).not_null())
}
