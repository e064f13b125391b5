//! Serializes a query's rows and column types as text, or in the JSON format of Flink's SQL Gateway. Performs no I/O.

use arrow::array::{Array, ArrayData, ArrayRef, AsArray, RecordBatch, make_array};
use arrow::buffer::Buffer;
use arrow::datatypes::{DataType as ArrowType, Int8Type, TimeUnit};
use arrow::error::ArrowError;
use serde_json::{Value, json};
use streamkeeper_cluster::console::{Row, RowFormat, RowSerializer};
use streamkeeper_dataflow::data::batch::Batch;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_formats::encode::JsonValues;
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::zone::Zone;

/// The JSON prefix of a row, indexed by row kind.
const ROW_PREFIXES: [&str; 4] = [
    r#"{"kind":"INSERT","fields":"#,
    r#"{"kind":"UPDATE_BEFORE","fields":"#,
    r#"{"kind":"UPDATE_AFTER","fields":"#,
    r#"{"kind":"DELETE","fields":"#,
];

/// Serializes the rows of one query.
pub(super) struct GatewayRows {
    columns: Vec<Field>,
    column_descriptions: Value,
    /// The statement's time zone, in which instants are formatted as plain text. JSON output instead uses the
    /// session zone's wall-clock time with a `Z` suffix, as clients expect.
    statement_zone: Zone,
    session_zone: Zone,
}

impl GatewayRows {
    pub(super) fn new(columns: Vec<Field>, statement_zone: Zone, session_zone: Zone) -> Self {
        let column = |column: &Field| json!({ "name": column.name, "logicalType": describe_type(&column.data_type), "comment": null });
        Self {
            column_descriptions: columns.iter().map(column).collect(),
            columns,
            statement_zone,
            session_zone,
        }
    }

    /// Appends each row of the batch to `out` as JSON, followed by a comma.
    fn write_batch(
        &self,
        batch: &RecordBatch,
        format: RowFormat,
        out: &mut Vec<u8>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let (arrays, kinds) = batch
            .columns()
            .split_at_checked(self.columns.len())
            .ok_or("a result batch has too few columns")?;
        let kinds = kinds.first().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());

        let wall_clock =
            arrays.iter().map(|array| to_wall_clock(array.to_data(), self.session_zone).map(make_array));
        let wall_clock: Vec<ArrayRef> =
            if format == RowFormat::Json { wall_clock.collect::<Result<_, _>>()? } else { Vec::new() };
        let values = JsonValues::new(&wall_clock)?;
        let mut texts = Vec::new();

        for row in 0..batch.num_rows() {
            let prefix = ROW_PREFIXES.get(kinds.map_or(0, |kinds| kinds.value(row)) as usize);
            out.extend_from_slice(prefix.ok_or("a result row has an invalid row kind")?.as_bytes());
            if format == RowFormat::Json {
                values.write(row, out)?;
            } else {
                let cells = arrays.iter().zip(&self.columns);
                texts.clear();
                texts.extend(
                    cells.map(|(array, column)| shown(array, &column.data_type, row, self.statement_zone)),
                );
                serde_json::to_writer(&mut *out, &texts)?;
            }
            out.extend_from_slice(b"},");
        }
        Ok(())
    }
}

impl RowSerializer for GatewayRows {
    fn columns(&self) -> &Value {
        &self.column_descriptions
    }

    fn write(
        &self,
        batches: &[Vec<u8>],
        max_rows: u64,
        format: RowFormat,
        out: &mut Vec<u8>,
    ) -> Result<u64, CodedError> {
        if format == RowFormat::Json {
            // Keep the prefix of Flink's error message, because clients match on it.
            JsonValues::check(&self.columns)
                .map_err(|e| format!("Could not map response to JSON: {e}. Ask for rowFormat=PLAIN_TEXT."))?;
        }

        let mut remaining = max_rows;
        out.push(b'[');
        for batch in batches {
            let batch = <RecordBatch as Batch>::decode(batch).map_err(|error| error.to_string())?;
            let rows = batch.num_rows().min(usize::try_from(remaining).unwrap_or(usize::MAX));
            self.write_batch(&batch.slice(0, rows), format, out).map_err(|error| error.to_string())?;
            remaining -= rows as u64;
        }
        out.pop_if(|last| *last == b',');
        out.push(b']');
        Ok(max_rows - remaining)
    }

    fn text_rows(&self, batches: &[Vec<u8>]) -> Result<Vec<Row>, CodedError> {
        let mut rows = Vec::new();
        for batch in batches {
            let batch = <RecordBatch as Batch>::decode(batch).map_err(|error| error.to_string())?;
            // In a changelog, the row kind follows the last column.
            let kinds = batch.columns().get(self.columns.len());
            let kinds = kinds.and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
            for row in 0..batch.num_rows() {
                let kind = ["+I", "-U", "+U", "-D"].get(kinds.map_or(0, |kinds| kinds.value(row)) as usize);
                let cells = batch.columns().iter().zip(&self.columns);
                let cells =
                    cells.map(|(array, field)| shown(array, &field.data_type, row, self.statement_zone));
                rows.push(std::iter::once(kind.map(|kind| (*kind).to_owned())).chain(cells).collect());
            }
        }
        Ok(rows)
    }
}

/// Shifts each instant to its wall-clock time in `zone`.
fn to_wall_clock(data: ArrayData, zone: Zone) -> Result<ArrayData, ArrowError> {
    if let ArrowType::Timestamp(unit, Some(_)) = data.data_type() {
        let units_per_ms = match unit {
            TimeUnit::Second | TimeUnit::Millisecond => 1,
            TimeUnit::Microsecond => 1_000,
            TimeUnit::Nanosecond => 1_000_000,
        };
        let offset = zone.offsets();
        let instants = data.buffer::<i64>(0).iter().take(data.len());
        let local: Buffer = instants
            .map(|instant| instant.saturating_add(offset(instant.div_euclid(units_per_ms)) * units_per_ms))
            .collect();
        return data.into_builder().offset(0).buffers(vec![local]).build();
    }

    if data.child_data().is_empty() {
        return Ok(data);
    }
    let children =
        data.child_data().iter().map(|child| to_wall_clock(child.clone(), zone)).collect::<Result<_, _>>()?;
    data.into_builder().child_data(children).build()
}

/// Describes a type as JSON. A type that Flink clients lack is described by its serialized form.
fn describe_type(data_type: &DataType) -> Value {
    use TypeKind as T;
    let length = |length: &u32| json!({ "length": (*length).min(i32::MAX.unsigned_abs()) });
    let precision = |precision: &u8| json!({ "precision": precision });
    let (name, mut description) = match &data_type.kind {
        T::Char(max_length) => ("CHAR", length(max_length)),
        T::Varchar(max_length) => ("VARCHAR", length(max_length)),
        T::Variant => ("VARCHAR", length(&u32::MAX)),
        T::Binary(max_length) => ("BINARY", length(max_length)),
        T::Varbinary(max_length) => ("VARBINARY", length(max_length)),
        T::Bitmap => ("VARBINARY", length(&u32::MAX)),
        T::Boolean => ("BOOLEAN", json!({})),
        T::TinyInt => ("TINYINT", json!({})),
        T::SmallInt => ("SMALLINT", json!({})),
        T::Int => ("INTEGER", json!({})),
        T::BigInt => ("BIGINT", json!({})),
        T::Float => ("FLOAT", json!({})),
        T::Double => ("DOUBLE", json!({})),
        T::Decimal { precision, scale } => ("DECIMAL", json!({ "precision": precision, "scale": scale })),
        T::Date => ("DATE", json!({})),
        T::Time(digits) => ("TIME_WITHOUT_TIME_ZONE", precision(digits)),
        T::Timestamp(digits) => ("TIMESTAMP_WITHOUT_TIME_ZONE", precision(digits)),
        T::TimestampLtz(digits) => ("TIMESTAMP_WITH_LOCAL_TIME_ZONE", precision(digits)),
        T::IntervalYearMonth => ("INTERVAL_YEAR_MONTH", json!({ "precision": 2, "resolution": "MONTH" })),
        T::IntervalDayTime => {
            ("INTERVAL_DAY_TIME", json!({ "precision": 2, "fractionalPrecision": 3, "resolution": "SECOND" }))
        }
        T::Array(element) => ("ARRAY", json!({ "elementType": describe_type(element) })),
        T::Multiset(element) => ("MULTISET", json!({ "elementType": describe_type(element) })),
        T::Map(key, value) => {
            ("MAP", json!({ "keyType": describe_type(key), "valueType": describe_type(value) }))
        }
        T::Row(fields) => {
            let field =
                |field: &Field| json!({ "name": field.name, "fieldType": describe_type(&field.data_type) });
            ("ROW", json!({ "fields": fields.iter().map(field).collect::<Value>() }))
        }
        T::Null => ("NULL", json!({})),
    };

    description["type"] = name.into();
    description["nullable"] = data_type.nullable.into();
    description
}
