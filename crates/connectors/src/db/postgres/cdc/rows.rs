//! Appends the values of PostgreSQL's rows to a batch of changes.

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::column::Column;
use streamkeeper_types::schema::Field;

use super::pgoutput::Cell;
use crate::db::cdc::ChangeBatchBuilder;
use crate::db::postgres::values;

impl ChangeBatchBuilder {
    /// Appends a value to the current row, which [`ChangeBatchBuilder::end_row`] completes.
    ///
    /// # Errors
    /// When the WAL omits the value. A value that cannot be converted makes the row a bad row instead.
    #[inline(always)]
    pub(super) fn push(&mut self, column: usize, cell: Cell<'_>) -> OperatorResult<()> {
        match cell {
            Cell::Null => self.columns[column].push_null(),
            Cell::Text(text) => self.push_text(column, text),
            Cell::Unchanged => self.push_unchanged(column)?,
        }
        Ok(())
    }

    fn push_text(&mut self, column: usize, text: &[u8]) {
        let name = &self.projection.columns[column].name;
        let fit = values::push(&mut self.columns[column], name, text, self.projection.rules);
        self.key_id ^= self.projection.key_hash(column, text);
        if let Some(checksum) = &mut self.checksum {
            checksum.add_value(name, text);
        }
        self.check_value(column, text, fit);
    }

    #[cold]
    fn push_unchanged(&mut self, column: usize) -> OperatorResult<()> {
        if self.projection.marks_unchanged {
            self.mark_unchanged(column, false);
            return self.push_unknown(column);
        }
        let Field { name, data_type } = &self.projection.columns[column];
        Err(OperatorError::fatal(format!(
            "column `{name}` of type {data_type}: the WAL omits a large (TOAST) value that an update left \
             unchanged. Run ALTER TABLE … REPLICA IDENTITY FULL, or omit the column"
        )))
    }

    /// Appends a placeholder for an unknown value: NULL, or an empty or zero value if the column is NOT NULL.
    pub(super) fn push_unknown(&mut self, column: usize) -> OperatorResult<()> {
        let into = &mut self.columns[column];
        let Field { name, data_type } = &self.projection.columns[column];
        let is_pushed = match into {
            into if data_type.nullable => {
                into.push_null();
                true
            }
            Column::Text(into) | Column::Binary(into) => {
                into.push(b"");
                true
            }
            into @ Column::List { .. } => {
                into.close_row();
                true
            }
            into => into.push_number(b"0"),
        };
        if !is_pushed {
            let reason = "the WAL has no value, but the column is NOT NULL";
            return Err(OperatorError::fatal(format!("column `{name}` of type {data_type}: {reason}")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::AsArray;
    use arrow::datatypes::TimestampMillisecondType;
    use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
    use streamkeeper_formats::codec::Encoder;
    use streamkeeper_formats::csv::{CsvEncoder, CsvOptions};
    use streamkeeper_types::row_kind::{DELETE, ROW_KIND_COLUMN, UPDATE_AFTER};
    use streamkeeper_types::schema::{MetadataColumn, TypeKind};

    use super::*;
    use crate::db::cdc::{CdcProjection, metadata_type};

    fn table() -> TableDescriptor {
        let kinds = [
            ("id", TypeKind::BigInt),
            ("ok", TypeKind::Boolean),
            ("bytes", TypeKind::Varbinary(streamkeeper_types::schema::MAX_LENGTH)),
            ("at", TypeKind::TimestampLtz(3)),
            ("n", TypeKind::Decimal { precision: 10, scale: 2 }),
            ("day", TypeKind::Date),
        ];
        let metadata = |key: &str| MetadataColumn {
            name: key.into(),
            key: key.into(),
            data_type: metadata_type(key).expect("a known metadata key"),
        };
        TableDescriptor {
            name: "t".into(),
            columns: kinds.map(|(name, kind)| Field::new(name, kind.into())).to_vec(),
            metadata_columns: vec![metadata("op_ts"), metadata("table_name"), metadata("row_kind")],
            ..TableDescriptor::default()
        }
    }

    #[test]
    fn postgres_text_values_are_parsed_into_typed_columns() {
        let request = ScanRequest { projection: vec![7, 0, 1, 2, 3, 4, 5, 6, 8], ..ScanRequest::default() };
        let projection =
            CdcProjection::new(&table(), &request, Some("shop"), true).expect("the projected columns exist");
        let mut rows = ChangeBatchBuilder::new(Arc::new(projection));

        let texts: [&[u8]; 6] =
            [b"1", b"t", b"\\x00ff", b"2024-02-29 10:00:00.5+00", b"12.30", b"2024-02-29"];
        for (at, text) in texts.into_iter().enumerate() {
            rows.push(at, Cell::Text(text)).expect("a valid value");
        }
        rows.end_row(UPDATE_AFTER, 7, ("public", "orders"));
        (0..6).for_each(|at| rows.push(at, Cell::Null).expect("the column is nullable"));
        rows.end_row(DELETE, 8, ("public", "others"));
        let batch = rows.finish().expect("rows");

        let fields = batch.schema().fields().iter().map(|field| field.name().clone()).collect::<Vec<_>>();
        assert_eq!(
            fields,
            ["table_name", "id", "ok", "bytes", "at", "n", "day", "op_ts", "row_kind", ROW_KIND_COLUMN]
        );

        let shown: Vec<Field> = [1, 2, 3, 4, 5, 6].map(|at| table().columns[at - 1].clone()).to_vec();
        let mut text = Vec::new();
        let values = batch.project(&[1, 2, 3, 4, 5, 6]).expect("columns");
        CsvEncoder::new(CsvOptions::default(), &shown)
            .encode(&values, &mut text)
            .expect("the batch encodes as CSV");
        assert_eq!(
            String::from_utf8_lossy(&text),
            "1,true,AP8=,\"2024-02-29 10:00:00.5Z\",12.3,2024-02-29\n,,,,,\n"
        );

        let texts = |at: usize| batch.column(at).as_string::<i32>().iter().flatten().collect::<Vec<_>>();
        assert_eq!([texts(0), texts(8)], [["orders", "others"], ["+U", "-D"]]);
        assert_eq!(batch.column(7).as_primitive::<TimestampMillisecondType>().values().to_vec(), [7, 8]);
    }

    #[test]
    fn conversion_error_names_the_value_and_column() {
        let request = ScanRequest { projection: vec![0, 2], ..ScanRequest::default() };
        let projection =
            CdcProjection::new(&table(), &request, Some("shop"), true).expect("the projected columns exist");
        let mut rows = ChangeBatchBuilder::new(Arc::new(projection));
        rows.push(0, Cell::Text(b"many")).unwrap();
        rows.push(1, Cell::Text(b"\\x0")).unwrap();
        rows.end_row(UPDATE_AFTER, 0, ("public", "t"));
        let batch = rows.finish().unwrap();
        assert!(batch.column(1).is_null(0));
        let error = rows.projection.withhold_bad_rows(batch, &Default::default()).unwrap_err().to_string();
        assert!(error.contains("column `id` of type BIGINT") && error.contains("many"), "{error}");
        let error = rows.push(1, Cell::Unchanged).expect_err("an omitted value is an error").to_string();
        assert!(error.contains("REPLICA IDENTITY FULL"), "{error}");
    }
}
