//! Applies the policy for [bad rows](streamkeeper_dataflow::api::bad_rows) to rows of SQL tables: identifies them,
//! describes them for their dead letters, and isolates them in the input of a sink.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BinaryArray, RecordBatch, StringArray, StructArray, make_array, new_null_array,
};
use arrow::datatypes::{DataType as ArrowType, Int8Type};
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::api::bad_rows::{BadRow, BadRows};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::data::key_group::hash_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::Encoder;
use streamkeeper_formats::json::{JsonEncoder, JsonOptions};
use streamkeeper_types::row_kind::{DELETE, UPDATE_BEFORE};
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::table::{SinkRequest, TableDescriptor};

/// Describes a row for its dead letter. Each of the `values` has one row.
pub(crate) fn describe_row(fields: &[Field], values: &[ArrayRef]) -> BadRow {
    BadRow::Row { json: to_json(fields, values), values: values.to_vec() }
}

/// Formats a row as a JSON object. It omits the columns that the plan has pruned, which have the null type.
pub fn to_json(fields: &[Field], values: &[ArrayRef]) -> Vec<u8> {
    let mut names = HashSet::new();
    let mut members = Vec::new();
    for (field, value) in fields.iter().zip(values).filter(|(_, value)| *value.data_type() != ArrowType::Null)
    {
        let mut field = field.clone();
        // Both inputs of a join can have a column of this name.
        while !names.insert(field.name.clone()) {
            field.name.push('0');
        }

        // A value without a JSON form, such as a map with a NULL key, is shown as text.
        let member = json_member(&field, Arc::clone(value)).or_else(|| {
            let text = StringArray::from(vec![format!("{value:?}")]);
            json_member(&Field::new(&field.name, DataType::string()), Arc::new(text))
        });
        members.extend(member);
    }
    [b"{", members.join(&b',').as_slice(), b"}"].concat()
}

fn json_member(field: &Field, value: ArrayRef) -> Option<Vec<u8>> {
    let row = RecordBatch::try_from_iter([(&field.name, value)]).ok()?;
    let mut object = Vec::new();
    JsonEncoder::new(JsonOptions::default(), std::slice::from_ref(field)).encode(&row, &mut object).ok()?;
    Some(object.strip_prefix(b"{")?.strip_suffix(b"}\n")?.to_vec())
}

/// A hash of those values of one row that its retraction repeats.
pub fn retraction_id(fields: &[Field], values: &[ArrayRef], bad_rows: &BadRows) -> u64 {
    let mut values = values.to_vec();
    for index in bad_rows.inexact_columns() {
        if let Some(value) = values.get_mut(*index) {
            *value = new_null_array(&ArrowType::Null, 1);
        }
    }
    hash_bytes(&to_json(fields, &values))
}

/// A hash of each row's values.
pub fn row_ids(columns: &[ArrayRef], row_count: usize) -> OperatorResult<Vec<u64>> {
    if columns.is_empty() {
        return Ok(vec![0; row_count]);
    }

    let fields = columns.iter().map(|column| SortField::new(column.data_type().clone()));
    let rows = RowConverter::new(fields.collect())?.convert_columns(columns)?;
    Ok(rows.iter().map(|row| hash_bytes(row.data())).collect())
}

/// A value that satisfies the constraints of its type, for a column that a delete by key ignores.
pub fn placeholder(data_type: &DataType) -> ArrayRef {
    match (&data_type.kind, data_type.to_arrow()) {
        (TypeKind::Char(length), _) => Arc::new(StringArray::from(vec![" ".repeat(*length as usize)])),
        (TypeKind::Binary(length), _) => Arc::new(BinaryArray::from_iter_values([vec![0; *length as usize]])),
        (TypeKind::Row(fields), ArrowType::Struct(arrow_fields)) if !fields.is_empty() => {
            let values = fields.iter().map(|field| placeholder(&field.data_type));
            Arc::new(StructArray::new(arrow_fields, values.collect(), None))
        }
        (_, arrow_type) => {
            let null = new_null_array(&arrow_type, 1);
            null.to_data().into_builder().nulls(None).build().map_or(null, make_array)
        }
    }
}

/// Recognizes the retractions in which an external changelog has sent only the key. Such a retraction can fail
/// although its row was valid, and must still delete that row.
#[derive(Debug, Clone)]
pub struct KeyOnlyRetractions {
    pub key: Vec<usize>,
    /// The other columns that come from the changelog's rows.
    pub omitted: Vec<usize>,
}

impl KeyOnlyRetractions {
    /// Whether a retraction lacks its values. Debezium sends NULL, or a zero value for a NOT NULL column.
    pub fn matches(&self, fields: &[Field], row: &RecordBatch) -> bool {
        self.omitted.iter().all(|&index| {
            let value = row.column(index);
            value.logical_null_count() > 0
                || value.to_data() == placeholder(&fields[index].data_type).to_data()
        })
    }
}

/// Like [`Encoder::encode_rows`], but attributes a failure to the rows if the encoder works without them. It
/// does not if a schema registry rejects its credentials, for example.
pub fn encode_rows(
    encoder: &mut dyn Encoder,
    batch: &RecordBatch,
    out: &mut Vec<u8>,
    ends: &mut Vec<usize>,
) -> OperatorResult<()> {
    let byte_count = out.len();
    let row_count = ends.len();
    let Err(error) = encoder.encode_rows(batch, out, ends) else { return Ok(()) };

    let is_bad_row = !error.is_recoverable() && encoder.encode_rows(&batch.slice(0, 0), out, ends).is_ok();
    out.truncate(byte_count);
    ends.truncate(row_count);
    Err(if is_bad_row { error.of_bad_row() } else { error })
}

/// Writes rows. If it fails with the error of a bad row, it has written none of them.
pub type WriteRows<'a> = dyn FnMut(&RecordBatch) -> OperatorResult<()> + 'a;

/// Separates the bad rows in the input of a sink from the valid ones. Clones are cheap.
#[derive(Debug, Clone, Default)]
pub struct RowScreen {
    fields: Arc<[Field]>,
    /// The columns by which the sink applies changes. With none, a retraction identifies its row by all columns.
    key: Arc<[usize]>,
    /// Whether the last column is the row kind.
    is_changelog: bool,
    key_only: Option<Arc<KeyOnlyRetractions>>,
    bad_rows: BadRows,
}

impl RowScreen {
    pub fn new(fields: &[Field], key: &[usize], is_changelog: bool) -> Self {
        Self {
            fields: fields.into(),
            key: key.into(),
            is_changelog,
            key_only: None,
            bad_rows: BadRows::default(),
        }
    }

    /// Lets a screen without a key pass on the retractions that have no values.
    #[must_use]
    pub fn with_key_only_retractions(self, key_only: Option<KeyOnlyRetractions>) -> Self {
        Self { key_only: key_only.map(Arc::new), ..self }
    }

    /// The screen of a sink that applies changes by the table's primary key, if it has one.
    pub fn of_table(table: &TableDescriptor, request: &SinkRequest) -> Self {
        Self::new(&table.columns, &table.primary_key, request.changelog)
    }

    /// Returns the screen of one subtask.
    #[must_use]
    pub fn reporting_to(&self, bad_rows: BadRows) -> Self {
        Self { bad_rows, ..self.clone() }
    }

    pub fn bad_rows(&self) -> &BadRows {
        &self.bad_rows
    }

    fn is_keyed(&self) -> bool {
        self.is_changelog && !self.key.is_empty()
    }

    fn key_ids(&self, rows: &RecordBatch) -> OperatorResult<Vec<u64>> {
        row_ids(rows.project(&self.key)?.columns(), rows.num_rows())
    }

    fn row_id(&self, row: &RecordBatch) -> u64 {
        retraction_id(&self.fields, row.columns(), &self.bad_rows)
    }

    fn is_retraction(&self, row: &RecordBatch) -> bool {
        self.is_changelog
            && row.columns().last().is_some_and(|kinds| {
                matches!(kinds.as_primitive::<Int8Type>().value(0), UPDATE_BEFORE | DELETE)
            })
    }

    /// Passes the valid rows to `write` in order, and reports the others. A batch without bad rows takes one call.
    pub fn write(&self, rows: &RecordBatch, write: &mut WriteRows<'_>) -> OperatorResult<()> {
        self.clear(rows)?;
        let Err(error) = write(rows) else { return Ok(()) };
        if !error.is_bad_row() || !self.bad_rows.is_tolerant() || rows.num_rows() == 0 {
            return Err(self.bad_rows.with_remedy(error));
        }

        interrupt::check()?;
        let half = rows.num_rows() / 2;
        if half > 0 {
            self.write(&rows.slice(0, half), write)?;
            return self.write(&rows.slice(half, rows.num_rows() - half), write);
        }
        if self.is_keyed() && self.is_retraction(rows) {
            return self.delete_by_key(rows, &self.key, write);
        }
        if let Some(key_only) = &self.key_only
            && self.is_retraction(rows)
            && key_only.matches(&self.fields, rows)
            && !self.bad_rows.is_pending(self.row_id(rows))
        {
            return self.delete_by_key(rows, &key_only.key, write);
        }
        self.reject(rows, error)
    }

    /// Retracts a bad row without its values, because the sink may hold an earlier row of the key.
    fn delete_by_key(
        &self,
        row: &RecordBatch,
        key: &[usize],
        write: &mut WriteRows<'_>,
    ) -> OperatorResult<()> {
        let mut columns = row.columns().to_vec();
        for (index, field) in self.fields.iter().enumerate().filter(|(index, _)| !key.contains(index)) {
            columns[index] = placeholder(&field.data_type);
        }
        let schema = row.schema();
        let named = schema
            .fields()
            .iter()
            .zip(columns)
            .map(|(field, column)| (field.name(), column, field.is_nullable()));

        match write(&RecordBatch::try_from_iter_with_nullable(named)?) {
            // The key itself is bad, so the sink cannot hold it.
            Err(error) if error.is_bad_row() => Ok(()),
            result => result,
        }
    }

    /// Reports one row that the sink has rejected. It must be the latest change of its key.
    pub fn reject(&self, row: &RecordBatch, error: OperatorError) -> OperatorResult<()> {
        let describe = || describe_row(&self.fields, row.columns());
        if !self.is_changelog {
            return self.bad_rows.reject(error, describe);
        }
        if self.is_keyed() {
            return self.bad_rows.withhold_key(self.key_ids(row)?[0], error, describe);
        }

        let id = self.row_id(row);
        if self.is_retraction(row) {
            self.bad_rows.retract_row(id, error)
        } else {
            self.bad_rows.withhold_row(id, error, describe)
        }
    }

    /// Whether the `later` rows have another change of a row's key.
    pub fn is_superseded<'a>(
        &self,
        row: &RecordBatch,
        later: impl Iterator<Item = &'a RecordBatch>,
    ) -> OperatorResult<bool> {
        if !self.is_keyed() {
            return Ok(false);
        }

        let id = self.key_ids(row)?[0];
        for rows in later {
            if self.key_ids(rows)?.contains(&id) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Cancels the pending errors of these rows' keys.
    pub fn clear(&self, rows: &RecordBatch) -> OperatorResult<()> {
        if self.is_keyed() && self.bad_rows.has_pending() {
            self.bad_rows.clear_keys(self.key_ids(rows)?);
        }
        Ok(())
    }

    /// Whether the key of a row has a pending error.
    pub fn is_pending(&self, row: &RecordBatch) -> OperatorResult<bool> {
        Ok(self.is_keyed() && self.bad_rows.is_pending(self.key_ids(row)?[0]))
    }
}
