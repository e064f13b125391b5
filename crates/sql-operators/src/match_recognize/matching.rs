//! Feeds the rows of each partition to its NFA, times out partial matches, and emits the complete ones.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::base::read_ahead::PREFETCH_ROWS;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::expr::error_rows::describe_failed_row;
use streamkeeper_sql_expr::pattern::{MatchValue, SkipStrategy};

use super::pattern::PartialMatch;
use super::snapshots::ReferenceId;
use super::values::MatchView;
use super::{Condition, Event, MatchRecognizeState, Partition};
use crate::join::row_store::RowStore;

const OUTPUT_ROWS: usize = 8192;

/// The number of a partition's rows between two calls of [`catch_up_aggregates`].
const CATCH_UP_INTERVAL_ROWS: u64 = 32;

/// The partitions that a watermark may have changed. A key can be repeated.
#[derive(Default)]
struct TouchedKeys {
    all: Vec<u32>,
    /// The keys of the partitions in which a partial match may time out.
    overdue: Vec<u32>,
}

impl MatchRecognizeState {
    /// Advances the NFA of a partition by one row.
    pub(super) fn advance_nfa(&mut self, key: u32, event: Event) -> OperatorResult<()> {
        streamkeeper_dataflow::api::interrupt::check()?;
        self.time_out(key, event.time);

        let spec = &self.spec;
        let rows = &self.rows;
        let row_conditions = &self.row_conditions;
        let Partition { events, nfa_state, .. } = &mut self.partitions[key as usize];
        let number = events.first_number + events.rows.len() as u64;
        events.rows.push_back(event);
        let events = &*events;
        if number.is_multiple_of(CATCH_UP_INTERVAL_ROWS) {
            for attempt in nfa_state.attempts() {
                catch_up_aggregates(
                    &spec.conditions,
                    &MatchView { events, rows: attempt, time: event.time },
                    rows,
                );
            }
        }

        // A condition that fails does not hold. The row has one error, however many matches have tested it.
        let failure = std::cell::Cell::new(None);
        let accepts = |attempt: &PartialMatch, variable: usize| match &spec.conditions[variable] {
            Condition::Computed(condition) => {
                let view = MatchView { events, rows: attempt, time: event.time };
                let compiled = row_conditions.get(variable).and_then(Option::as_ref);
                match compiled.and_then(|condition| condition.is_true(&view, rows)) {
                    Some(holds) => Ok(holds),
                    None => match condition.is_true(variable, &view, rows) {
                        Err(error) if error.is_bad_row() => {
                            failure.set(Some(error));
                            Ok(false)
                        }
                        result => result,
                    },
                }
            }
            _ => Ok(event.accepted_variables & (1 << variable) != 0),
        };
        let complete_matches =
            nfa_state.step_with(&mut self.step_buffers, &self.nfa, spec.skip, number, accepts)?;
        if let Some(error) = failure.take() {
            let row = rows.gather(&[events.slot(number)])?;
            self.bad_rows.reject(error.clone(), || describe_failed_row(&spec.input, &row, &error))?;
        }

        if nfa_state.size() > self.max_attempts {
            return Err(OperatorError::fatal(format!(
                "MATCH_RECOGNIZE has more than {} partial matches in one partition: add a WITHIN \
                 clause to the pattern, or use more selective conditions",
                self.max_attempts
            )));
        }

        self.check_skip_target(&complete_matches)?;
        self.complete_matches.extend(complete_matches.into_iter().map(|rows| (key, rows, event.time)));
        Ok(())
    }

    /// Drains `events` into their partitions, whose keys are added to `touched`.
    fn advance_all_nfas(
        &mut self,
        events: &mut Vec<(u32, Event)>,
        now: Timestamp,
        touched: &mut TouchedKeys,
    ) -> OperatorResult<()> {
        for events in events.chunks(PREFETCH_ROWS) {
            self.prefetch_steps(events.iter().map(|(key, _)| *key));
            for (key, event) in events {
                self.advance_nfa(*key, *event)?;
                touched.all.push(*key);
                if self.deadline(*key).is_some_and(|deadline| deadline <= now) {
                    touched.overdue.push(*key);
                }
            }
        }
        events.clear();
        Ok(())
    }

    /// Fails if the target of AFTER MATCH SKIP TO is missing or is the match's first row. Skipping to the
    /// first row would find the same match again.
    fn check_skip_target(&self, complete_matches: &[PartialMatch]) -> OperatorResult<()> {
        let (SkipStrategy::ToFirst(variable) | SkipStrategy::ToLast(variable)) = self.spec.skip else {
            return Ok(());
        };

        for complete in complete_matches {
            let rows = complete.rows_of(Some(variable));
            let next = if matches!(self.spec.skip, SkipStrategy::ToFirst(_)) {
                rows.start
            } else {
                rows.end.max(1) - 1
            };
            if rows.is_empty() || next == complete.start {
                let name = &self.spec.elements[variable].name;
                return Err(OperatorError::fatal(format!(
                    "AFTER MATCH SKIP TO {name} failed: the match has no {name} row after its first \
                     row, so matching cannot advance"
                )));
            }
        }
        Ok(())
    }

    /// Drops the partial matches of a partition that have exceeded WITHIN at `now`.
    fn time_out(&mut self, key: u32, now: Timestamp) {
        let Some(within_ms) = self.spec.within_ms else { return };
        let Partition { events, nfa_state, .. } = &mut self.partitions[key as usize];
        let has_timed_out =
            |start: &u64| events.get(*start).is_some_and(|event| now.saturating_sub(event.time) >= within_ms);
        // Rows are in time order, so the oldest partial match is the first to time out.
        let Some(first) = nfa_state.first_row().filter(has_timed_out) else { return };
        let last =
            nfa_state.attempts().map(|partial| partial.start).filter(has_timed_out).fold(first, u64::max);
        let complete_matches = nfa_state.give_up(self.spec.skip, last + 1);
        self.complete_matches.extend(complete_matches.into_iter().map(|rows| (key, rows, now)));
    }

    /// Drops the rows of these partitions that can no longer be part of a match, and removes empty
    /// partitions. `keys` must be distinct.
    pub(super) fn prune(&mut self, keys: &[u32]) {
        let mut unused_slots = Vec::new();
        let mut empty_keys = Vec::new();
        for keys in keys.chunks(PREFETCH_ROWS) {
            self.prefetch_partitions(keys.iter().copied());
            for &key in keys {
                let partition = &mut self.partitions[key as usize];
                partition.events.drop_before(partition.nfa_state.first_row(), &mut unused_slots);

                let is_empty = partition.events.rows.is_empty() && self.pending.row_count(key) == 0;
                let attempts = if is_empty { 0 } else { partition.nfa_state.size() };
                self.attempt_count = self.attempt_count + attempts
                    - std::mem::replace(&mut partition.counted_attempts, attempts);
                if is_empty {
                    *partition = Partition::new(&self.nfa);
                    empty_keys.push(key);
                } else {
                    self.schedule_timeout(key);
                }
            }
        }
        self.rows.remove_all(&unused_slots);
        self.keys.remove_all(&empty_keys);
    }

    /// Schedules a partition's next timeout in `deadlines`, unless its entry there is already early enough.
    fn schedule_timeout(&mut self, key: u32) {
        let Some(deadline) = self.deadline(key) else { return };
        let scheduled = &mut self.partitions[key as usize].deadline;
        if scheduled.is_none_or(|scheduled| scheduled > deadline) {
            *scheduled = Some(deadline);
            self.deadlines.insert((deadline, key));
        }
    }

    /// When the oldest partial match of a partition times out.
    pub(super) fn deadline(&self, key: u32) -> Option<Timestamp> {
        let Partition { events, nfa_state, .. } = self.partitions.get(key as usize)?;
        // In processing time, partial matches time out only at the partition's next row, as in Flink.
        let within_ms = self.spec.time.and(self.spec.within_ms)?;
        Some(events.get(nfa_state.first_attempt()?)?.time.saturating_add(within_ms))
    }

    /// Matches the pending rows up to `now`, applies the timeouts, and returns the partitions that may have
    /// changed.
    pub(super) fn advance(&mut self, now: Timestamp) -> OperatorResult<Vec<u32>> {
        let mut touched = TouchedKeys::default();
        let mut events = Vec::new();
        let mut due = Vec::new();
        while self.pending.pop_due(now, &mut events).is_some() {
            if let Some(converter) = &self.converter
                && events.len() > 1
            {
                let slots: Vec<u32> = events.iter().map(|(_, event)| event.slot).collect();
                let keys = self.spec.order.iter().map(|key| self.rows.column(key.column, &slots));
                let order = converter.convert_columns(&keys.collect::<OperatorResult<Vec<_>>>()?)?;
                let mut indices: Vec<usize> = (0..events.len()).collect();
                indices.sort_by(|a, b| order.row(*a).cmp(&order.row(*b)));
                events = indices.into_iter().map(|at| events[at]).collect();
            }

            due.append(&mut events);
            if due.len() >= PREFETCH_ROWS {
                self.advance_all_nfas(&mut due, now, &mut touched)?;
            }
        }
        self.advance_all_nfas(&mut due, now, &mut touched)?;

        while let Some((_, key)) = self.deadlines.first().copied().filter(|(deadline, _)| *deadline <= now) {
            self.deadlines.pop_first();
            self.partitions[key as usize].deadline = None;
            // Skip a partition without rows: its deadline is stale, and its key id may have been freed.
            if !self.partitions[key as usize].events.rows.is_empty() {
                touched.all.push(key);
                touched.overdue.push(key);
            }
        }

        for keys in [&mut touched.all, &mut touched.overdue] {
            keys.sort_unstable();
            keys.dedup();
        }
        for keys in touched.overdue.chunks(PREFETCH_ROWS) {
            self.prefetch_partitions(keys.iter().copied());
            keys.iter().for_each(|key| self.time_out(*key, now));
        }
        Ok(touched.all)
    }

    /// Evaluates the measures of the complete matches, and emits them.
    pub(super) fn emit(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let complete_matches = std::mem::take(&mut self.complete_matches);
        for complete_matches in complete_matches.chunks(OUTPUT_ROWS) {
            let matches: Vec<MatchView<'_>> = complete_matches
                .iter()
                .map(|(key, rows, time)| MatchView {
                    events: &self.partitions[*key as usize].events,
                    rows,
                    time: *time,
                })
                .collect();

            let keys: Vec<u32> = complete_matches.iter().map(|(key, _, _)| *key).collect();
            self.emit_measures(&keys, &matches, out)?;
        }
        Ok(())
    }

    /// Emits the matches whose measures do not fail. The last row of any other match is a bad row.
    fn emit_measures(
        &self,
        keys: &[u32],
        matches: &[MatchView<'_>],
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let measures = self.spec.measures.iter().map(|measure| measure.eval(matches, &self.rows));
        let error = match measures.collect::<OperatorResult<Vec<_>>>() {
            Ok(measures) => {
                let columns = [self.keys.key_columns(keys)?, measures].concat();
                return out.emit(RecordBatch::try_new(Arc::clone(&self.schema), columns)?);
            }
            Err(error) if error.is_bad_row() && self.bad_rows.is_tolerant() => error,
            Err(error) => return Err(self.bad_rows.with_remedy(error)),
        };

        if let [failed] = matches {
            let row = self.rows.gather(&[failed.events.slot(failed.rows.rows_of(None).end - 1)])?;
            return self
                .bad_rows
                .reject(error.clone(), || describe_failed_row(&self.spec.input, &row, &error));
        }
        let half = matches.len() / 2;
        self.emit_measures(&keys[..half], &matches[..half], out)?;
        self.emit_measures(&keys[half..], &matches[half..], out)
    }
}

/// Updates the aggregates of the conditions that a partial match has not reached yet. Otherwise each of
/// its successors would compute them from the first row, as with `SUM(A.x)` in the condition of `C` in the
/// pattern `A+ B C`.
fn catch_up_aggregates(conditions: &[Condition], view: &MatchView<'_>, store: &RowStore) {
    let reached_count = view.rows.rows.iter().rposition(|rows| *rows > 0).map_or(0, |last| last + 1);
    for (condition, definition) in conditions.iter().enumerate().skip(reached_count) {
        let Condition::Computed(definition) = definition else { continue };
        let definition = definition.accumulating_form(view).unwrap_or(definition);
        for (position, reference) in definition.reads.iter().enumerate() {
            let rows = view.rows.rows_of(reference.variable);
            if matches!(reference.what, MatchValue::Aggregate(_))
                && rows.end - rows.start >= CATCH_UP_INTERVAL_ROWS
            {
                // An error counts only if the match reaches the condition, which then repeats this computation.
                let _ = view.read(ReferenceId { condition, position }, reference, store);
            }
        }
    }
}
