//! Maps Rust structs to rows with `#[derive(Record)]`, and provides rows with a dynamic schema.
//!
//! Invariant: [`Record::from_batch`] reads back what [`Record::to_batch`] wrote, except for lost precision
//! (see the table). The types and the nulls of a batch are checked once for each column, and no value is boxed.
//!
//! - [`Record`]: a struct whose fields are columns; [`FieldValue`]: the trait of field types
//! - `scalar`, `temporal`, `nested`, [`Decimal`]: the types of fields
//! - [`Row`] and [`Value`]: a row without a struct
//! - [`RowKind`] and [`Changelog`]: changelog rows
//! - [`TableRow`] and [`StreamRow`]: the row types of query results, and of streams that become tables
//!
//! | Rust | Flink |
//! |---|---|
//! | `bool` | BOOLEAN |
//! | `i8`, `i16`, `i32`, `i64` | TINYINT, SMALLINT, INT, BIGINT |
//! | `f32`, `f64` | FLOAT, DOUBLE |
//! | `String` | STRING |
//! | `Vec<u8>` | BYTES |
//! | [`Decimal<P, S>`](Decimal) | DECIMAL(P, S) |
//! | `chrono::NaiveDate` | DATE |
//! | `chrono::NaiveTime` | TIME(3): truncated to milliseconds |
//! | `chrono::NaiveDateTime` | TIMESTAMP(9), or of the precision that `#[record(precision = …)]` sets; the rest is truncated |
//! | `chrono::DateTime<Utc>` | TIMESTAMP_LTZ, of the same precisions |
//! | `Vec<T>` | ARRAY |
//! | `BTreeMap<K, V>`, `HashMap<K, V>` | MAP |
//! | a [`Record`] | ROW |
//! | `Option<T>` | the same, and NULL; all others are NOT NULL |

mod changelog;
mod decimal;
mod nested;
mod row;
mod scalar;
mod table_row;
mod temporal;
mod value;

use arrow::array::{Array, ArrayRef, RecordBatch, StructArray};
use arrow::buffer::NullBuffer;

pub use self::changelog::{Changelog, RowKind};
pub use self::decimal::Decimal;
pub use self::nested::Cells;
pub use self::row::{FromValue, Row};
pub use self::table_row::{StreamRow, TableRow};
pub use self::temporal::EventTime;
pub use self::value::Value;
pub use crate::ConnectorError;
use crate::schema::to_arrow_schema;
pub use crate::schema::{DataType, Field, TypeKind};

/// Milliseconds since the Unix epoch: the same type as the runtime's event time.
type Timestamp = i64;

type Result<T> = std::result::Result<T, ConnectorError>;

/// A type that can be a field of a [`Record`]: defines how it is written to and read from a column.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a field of a record",
    label = "no column type can hold this type",
    note = "supported: bool, i8, i16, i32, i64, f32, f64, String, Vec<u8>, Decimal<P, S>, chrono's NaiveDate, NaiveTime, \
            NaiveDateTime and DateTime<Utc>, Vec<T>, BTreeMap<K, V>, HashMap<K, V>, Option<T>, and structs that derive \
            Record"
)]
pub trait FieldValue: Sized {
    /// A validated column from which values are read.
    type Reader;

    /// The column type of this field type, including its nullability.
    fn data_type() -> DataType;

    /// Builds a column from `values`, where `None` is NULL. `data_type` is [`Self::data_type`], possibly with
    /// another precision.
    ///
    /// # Errors
    /// When a value is out of the type's range, or the values are too large for one batch.
    fn write<'a, I>(values: I, data_type: &DataType) -> Result<ArrayRef>
    where
        Self: 'a,
        I: Iterator<Item = Option<&'a Self>> + Clone;

    /// Validates a column, and returns a reader for it. Rows that are NULL in `parent` (a row, list or option
    /// around it) are never read.
    ///
    /// # Errors
    /// When the column has another type, an unexpected NULL, or a value outside the Rust type's range.
    fn reader(column: &ArrayRef, parent: Option<&NullBuffer>) -> Result<Self::Reader>;

    /// Reads the value at `row`.
    fn read(reader: &Self::Reader, row: usize) -> Self;
}

/// A [`FieldValue`] that is never NULL: any field type except `Option`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can be NULL, which is not possible here",
    note = "a key field, a map key and the content of an Option must be NOT NULL"
)]
pub trait NotNull: FieldValue {}

/// A struct whose fields are the columns of a table.
///
/// Derive it with `use streamkeeper::prelude::*`; the derive macro documents the attributes.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is neither a record nor a field of one",
    note = "write `#[derive(Record)]` above a struct to make it one; its fields can be bool, i8, i16, i32, i64, f32, f64, \
            String, Vec<u8>, Decimal<P, S>, chrono's NaiveDate, NaiveTime, NaiveDateTime and DateTime<Utc>, Vec<T>, \
            BTreeMap<K, V>, HashMap<K, V>, Option<T>, and other records"
)]
pub trait Record: Sized {
    /// The validated columns of a batch, from which records are read.
    type Reader;

    /// The field that is the event time, as an index into [`Self::fields`].
    const ROWTIME: Option<usize> = None;

    /// The fields of the primary key, as indices into [`Self::fields`]. Empty if there is no primary key.
    const KEY: &'static [usize] = &[];

    /// Returns the names and types of the record's columns.
    fn fields() -> Vec<Field>;

    /// Builds a column for each of `fields`. `None` is a nested row that is NULL.
    ///
    /// # Errors
    /// As [`FieldValue::write`]. The error names the column.
    fn write<'a, I>(records: I, fields: &[Field]) -> Result<Vec<ArrayRef>>
    where
        Self: 'a,
        I: Iterator<Item = Option<&'a Self>> + Clone;

    /// Finds and validates each field's column by name, and returns a reader for the records.
    ///
    /// # Errors
    /// As [`FieldValue::reader`], and when a column is missing. The error names the column.
    fn reader(cells: &Cells<'_>) -> Result<Self::Reader>;

    /// Reads the record at `row`.
    fn read(reader: &Self::Reader, row: usize) -> Self;

    /// The value of the field that is the event time, in milliseconds since the epoch.
    fn event_time(&self) -> Option<Timestamp> {
        None
    }

    /// Converts records to an Arrow batch.
    ///
    /// # Errors
    /// When a value is out of range for its column. The error names the column.
    fn to_batch(records: &[Self]) -> Result<RecordBatch> {
        let fields = Self::fields();
        let columns = Self::write(records.iter().map(Some), &fields)?;
        RecordBatch::try_new(to_arrow_schema(&fields), columns)
            .map_err(|e| ConnectorError::invalid(e.to_string()))
    }

    /// Converts a batch to records. Columns without a matching field are ignored.
    ///
    /// # Errors
    /// When a column is missing, has another type, or has a NULL where the field is not an `Option`. The
    /// error names the column.
    fn from_batch(batch: &RecordBatch) -> Result<Vec<Self>> {
        let rows = batch.num_rows();
        let reader = Self::reader(&Cells::of_batch(batch))?;
        Ok((0..rows).map(|row| Self::read(&reader, row)).collect())
    }
}

/// Helpers with which derived code writes and validates columns.
pub mod derive {
    pub use arrow::array::ArrayRef;

    pub use super::temporal::{EventTime, with_precision};
    use super::{Cells, ConnectorError, Field, FieldValue, NotNull, Result, Timestamp};

    /// Builds the column for a record's field.
    pub fn write<'a, T: FieldValue + 'a>(
        values: impl Iterator<Item = Option<&'a T>> + Clone,
        field: &Field,
    ) -> Result<ArrayRef> {
        T::write(values, &field.data_type).map_err(|e| e.with_path_prefix(&field.name))
    }

    /// Validates the column `name`, and returns a reader for it.
    pub fn reader<T: FieldValue>(cells: &Cells<'_>, name: &str) -> Result<T::Reader> {
        T::reader(cells.column(name)?, cells.nulls()).map_err(|e| e.with_path_prefix(name))
    }

    /// The event time that a field holds.
    pub fn event_time<T: EventTime>(value: &T) -> Timestamp {
        value.millis()
    }

    /// Compiles only for a type that can be (part of) a key.
    pub const fn assert_key<T: NotNull>() {}

    /// The result type of derived code.
    pub type Columns<T> = std::result::Result<T, ConnectorError>;
}

/// Whether `row` is non-NULL in `parent`. Only such rows are read.
fn is_valid_in_parent(parent: Option<&NullBuffer>, row: usize) -> bool {
    parent.is_none_or(|nulls| nulls.is_valid(row))
}

/// Downcasts a column to `A`, and checks that no row to be read is NULL.
fn downcast_non_null<A: Array + Clone + 'static>(
    column: &ArrayRef,
    parent: Option<&NullBuffer>,
    expected: &DataType,
) -> Result<A> {
    let mismatch = || type_mismatch_error(expected, column);
    let array = column.as_any().downcast_ref::<A>().ok_or_else(mismatch)?;
    check_not_null(column, parent, expected)?;
    Ok(array.clone())
}

fn check_not_null(column: &ArrayRef, parent: Option<&NullBuffer>, expected: &DataType) -> Result<()> {
    let Some(nulls) = column.logical_nulls().filter(|nulls| nulls.null_count() > 0) else { return Ok(()) };
    match (0..column.len()).find(|row| nulls.is_null(*row) && is_valid_in_parent(parent, *row)) {
        None => Ok(()),
        Some(row) => {
            Err(ConnectorError::NullValue { column: String::new(), expected: expected.to_string(), row })
        }
    }
}

fn type_mismatch_error(expected: &DataType, found: &ArrayRef) -> ConnectorError {
    ConnectorError::TypeMismatch {
        column: String::new(),
        expected: expected.to_string(),
        found: value::type_name(found.data_type()),
    }
}

/// Maps a nested record to a ROW column.
impl<R: Record> FieldValue for R {
    type Reader = R::Reader;

    fn data_type() -> DataType {
        DataType::from(TypeKind::Row(R::fields())).not_null()
    }

    fn write<'a, I>(values: I, data_type: &DataType) -> Result<ArrayRef>
    where
        Self: 'a,
        I: Iterator<Item = Option<&'a Self>> + Clone,
    {
        nested::write_row(values, data_type)
    }

    fn reader(column: &ArrayRef, parent: Option<&NullBuffer>) -> Result<Self::Reader> {
        let expected = Self::data_type();
        let array: StructArray = downcast_non_null(column, parent, &expected)?;
        R::reader(&Cells::of_row(&array, parent))
    }

    fn read(reader: &Self::Reader, row: usize) -> Self {
        R::read(reader, row)
    }
}

impl<R: Record> NotNull for R {}
