//! The checkpoint layout of aggregation state: the key columns, followed by the columns of each accumulator.
//!
//! Invariant: the description stored with the state identifies each function by its inputs. After functions
//! are added or removed, an aggregation restores the state of those that remain, and no function receives
//! another's state.
//!
//! The columns that [expiry](super::expiry) appends to a function's state are recognized by their names. The
//! description does not count them, so a function is also found after a TTL was set or removed.

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, UInt32Array, new_null_array};
use arrow::compute::take;
use arrow::datatypes::{Schema, SchemaRef};
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateKind};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_sql_expr::expr::failed_results::TOLERANT_ORIGIN_PREFIX;
use streamkeeper_sql_expr::spec::AggregateCall;

use super::integer_sum::widened_state;
use super::{Aggregates, EXACT_ORIGIN_PREFIX, fingerprint};
use crate::write_times::{timed_fingerprint, untimed_fingerprint};

/// The separator before the list of function inputs in a fingerprint. Older checkpoints lack that list, so
/// only an unchanged operator can restore them.
const INPUTS_SEPARATOR: &str = "; from ";

/// The name prefix of the columns that expiry appends to a function's state.
const EXPIRY_COLUMN_PREFIX: &str = "$expiry";

/// A lazy iterator over the rows of a checkpoint.
pub(crate) type Batches<'a> = Box<dyn Iterator<Item = OperatorResult<RecordBatch>> + 'a>;

#[derive(Clone)]
pub struct Layout {
    /// The part of the fingerprint that describes the grouping, without the functions.
    grouping_fingerprint: String,
    /// The description that is stored with the state, and checked on restore.
    pub fingerprint: String,
    /// The schema of a state row.
    pub schema: SchemaRef,
    /// For each call: the range of its state columns, not counting expiry columns, and the full state of an
    /// empty group.
    calls: Vec<(Range<usize>, Vec<ArrayRef>)>,
    /// The [`AggregateCall::narrower_origin`] of each call.
    narrower_origins: Vec<Option<String>>,
}

impl Layout {
    /// Creates a layout with `leading_fields`, followed by the state of `calls`. `head` is the part of the
    /// fingerprint that describes the grouping.
    pub fn new(
        head: String,
        mut leading_fields: Vec<arrow::datatypes::Field>,
        calls: &[AggregateCall],
        retract: bool,
    ) -> OperatorResult<Self> {
        let mut aggregates = Aggregates::new(calls, retract)?;
        aggregates.grow(1);

        let mut next_column = leading_fields.len();
        let ranges = aggregates.states(&[0])?.into_iter().map(|empty| {
            let columns = next_column..next_column + empty.len();
            next_column = columns.end;
            (columns, empty)
        });
        let ranges = ranges.collect::<Vec<_>>();
        leading_fields.extend(aggregates.state_fields());

        let mut text = format!("{head}{}", fingerprint(calls));
        if calls.iter().all(|call| !call.origin.is_empty()) {
            let describe = |(call, (columns, _)): (&AggregateCall, &(Range<usize>, _))| {
                let origin = call.origin.trim_start_matches(EXACT_ORIGIN_PREFIX);
                format!("{}:{}", origin.trim_start_matches(TOLERANT_ORIGIN_PREFIX), columns.len())
            };
            text.push_str(INPUTS_SEPARATOR);
            text.push_str(&calls.iter().zip(&ranges).map(describe).collect::<Vec<_>>().join(" "));
        }
        Ok(Self {
            grouping_fingerprint: head,
            fingerprint: text,
            schema: Arc::new(Schema::new(leading_fields)),
            calls: ranges,
            narrower_origins: calls.iter().map(|call| call.narrower_origin.clone()).collect(),
        })
    }

    /// Returns the layout of the same calls with expiring values. `aggregates` must be empty and track write
    /// times.
    pub(crate) fn with_write_times(mut self, mut aggregates: Aggregates) -> OperatorResult<Self> {
        aggregates.grow(1);
        let mut fields = self.schema.fields()[..self.leading_column_count()].to_vec();
        let mut state_fields = aggregates.state_fields().into_iter();
        for ((columns, empty), timed_empty) in self.calls.iter_mut().zip(aggregates.states(&[0])?) {
            fields.extend(state_fields.by_ref().take(columns.len()).map(Arc::new));
            for field in state_fields.by_ref().take(timed_empty.len() - columns.len()) {
                fields.push(Arc::new(field.with_name(format!("{EXPIRY_COLUMN_PREFIX}{}", fields.len()))));
            }
            *empty = timed_empty;
        }
        Ok(Self {
            fingerprint: timed_fingerprint(&self.fingerprint),
            schema: Arc::new(Schema::new(fields)),
            ..self
        })
    }

    /// Reads the state `name`, and converts its rows to this layout.
    pub fn read<'a>(&self, restored: &'a RestoredState, name: &str) -> OperatorResult<Batches<'a>> {
        let Some(written) = restored.written_as(name, StateKind::Keyed) else {
            return Ok(Box::new(std::iter::empty()));
        };

        let layout = self.clone();
        let (stored_description, stored_calls) = parse_fingerprint(written);
        let (description, current_calls) = parse_fingerprint(&self.fingerprint);
        let both_list_calls = stored_calls.is_some() && current_calls.is_some();
        if stored_description == description && (!both_list_calls || stored_calls == current_calls) {
            let call_columns: Vec<_> = self.calls.iter().map(|(columns, _)| Some(columns.clone())).collect();
            return Ok(Box::new(
                restored.rows(name, written)?.map(move |rows| layout.adapt_stored(&rows?, &call_columns)),
            ));
        }

        let same_groups = stored_description.starts_with(&without_positions(&self.grouping_fingerprint));
        let (Some(stored_calls), Some(current_calls), true) = (stored_calls, current_calls, same_groups)
        else {
            // Read with the current fingerprint, so that the incompatible state is rejected.
            return Ok(Box::new(restored.rows(name, &self.fingerprint)?));
        };

        let find = |id: &str| find_call_columns(&stored_calls, id, self.leading_column_count());
        let call_columns: Vec<Option<Range<usize>>> = current_calls
            .iter()
            .zip(&self.narrower_origins)
            .map(|(call, narrower)| find(call.rsplit_once(':')?.0).or_else(|| find(narrower.as_ref()?)))
            .collect();
        Ok(Box::new(
            restored
                .rows::<RecordBatch>(name, written)?
                .map(move |rows| layout.adapt_stored(&rows?, &call_columns)),
        ))
    }

    /// The number of columns that precede the functions' state.
    fn leading_column_count(&self) -> usize {
        self.calls.first().map_or(self.schema.fields().len(), |(columns, _)| columns.start)
    }

    /// Like [`Self::adapt`], but the positions in `call_columns` do not count the expiry columns.
    fn adapt_stored(
        &self,
        rows: &RecordBatch,
        call_columns: &[Option<Range<usize>>],
    ) -> OperatorResult<RecordBatch> {
        let is_counted = |at: &usize| !rows.schema_ref().field(*at).name().starts_with(EXPIRY_COLUMN_PREFIX);
        let positions: Vec<usize> =
            (0..rows.num_columns()).filter(is_counted).chain([rows.num_columns()]).collect();

        let mut stored = Vec::with_capacity(call_columns.len());
        for columns in call_columns {
            if columns.as_ref().is_some_and(|columns| columns.end >= positions.len()) {
                return Err(OperatorError::fatal("corrupt aggregate state: a row has too few columns"));
            }
            stored.push(columns.as_ref().map(|columns| positions[columns.start]..positions[columns.end]));
        }
        self.adapt(rows.columns(), &stored)
    }

    /// Converts rows from another layout. `call_columns` has each call's columns in that layout, or `None` for a new
    /// call, which starts empty.
    pub(super) fn adapt(
        &self,
        rows: &[ArrayRef],
        call_columns: &[Option<Range<usize>>],
    ) -> OperatorResult<RecordBatch> {
        let mut columns = rows[..self.leading_column_count().min(rows.len())].to_vec();
        let zero_indices = UInt32Array::from(vec![0; rows.first().map_or(0, |column| column.len())]);
        for (call, ((base_columns, empty), range)) in self.calls.iter().zip(call_columns).enumerate() {
            let mut stored = range.clone().and_then(|range| rows.get(range)).unwrap_or_default().to_vec();
            if self.narrower_origins[call].is_some()
                && stored.len() == 2
                && stored[0].data_type() != empty[0].data_type()
            {
                stored = widened_state(&stored)?;
            }

            // Warn if the stored call has more than one extra column: the restore then drops the accumulator
            // state of a DISTINCT call, and not only its write times.
            if stored.len() > empty.len() + 1 {
                notice::warn(
                    WarningKind::Chosen(OptIn::StateTtl),
                    "an aggregation was restored without its state TTL or with an older plan version, so its \
                     DISTINCT results are recomputed without the values that have expired. To retain the \
                     results, restore with the same plan version and a very long TTL",
                );
            }

            for (at, empty) in empty.iter().enumerate() {
                columns.push(match stored.get(at) {
                    Some(column) => Arc::clone(column),
                    // The checkpoint has no write times for this call, so fill their column with NULLs.
                    None if at == base_columns.len() => new_null_array(empty.data_type(), zero_indices.len()),
                    None => take(empty, &zero_indices, None)?,
                });
            }
        }
        Ok(RecordBatch::try_new(self.schema.clone(), columns)?)
    }
}

/// Splits a fingerprint into its description without column positions, and its list of calls, if it has one.
fn parse_fingerprint(fingerprint: &str) -> (String, Option<Vec<&str>>) {
    let fingerprint = untimed_fingerprint(fingerprint);
    match fingerprint.rsplit_once(INPUTS_SEPARATOR) {
        Some((text, calls)) => (without_positions(text), Some(calls.split_whitespace().collect())),
        None => (without_positions(fingerprint), None),
    }
}

/// Finds the state columns of the call `id` among the stored `calls`, which follow `leading_columns` other columns. Each call
/// is written as `id:column count`. The counts may differ, because exact floating-point state has one more
/// column than the state of earlier plan versions.
fn find_call_columns(calls: &[&str], id: &str, leading_columns: usize) -> Option<Range<usize>> {
    let mut at = leading_columns;
    for stored_call in calls {
        let (stored_id, columns) = stored_call.rsplit_once(':')?;
        let columns = columns.parse::<usize>().ok()?;
        if stored_id == id {
            return Some(at..at + columns);
        }
        at += columns;
    }
    None
}

/// Removes the positions of the window columns from a fingerprint. The positions change when the query reads
/// another column, but the state does not depend on them.
fn without_positions(fingerprint: &str) -> String {
    let mut text = fingerprint.to_owned();
    for name in ["column: ", "start: ", "end: "] {
        if let Some(at) = text.find(name).map(|at| at + name.len()) {
            let digits = text[at..].bytes().take_while(u8::is_ascii_digit).count();
            text.replace_range(at..at + digits, "");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_comparison_ignores_column_positions() {
        let text = |column: usize| {
            format!("TimeColumn {{ column: {column}, kind: Tumble {{ size_ms: 5 }} }} by [Int64]: Count()")
        };
        assert_eq!(without_positions(&text(3)), without_positions(&text(12)));
        assert_ne!(
            without_positions(&text(3)),
            without_positions(&text(3).replace("size_ms: 5", "size_ms: 6"))
        );
        let text = |at: usize| format!("Attached {{ start: {at}, end: {} }} by []: Count()", at + 1);
        assert_eq!(without_positions(&text(3)), without_positions(&text(10)));
    }

    #[test]
    fn call_columns_are_located_from_the_fingerprint() {
        let (text, Some(calls)) =
            parse_fingerprint("groups by [Int64]: Count() Avg(BIGINT); from a:1 b:2 c:1")
        else {
            panic!("the fingerprint must list its calls")
        };
        assert_eq!(text, "groups by [Int64]: Count() Avg(BIGINT)");
        assert_eq!(
            ["a", "b", "c", "d"].map(|call| find_call_columns(&calls, call, 3)),
            [Some(3..4), Some(4..6), Some(6..7), None]
        );
        assert_eq!(parse_fingerprint("groups by []: Count()").1, None);
        assert_eq!(parse_fingerprint("groups by []:; from ").1, Some(vec![]));
    }
}
