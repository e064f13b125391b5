//! `SUBSCRIBE`: streams the rows of a table or query, and then its changes, with Materialize's syntax and
//! result columns. `WITH (RESUMABLE)` and `AFTER` add [positions](crate::position).
//!
//! Invariants: summing `mz_diff` per row yields the current result. Timestamps never decrease, and no change
//! follows a progress row with a greater timestamp.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use arrow::array::{
    ArrayRef, AsArray, BooleanArray, Decimal128Array, Int64Array, RecordBatch, StringArray, new_null_array,
};
use arrow::datatypes::{Int8Type, SchemaRef};
use streamkeeper_pg_catalog::Type;
use streamkeeper_types::row_kind::{INSERT, UPDATE_AFTER};
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use crate::error::{Result, error, unsupported};
use crate::lexer::{Cursor, TokenKind};
use crate::position::{Position, PositionTracker};
use crate::query::{Output, Poll, RunningQuery};
use crate::template::parameter_index;

/// Minimum interval between progress rows.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The precision of `mz_timestamp`, which holds milliseconds since the Unix epoch.
const TIMESTAMP_DIGITS: u8 = 20;

#[derive(Debug, Clone, Default)]
pub(crate) struct SubscribeOptions {
    has_progress: bool,
    is_resumable: bool,
    skips_snapshot: bool,
    after: Option<PositionArgument>,
}

/// The argument of `AFTER`. If it is NULL, the subscription starts as it does without `AFTER`.
#[derive(Debug, Clone)]
enum PositionArgument {
    Literal(String),
    /// The parameter with this zero-based index.
    Parameter(usize),
}

/// Parses what follows the keyword SUBSCRIBE in `text`. Returns the query and the options.
pub(crate) fn parse(text: &str, cursor: &mut Cursor<'_, '_>) -> Result<(String, SubscribeOptions)> {
    cursor.take(&["to"]);
    let query = match cursor.take_parenthesized(text) {
        Some(query) => query.to_owned(),
        None => format!(
            "SELECT * FROM {}",
            cursor.take_qualified_name(text).ok_or_else(|| cursor.unexpected_token_error())?
        ),
    };

    let mut options = SubscribeOptions::default();
    let mut has_more = cursor.take(&["with", "("]);
    while has_more {
        let name = cursor.take_any(&["progress", "resumable", "snapshot"]);
        let name = name.ok_or_else(|| cursor.unexpected_token_error())?;
        cursor.take(&["="]);
        let is_on = cursor.take_boolean().unwrap_or(true);
        match name {
            "progress" => options.has_progress = is_on,
            "resumable" => options.is_resumable = is_on,
            _ => options.skips_snapshot = !is_on,
        }
        has_more = cursor.take(&[","]);
        if !has_more && !cursor.take(&[")"]) {
            return Err(cursor.unexpected_token_error());
        }
    }

    let has_after = cursor.take(&["after"]);
    if has_after {
        options.after = parse_position_argument(cursor)?;
    }
    if cursor.take(&["as", "of"]) {
        let message = "SUBSCRIBE with AS OF is not supported, because mz_timestamp is only the time of sending: \
             subscribe WITH (RESUMABLE), and resume AFTER a value of the column sk_position";
        return Err(error("0A000", message));
    }
    if cursor.take_any(&["envelope", "within", "up"]).is_some() {
        return Err(unsupported("SUBSCRIBE with ENVELOPE, WITHIN TIMESTAMP or UP TO"));
    }
    if !cursor.0.is_empty() {
        return Err(cursor.unexpected_token_error());
    }
    if (has_after || options.skips_snapshot) && !options.is_resumable {
        return Err(error("0A000", "SUBSCRIBE with AFTER or SNAPSHOT = false needs the option RESUMABLE"));
    }
    Ok((query, options))
}

fn parse_position_argument(cursor: &mut Cursor<'_, '_>) -> Result<Option<PositionArgument>> {
    if cursor.take(&["null"]) {
        return Ok(None);
    }
    match cursor.take_kind(&[TokenKind::Text, TokenKind::Parameter]) {
        Some(token) if token.kind == TokenKind::Text => {
            Ok(Some(PositionArgument::Literal(token.value().into())))
        }
        Some(token) => Ok(Some(PositionArgument::Parameter(parameter_index(&token)?))),
        None => Err(cursor.unexpected_token_error()),
    }
}

impl SubscribeOptions {
    /// The columns that precede those of the query.
    pub(crate) fn leading_fields(&self) -> Vec<Field> {
        let timestamp = TypeKind::Decimal { precision: TIMESTAMP_DIGITS, scale: 0 };
        let mut fields = vec![Field::new("mz_timestamp", timestamp.into())];
        if self.has_progress {
            fields.push(Field::new("mz_progressed", TypeKind::Boolean.into()));
        }
        fields.push(Field::new("mz_diff", TypeKind::BigInt.into()));
        if self.is_resumable {
            fields.push(Field::new("sk_position", DataType::string()));
        }
        fields
    }

    /// The types of the statement's parameters: those of its query, and that of the position.
    pub(crate) fn parameter_types(&self, query_types: &[Type], declared_types: &[Type]) -> Vec<Type> {
        let mut types = query_types.to_vec();
        if let Some(PositionArgument::Parameter(index)) = self.after {
            let declared =
                |at: usize| declared_types.get(at).copied().filter(|declared| *declared != Type::UNKNOWN);
            types.extend((types.len()..=index).map(|at| declared(at).unwrap_or(Type::TEXT)));
        }
        types
    }

    /// Creates the position tracker of a resumable subscription. `query` has its parameter values filled in.
    pub(crate) fn position_tracker(
        &self,
        query: &str,
        parameters: &[Option<String>],
    ) -> Result<Option<PositionTracker>> {
        let after = match &self.after {
            None => None,
            Some(PositionArgument::Literal(position)) => Some(position.as_str()),
            Some(PositionArgument::Parameter(index)) => {
                let missing = || error("42P02", format!("there is no parameter ${}", index + 1));
                parameters.get(*index).ok_or_else(missing)?.as_deref()
            }
        };
        self.is_resumable.then(|| PositionTracker::new(query, after, !self.skips_snapshot)).transpose()
    }
}

/// A running SUBSCRIBE.
pub(crate) struct Subscription {
    query: RunningQuery,
    has_progress: bool,
    /// Set if the subscription is resumable.
    positions: Option<PositionTracker>,
    /// The number of the query's columns.
    query_column_count: usize,
    schema: SchemaRef,
    timestamp: i128,
    last_progress: Instant,
}

/// What the rows of a batch report.
enum Rows {
    /// Changes, with their diffs.
    Changes(Int64Array),
    /// One row without a change: a heartbeat, or a position.
    Progress(Option<Position>),
}

impl Subscription {
    /// Wraps `query`, whose nullable result columns are `fields`. Prepends the leading columns to `fields`.
    pub(crate) fn new(
        query: RunningQuery,
        options: &SubscribeOptions,
        positions: Option<PositionTracker>,
        fields: &mut Vec<Field>,
    ) -> Self {
        let query_column_count = fields.len();
        *fields = [options.leading_fields(), std::mem::take(fields)].concat();
        Self {
            query,
            has_progress: options.has_progress,
            positions,
            query_column_count,
            schema: to_arrow_schema(fields),
            timestamp: 0,
            last_progress: Instant::now(),
        }
    }

    pub(crate) fn poll(&mut self, wait: Duration) -> Result<Poll> {
        let is_heartbeat_due = self.has_progress && self.last_progress.elapsed() >= PROGRESS_INTERVAL;
        // Poll for a batch first. Otherwise a client that polls once a second would get only progress rows.
        match self.query.poll_output(wait)? {
            Poll::Batch(Output::Rows(batch)) => {
                if let Some(changes) = self.change_batch(&batch)? {
                    return Ok(Poll::Batch(changes));
                }
            }
            Poll::Batch(Output::Version(version)) => {
                if let Some(positions) = &mut self.positions {
                    positions.on_version(version)?;
                }
            }
            Poll::Pending => {}
            Poll::End(notice) => return Ok(Poll::End(notice)),
        }

        let position =
            self.positions.as_mut().and_then(|positions| positions.take_due_position(Instant::now()));
        if position.is_some() || is_heartbeat_due {
            return self.progress_batch(position).map(Poll::Batch);
        }
        Ok(Poll::Pending)
    }

    /// Converts a batch of the job. Returns `None` if the client must not get it.
    fn change_batch(&mut self, batch: &RecordBatch) -> Result<Option<RecordBatch>> {
        if batch.num_rows() == 0 {
            return Ok(None);
        }

        let (columns, kinds) = batch.columns().split_at(self.query_column_count);
        let diffs: Int64Array = match kinds.first().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>()) {
            Some(kinds) => kinds.unary(|kind| if matches!(kind, INSERT | UPDATE_AFTER) { 1 } else { -1 }),
            None => Int64Array::from_value(1, batch.num_rows()),
        };
        if let Some(positions) = &mut self.positions
            && !positions.on_changes(batch, self.query_column_count, diffs.values())?
        {
            return Ok(None);
        }
        self.with_leading_columns(Rows::Changes(diffs), columns.to_vec()).map(Some)
    }

    fn progress_batch(&mut self, position: Option<Position>) -> Result<RecordBatch> {
        self.last_progress = Instant::now();
        // A heartbeat is later than all changes before it. Positions can be so frequent that they would run ahead
        // of the clock.
        self.timestamp += i128::from(position.is_none());

        let query_fields =
            self.schema.fields().iter().skip(self.schema.fields().len() - self.query_column_count);
        let nulls = query_fields.map(|field| new_null_array(field.data_type(), 1)).collect();
        self.with_leading_columns(Rows::Progress(position), nulls)
    }

    fn with_leading_columns(&mut self, rows: Rows, query_columns: Vec<ArrayRef>) -> Result<RecordBatch> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i128;
        self.timestamp = self.timestamp.max(now);

        let is_progress = matches!(rows, Rows::Progress(_));
        let (diffs, position) = match rows {
            Rows::Changes(diffs) => (diffs, None),
            Rows::Progress(position) => (Int64Array::new_null(1), position),
        };
        let row_count = diffs.len();
        let failed = |cause| error("XX000", format!("cannot encode changes: {cause}"));
        let timestamps = Decimal128Array::from_value(self.timestamp, row_count);

        let mut columns: Vec<ArrayRef> =
            vec![Arc::new(timestamps.with_precision_and_scale(TIMESTAMP_DIGITS, 0).map_err(failed)?)];
        if self.has_progress {
            columns.push(Arc::new(BooleanArray::from(vec![is_progress; row_count])));
        }
        columns.push(Arc::new(diffs));
        if self.positions.is_some() {
            columns.push(Arc::new(match position {
                Some(position) => StringArray::from(vec![position.to_string()]),
                None => StringArray::new_null(row_count),
            }));
        }
        columns.extend(query_columns);
        RecordBatch::try_new(self.schema.clone(), columns).map_err(failed)
    }
}
