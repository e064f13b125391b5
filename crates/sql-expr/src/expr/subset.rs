//! Evaluates an expression on some rows of a batch, and copies only the columns that it reads.

use std::sync::Arc;

use arrow::array::{ArrayRef, NullArray, RecordBatch, RecordBatchOptions, UInt32Array};
use arrow::datatypes::{Field, Schema};
use arrow::error::ArrowError;
use streamkeeper_types::schema::DataType;

use super::{ColumnarValue, EvalError, Expr, ExprRef, ScalarExpr};
use crate::gather::take;

/// An expression with the input columns that it reads, so that only those are gathered. Used for CASE
/// branches and join conditions.
#[derive(Debug)]
pub(crate) struct ExprWithColumns {
    pub expr: ExprRef,
    /// The input columns that the expression reads, in ascending order.
    pub columns: Vec<usize>,
}

impl ExprWithColumns {
    /// Evaluates the expression on the row indices `rows`, which must be ascending. Returns one value per
    /// index.
    pub(super) fn eval_rows(&self, batch: &RecordBatch, rows: &[u32]) -> Result<ArrayRef, EvalError> {
        if rows.len() == batch.num_rows() {
            return self.expr.eval(batch)?.into_array(rows.len());
        }
        let indices = UInt32Array::from(rows.to_vec());
        let part = select_rows(batch, &self.columns, rows.len(), |column| take(column, &indices))?;
        self.expr.eval(&part)?.into_array(rows.len())
    }
}

impl Expr for ExprWithColumns {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        self.expr.eval(batch)
    }

    fn data_type(&self) -> &DataType {
        self.expr.data_type()
    }

    fn columns(&self) -> Option<&[usize]> {
        Some(&self.columns)
    }
}

/// An expression of a join, which also retains its source, for the column names in a dead letter.
#[derive(Debug)]
pub struct JoinExpr {
    compiled: ExprWithColumns,
    source: ScalarExpr,
}

impl JoinExpr {
    /// `expr` must be the compiled form of `source`.
    pub fn new(expr: ExprRef, source: &ScalarExpr) -> Self {
        Self { compiled: ExprWithColumns { expr, columns: source.columns() }, source: source.clone() }
    }
}

impl Expr for JoinExpr {
    fn eval(&self, batch: &RecordBatch) -> Result<ColumnarValue, EvalError> {
        self.compiled.eval(batch)
    }

    fn data_type(&self) -> &DataType {
        self.compiled.data_type()
    }

    fn columns(&self) -> Option<&[usize]> {
        self.compiled.columns()
    }

    fn source(&self) -> Option<&ScalarExpr> {
        Some(&self.source)
    }
}

/// Builds a batch of `rows` rows by applying `select` to the `columns` of `batch`, which must be ascending.
pub fn select_rows(
    batch: &RecordBatch,
    columns: &[usize],
    rows: usize,
    select: impl Fn(&ArrayRef) -> Result<ArrayRef, ArrowError>,
) -> Result<RecordBatch, ArrowError> {
    let mut selected = Vec::new();
    for index in columns {
        selected.resize(*index, None);
        selected.push(batch.columns().get(*index).map(&select).transpose()?);
    }
    batch_of(selected, rows)
}

/// Builds a batch of unnamed columns. `None` is a placeholder for a column that no expression reads.
pub fn batch_of(columns: Vec<Option<ArrayRef>>, rows: usize) -> Result<RecordBatch, ArrowError> {
    let field = |column: &ArrayRef| Arc::new(Field::new("", column.data_type().clone(), true));
    let unread: ArrayRef = Arc::new(NullArray::new(rows));
    let unread_field = field(&unread);
    let with_field = |column: Option<ArrayRef>| match column {
        Some(column) => (field(&column), column),
        None => (Arc::clone(&unread_field), Arc::clone(&unread)),
    };
    let (fields, columns): (Vec<_>, Vec<_>) = columns.into_iter().map(with_field).unzip();
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    RecordBatch::try_new_with_options(Arc::new(Schema::new(fields)), columns, &options)
}

/// Builds a batch of unnamed columns that are all present.
pub fn unnamed_batch(columns: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch, ArrowError> {
    let fields = columns.iter().map(|column| Field::new("", column.data_type().clone(), true));
    let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    RecordBatch::try_new_with_options(schema, columns, &options)
}
