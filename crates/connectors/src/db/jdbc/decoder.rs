//! Converts the rows of a scan or a lookup to batches. Does no I/O.

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_formats::codec::{BATCH_ROWS, shorten};
use streamkeeper_formats::column::Column;
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use crate::db::mysql::values::ValueReader;
use crate::db::postgres;
use crate::db::values::{ReadRules, ReadWarning, Row, is_zero_date, remedy};

/// How a query reads a column.
pub(super) struct SelectedColumn {
    pub(super) field: Field,
    /// The expression in the SELECT list.
    pub(super) sql: String,
    pub(super) conversion: Conversion,
}

pub(super) fn select_list(columns: &[SelectedColumn]) -> String {
    Vec::from_iter(columns.iter().map(|column| column.sql.as_str())).join(", ")
}

pub(super) enum Conversion {
    Postgres,
    MySql(ValueReader),
}

struct DecodedColumn {
    selected: SelectedColumn,
    builder: Column,
    warning: ReadWarning,
}

pub(super) struct RowDecoder {
    columns: Vec<DecodedColumn>,
    schema: SchemaRef,
    rules: ReadRules,
    row_count: usize,
    byte_count: usize,
    scratch: Vec<u8>,
}

impl RowDecoder {
    /// A decoder of the leading `columns` of each row.
    pub(super) fn new(table: &str, columns: Vec<SelectedColumn>, rules: ReadRules) -> Self {
        let schema = to_arrow_schema(&Vec::from_iter(columns.iter().map(|column| column.field.clone())));
        let decoded = |selected: SelectedColumn| DecodedColumn {
            builder: Column::new(&selected.field.data_type),
            warning: ReadWarning::new(table, &selected.field),
            selected,
        };
        let columns = columns.into_iter().map(decoded).collect();
        Self { columns, schema, rules, row_count: 0, byte_count: 0, scratch: Vec::new() }
    }

    /// Appends a row, or returns why one of its values does not fit.
    pub(super) fn push(&mut self, row: Row<'_>) -> Result<(), String> {
        for (DecodedColumn { selected, builder, warning }, text) in self.columns.iter_mut().zip(row.values(0))
        {
            let Some(text) = text else {
                builder.push_null();
                continue;
            };

            let field = &selected.field;
            let fit = match &selected.conversion {
                Conversion::Postgres => postgres::values::push(builder, &field.name, text, self.rules),
                Conversion::MySql(reader) => reader.push(builder, field, text, self.rules, &mut self.scratch),
            };
            let Some(fit) = fit.filter(|fit| self.rules.permits(*fit, &field.data_type.kind)) else {
                let reason = misfit_reason(selected, text);
                self.columns.iter_mut().for_each(|column| column.builder.truncate(self.row_count));
                return Err(reason);
            };
            warning.observe(fit);
            self.byte_count += text.len();
        }
        self.row_count += 1;
        Ok(())
    }

    pub(super) fn is_full(&self) -> bool {
        self.row_count >= BATCH_ROWS || self.byte_count >= MAX_BATCH_BYTES
    }

    /// Takes the buffered rows, if there are any.
    pub(super) fn finish(&mut self) -> OperatorResult<Option<RecordBatch>> {
        if self.row_count == 0 {
            return Ok(None);
        }

        self.byte_count = 0;
        let options = RecordBatchOptions::new().with_row_count(Some(std::mem::take(&mut self.row_count)));
        let arrays =
            self.columns.iter_mut().map(|column| column.builder.finish()).collect::<Result<_, _>>()?;
        Ok(Some(RecordBatch::try_new_with_options(self.schema.clone(), arrays, &options)?))
    }
}

fn misfit_reason(column: &SelectedColumn, text: &[u8]) -> String {
    let Field { name, data_type } = &column.field;
    let remedy = match (&column.conversion, &data_type.kind) {
        (Conversion::MySql(_), TypeKind::Date | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
            if is_zero_date(text) =>
        {
            "set zeroDateTimeBehavior=CONVERT_TO_NULL in the URL to read it as NULL"
        }
        (_, kind) => remedy(kind, text),
    };
    format!("column `{name}`: '{}' does not fit the type {data_type}; {remedy}", shorten(text))
}

/// Formats a row as a line of CSV, in which NULL is an empty field without quotes.
pub(super) fn to_csv(row: Row<'_>) -> Vec<u8> {
    let field = |text: Option<&[u8]>| match text {
        Some(text) if text.is_empty() || text.iter().any(|byte| b",\"\r\n".contains(byte)) => {
            let escaped = Vec::from_iter(text.split(|byte| *byte == b'"')).join(&b"\"\""[..]);
            [b"\"", &escaped[..], b"\""].concat()
        }
        text => text.unwrap_or_default().to_vec(),
    };
    Vec::from_iter(row.values(0).map(field)).join(&b',')
}
