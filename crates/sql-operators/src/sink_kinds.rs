//! Enforces a sink's NOT NULL constraints and the lengths of character and binary types, as Flink's
//! constraint enforcer does.
//!
//! Invariant: no row with NULL in a NOT NULL column passes. If lengths are enforced, no value passes whose
//! length its column type does not allow. Nested values are checked only on request, as in Flink.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BinaryBuilder, BooleanArray, RecordBatch, StringBuilder, StructArray,
};
use arrow::buffer::{BooleanBuffer, OffsetBuffer};
use arrow::compute::{concat_batches, filter_record_batch};
use streamkeeper_connector_api::bad_rows::{KeyOnlyRetractions, RowScreen};
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::map_entries::MapEntries;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::account::{Footprint, SqlOperator};

/// `table.exec.sink.not-null-enforcer`: how a row with NULL in a NOT NULL column is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NotNullEnforcer {
    /// The job fails.
    #[default]
    Error,
    /// The row is dropped and counted (`numRecordsInErrors`).
    Drop,
}

/// `table.exec.sink.type-length-enforcer`: how a value that does not fit `CHAR(n)`, `VARCHAR(n)`, `BINARY(n)`
/// or `VARBINARY(n)` is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TypeLengthEnforcer {
    /// The value is written unchanged.
    #[default]
    Ignore,
    /// A longer value is truncated. A shorter value of a fixed-length type is padded with spaces or zero
    /// bytes.
    TrimPad,
    /// The job fails.
    Error,
}

/// `table.exec.sink.nested-constraint-enforcer`: the nested values that are checked as well.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NestedEnforcer {
    #[default]
    Ignore,
    Rows,
    /// Checks the fields of rows, the elements of arrays, and the keys and values of maps.
    RowsAndCollections,
}

/// Finds the values of an array that violate a constraint of their type. Nested values are not checked.
/// Returns `None` if the type has no such constraint.
type Check = fn(&ArrayRef, &DataType) -> Option<BooleanBuffer>;

/// A child of a nested column (a ROW field, the array elements, or the map keys or values): its name, its
/// type, and its values.
type Child<'t> = (&'t str, &'t DataType, ArrayRef);

impl NestedEnforcer {
    /// Whether any of these columns has a constraint that is enforced.
    pub fn has_constraints(self, columns: &[Field], type_length: TypeLengthEnforcer) -> bool {
        columns.iter().any(|column| self.is_constrained(&column.data_type, type_length))
    }

    fn is_constrained(self, data_type: &DataType, type_length: TypeLengthEnforcer) -> bool {
        !data_type.nullable
            || (type_length != TypeLengthEnforcer::Ignore && length_limit(data_type).is_some())
            || self
                .checked_children(data_type)
                .into_iter()
                .any(|(_, child)| self.is_constrained(child, type_length))
    }

    /// The names and types of a nested type's children that are checked.
    fn checked_children(self, data_type: &DataType) -> Vec<(&str, &DataType)> {
        match (&data_type.kind, self) {
            (TypeKind::Row(fields), Self::Rows | Self::RowsAndCollections) => {
                fields.iter().map(|field| (field.name.as_str(), &field.data_type)).collect()
            }
            (TypeKind::Array(element), Self::RowsAndCollections) => vec![("element", &**element)],
            (TypeKind::Map(key, value), Self::RowsAndCollections) => {
                vec![("key", &**key), ("value", &**value)]
            }
            _ => Vec::new(),
        }
    }

    /// Returns the child arrays to check. For a collection type, also returns the offsets of each
    /// collection's entries in those arrays.
    fn children<'t>(
        self,
        array: &ArrayRef,
        data_type: &'t DataType,
    ) -> (Vec<Child<'t>>, Option<OffsetBuffer<i32>>) {
        let (arrays, offsets) = match data_type.kind {
            TypeKind::Row(_) => (array.as_struct().columns().to_vec(), None),
            TypeKind::Array(_) => {
                let list = array.as_list::<i32>();
                (vec![Arc::clone(list.values())], Some(list.offsets().clone()))
            }
            TypeKind::Map(..) => {
                let maps = MapEntries::decode(array.as_map()).expect("decoding only removes entries");
                (vec![maps.keys, maps.values], Some(maps.offsets))
            }
            _ => (Vec::new(), None),
        };

        let parts = self.checked_children(data_type).into_iter().zip(arrays);
        (parts.map(|((name, data_type), array)| (name, data_type, array)).collect(), offsets)
    }

    /// Finds the values that violate a constraint, directly or in a nested value. Returns `None` if there are
    /// none.
    fn violations(self, array: &ArrayRef, data_type: &DataType, check: Check) -> Option<BooleanBuffer> {
        let (children, offsets) = self.children(array, data_type);
        let nested =
            children.iter().filter_map(|(_, data_type, child)| self.violations(child, data_type, check));
        let nested = nested.reduce(|a, b| &a | &b).map(|nested| {
            // Ignore the children of a NULL, because their values are arbitrary.
            let has_violation =
                |row| array.is_valid(row) && child_range(offsets.as_deref(), row).any(|at| nested.value(at));
            BooleanBuffer::collect_bool(array.len(), has_violation)
        });

        let all = check(array, data_type).into_iter().chain(nested).reduce(|a, b| &a | &b);
        all.filter(|all| all.count_set_bits() > 0)
    }

    /// Descends into a violating `value`, and returns its innermost value that violates a constraint.
    fn locate<'t>(self, value: Violation<'t>, check: Check) -> Violation<'t> {
        let Violation { path, data_type, array, row } = &value;
        if !array.is_valid(*row) {
            return value;
        }

        let (children, offsets) = self.children(array, data_type);
        for (name, child_type, child) in children {
            let Some(violations) = self.violations(&child, child_type, check) else { continue };
            let mut entries = child_range(offsets.as_deref(), *row).enumerate();
            let Some((index, row)) = entries.find(|(_, at)| violations.value(*at)) else { continue };
            let path = match data_type.kind {
                TypeKind::Row(_) => format!("{path}.{name}"),
                TypeKind::Array(_) => format!("{path}[{index}]"),
                _ => format!("{path}[{name}]"),
            };
            return self.locate(Violation { path, data_type: child_type, array: child, row }, check);
        }
        value
    }
}

/// A value that violates a constraint.
struct Violation<'t> {
    /// The path to the value: its column, followed by field names and indexes.
    path: String,
    data_type: &'t DataType,
    array: ArrayRef,
    row: usize,
}

/// The range of entries in the child arrays that belong to the nested value in `row`.
fn child_range(offsets: Option<&[i32]>, row: usize) -> Range<usize> {
    offsets.map_or(row..row + 1, |offsets| offsets[row] as usize..offsets[row + 1] as usize)
}

fn forbidden_nulls(array: &ArrayRef, data_type: &DataType) -> Option<BooleanBuffer> {
    if data_type.nullable { None } else { array.logical_nulls().map(|nulls| !nulls.inner()) }
}

fn wrong_lengths(array: &ArrayRef, data_type: &DataType) -> Option<BooleanBuffer> {
    let limit = length_limit(data_type)?;
    let is_wrong = |length: usize| length > limit.length || (limit.fixed && length < limit.length);
    Some(BooleanBuffer::collect_bool(array.len(), |row| {
        array.is_valid(row) && is_wrong(value_length(array, row))
    }))
}

/// The number of characters or bytes of a value.
fn value_length(array: &ArrayRef, row: usize) -> usize {
    match array.as_string_opt::<i32>() {
        Some(strings) => strings.value(row).chars().count(),
        None => array.as_binary::<i32>().value(row).len(),
    }
}

/// Enforces the sink's constraints.
#[derive(Debug)]
pub struct ConstraintEnforcer {
    columns: Vec<Field>,
    not_null: NotNullEnforcer,
    type_length: TypeLengthEnforcer,
    nested: NestedEnforcer,
    metrics: Arc<TaskMetrics>,
    screen: RowScreen,
}

impl ConstraintEnforcer {
    /// Creates the enforcer for a sink with these columns.
    pub fn new(columns: Vec<Field>, not_null: NotNullEnforcer, type_length: TypeLengthEnforcer) -> Self {
        let screen = RowScreen::new(&columns, &[], false);
        Self {
            screen,
            columns,
            not_null,
            type_length,
            nested: NestedEnforcer::Ignore,
            metrics: Arc::default(),
        }
    }

    /// Sets which nested values are checked as well.
    #[must_use]
    pub fn with_nested(self, nested: NestedEnforcer) -> Self {
        Self { nested, ..self }
    }

    /// Declares that the input is a changelog, whose consumer applies changes by `key`, or else by whole rows.
    #[must_use]
    pub fn with_changes(self, key: &[usize], key_only: Option<KeyOnlyRetractions>) -> Self {
        Self { screen: RowScreen::new(&self.columns, key, true).with_key_only_retractions(key_only), ..self }
    }

    /// The first value of a batch that violates a constraint.
    fn first_violation(&self, batch: &RecordBatch, check: Check) -> Option<Violation<'_>> {
        self.columns.iter().zip(batch.columns()).find_map(|(Field { name, data_type }, array)| {
            let row = self.nested.violations(array, data_type, check)?.set_indices().next()?;
            let column = Violation { path: name.clone(), data_type, array: Arc::clone(array), row };
            Some(self.nested.locate(column, check))
        })
    }

    fn enforce(&self, batch: &RecordBatch) -> OperatorResult<RecordBatch> {
        let mut rows = match self.enforce_not_null(batch)? {
            None => batch.clone(),
            Some(is_retained) => filter_record_batch(batch, &is_retained)?,
        };
        if self.type_length != TypeLengthEnforcer::Ignore {
            rows = self.enforce_lengths(rows)?;
        }
        self.metrics.num_records_in_errors.add((batch.num_rows() - rows.num_rows()) as u64);
        Ok(rows)
    }

    /// Enforces NOT NULL. Returns the mask of the rows that pass, or `None` if all do.
    fn enforce_not_null(&self, batch: &RecordBatch) -> OperatorResult<Option<BooleanArray>> {
        if self.not_null == NotNullEnforcer::Drop {
            let columns = self.columns.iter().zip(batch.columns());
            let dropped = columns.filter_map(|(field, array)| {
                self.nested.violations(array, &field.data_type, forbidden_nulls)
            });
            return Ok(dropped.reduce(|a, b| &a | &b).map(|dropped| BooleanArray::new(!&dropped, None)));
        }

        let Some(Violation { path, .. }) = self.first_violation(batch, forbidden_nulls) else {
            return Ok(None);
        };
        Err(OperatorError::fatal(format!(
            "Column '{path}' is NOT NULL, however, a null value is being written into it. You can set job \
             configuration 'table.exec.sink.not-null-enforcer'='DROP' to suppress this exception and drop \
             such records silently."
        ))
        .of_bad_row())
    }

    fn enforce_lengths(&self, batch: RecordBatch) -> OperatorResult<RecordBatch> {
        let Some(Violation { path, data_type, array, row }) = self.first_violation(&batch, wrong_lengths)
        else {
            return Ok(batch);
        };

        if self.type_length == TypeLengthEnforcer::Error {
            return Err(OperatorError::fatal(format!(
                "Column '{path}' is {}, however, a string of length {} is being written into it. You can set \
                 job configuration 'table.exec.sink.type-length-enforcer' to control this behaviour.",
                data_type.kind,
                value_length(&array, row)
            ))
            .of_bad_row());
        }
        Ok(RecordBatch::try_new(batch.schema(), self.trim_and_pad(&self.columns, batch.columns())?)?)
    }

    /// Trims and pads the columns of a batch, or the fields of a ROW. Further columns are left as they are.
    fn trim_and_pad(&self, fields: &[Field], columns: &[ArrayRef]) -> OperatorResult<Vec<ArrayRef>> {
        let mut columns = columns.to_vec();
        for (field, column) in fields.iter().zip(&mut columns) {
            if self.nested.violations(column, &field.data_type, wrong_lengths).is_none() {
                continue;
            }
            if let Some(limit) = length_limit(&field.data_type) {
                *column = limit.trim_and_pad(column);
            } else if let TypeKind::Row(fields) = &field.data_type.kind {
                let (names, values, nulls) = column.as_struct().clone().into_parts();
                *column = Arc::new(StructArray::try_new(names, self.trim_and_pad(fields, &values)?, nulls)?);
            }
        }
        Ok(columns)
    }
}

/// The length that a type allows.
struct LengthLimit {
    length: usize,
    /// Whether values must have exactly this length.
    fixed: bool,
    binary: bool,
}

fn length_limit(data_type: &DataType) -> Option<LengthLimit> {
    let (length, fixed, binary) = match data_type.kind {
        TypeKind::Char(n) => (n, true, false),
        TypeKind::Varchar(n) => (n, false, false),
        TypeKind::Binary(n) => (n, true, true),
        TypeKind::Varbinary(n) => (n, false, true),
        _ => return None,
    };
    let bounded = length != streamkeeper_types::schema::MAX_LENGTH;
    bounded.then_some(LengthLimit { length: length as usize, fixed, binary })
}

impl LengthLimit {
    fn trim_and_pad(&self, column: &ArrayRef) -> ArrayRef {
        if self.binary {
            let mut fitted = BinaryBuilder::new();
            for value in column.as_binary::<i32>() {
                fitted.append_option(value.map(|value| {
                    let mut value = value[..value.len().min(self.length)].to_vec();
                    if self.fixed {
                        value.resize(self.length, 0);
                    }
                    value
                }));
            }
            return Arc::new(fitted.finish());
        }

        let mut fitted = StringBuilder::new();
        for value in column.as_string::<i32>() {
            fitted.append_option(value.map(|value| {
                let mut text = value.chars().take(self.length).collect::<String>();
                if self.fixed {
                    text.extend(std::iter::repeat_n(' ', self.length - text.chars().count()));
                }
                text
            }));
        }
        Arc::new(fitted.finish())
    }
}

impl SqlOperator for ConstraintEnforcer {
    fn set_bad_rows(&mut self, bad_rows: BadRows) {
        self.screen = self.screen.reporting_to(bad_rows);
    }

    fn footprint(&self) -> Footprint<'_> {
        Footprint::Stateless
    }
}

impl Operator<RecordBatch, RecordBatch> for ConstraintEnforcer {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.metrics = Arc::clone(&context.metrics);
        Ok(())
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut parts = Vec::new();
        self.screen.write(&batch, &mut |rows| self.enforce(rows).map(|rows| parts.push(rows)))?;

        // Emit one batch, so that the `-U` and `+U` of an update stay together.
        if parts.len() > 1 {
            parts = vec![concat_batches(&batch.schema(), &parts)?];
        }
        parts.into_iter().filter(|rows| rows.num_rows() > 0).try_for_each(|rows| out.emit(rows))
    }
}
