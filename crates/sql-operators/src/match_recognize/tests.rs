//! Compares the timeouts of [`MatchRecognize`] with a model that checks every partition at every watermark.

use std::convert::Infallible;

use arrow::array::{BooleanArray, Int64Array, TimestampMillisecondArray};
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, call, compile};
use streamkeeper_sql_expr::pattern::{MatchReference, MatchValue};
use streamkeeper_types::schema::TypeKind;

use super::*;
use crate::harness::Harness;
use crate::packed_rows::tests::Random;

const VARIABLE_COUNT: usize = 3;
/// The event time between two watermarks. Each row has its own millisecond.
const STEP_MS: i64 = 20;

/// A partition that never drops a row.
struct ModelPartition {
    nfa_state: NfaState,
    times: Vec<Timestamp>,
    /// The value of column `C` in each row.
    flags: Vec<bool>,
}

impl ModelPartition {
    /// Times out partial matches at `now`, and returns the number of complete matches that waited for them.
    fn time_out(&mut self, spec: &MatchSpec, now: Timestamp) -> usize {
        let first = self.times.partition_point(|time| Some(now - time) >= spec.within_ms) as u64;
        if self.nfa_state.first_row().is_none_or(|oldest| oldest >= first) {
            return 0;
        }
        self.nfa_state.give_up(spec.skip, first).len()
    }

    /// Advances by one row, and returns the number of matches that become ready to emit.
    fn push(
        &mut self,
        spec: &MatchSpec,
        nfa: &Nfa,
        time: Timestamp,
        accepted: [bool; VARIABLE_COUNT],
    ) -> usize {
        let released = self.time_out(spec, time);
        self.flags.push(accepted[2]);
        let accepts = |partial: &PartialMatch, variable: usize| {
            let equals_first = self.flags[partial.start as usize] == accepted[2];
            Ok::<_, Infallible>(if variable == 2 { equals_first } else { accepted[variable] })
        };
        let Ok(completed) = self.nfa_state.step(nfa, spec.skip, self.times.len() as u64, accepts);
        self.times.push(time);
        released + completed.len()
    }
}

/// Compares a column with its value in the first row, so that a later match can complete first.
fn equals_first_row(column: usize) -> Condition {
    let read = |index| ScalarExpr::Column { index, name: "flag".into(), data_type: TypeKind::Boolean.into() };
    let expr = compile(&call("=", vec![read(0), read(1)]).unwrap(), &EvalContext::default()).unwrap();
    let values = [MatchValue::First { column, offset: 0 }, MatchValue::Last { column, offset: 0 }];
    let reads = values.map(|what| MatchReference { variable: None, what }).to_vec();
    Condition::Computed(MatchExpr { expr, reads, with_accumulators: None })
}

fn random_spec(random: &mut Random) -> MatchSpec {
    let key = Field::new("key", TypeKind::BigInt.into());
    let mut input = vec![key.clone(), Field::new("time", TypeKind::Timestamp(3).into())];
    let mut elements = Vec::new();
    for name in ["A", "B", "C"] {
        let (least, most) = random.pick(&[(1, Some(1)), (1, Some(3)), (2, None), (1, None)]);
        elements.push(PatternElement { name: name.into(), least, most, greedy: false });
        input.push(Field::new(name, TypeKind::Boolean.into()));
    }
    MatchSpec {
        input,
        partition: vec![0],
        time: Some(1),
        order: Vec::new(),
        elements,
        conditions: vec![Condition::Column(2), Condition::Column(3), equals_first_row(4)],
        skip: random.pick(&[SkipStrategy::PastLastRow, SkipStrategy::ToNextRow]),
        within_ms: Some(random.pick(&[STEP_MS / 2, STEP_MS, 4 * STEP_MS])),
        measures: Vec::new(),
        output: vec![key],
    }
}

/// Runs random input through the operator and the model, and compares their output. Returns the number of
/// matches that a watermark released.
fn check_against_model(seed: u64) -> usize {
    let random = &mut Random::new(seed);
    let spec = random_spec(random);
    let nfa = Nfa::new(&spec.elements);
    let new_partition =
        |_| ModelPartition { nfa_state: NfaState::new(&nfa), times: Vec::new(), flags: Vec::new() };
    let mut model: Vec<ModelPartition> = (0..random.pick(&[2, 5])).map(new_partition).collect();
    let mut operator = Harness::open(MatchRecognize::new(spec.clone())).unwrap();

    let mut released_count = 0;
    for start in (0..40).map(|step| step * STEP_MS) {
        let times: Vec<Timestamp> = (start + 1..=start + random.pick(&[0, 0, 8, STEP_MS])).collect();
        let keys: Vec<usize> = times.iter().map(|_| random.below(model.len())).collect();
        let accepted: Vec<_> =
            times.iter().map(|_| [(); VARIABLE_COUNT].map(|()| random.below(10) < 7)).collect();

        let mut match_counts = vec![0; model.len()];
        for (row, key) in keys.iter().enumerate() {
            match_counts[*key] += model[*key].push(&spec, &nfa, times[row], accepted[row]);
        }
        let mut expected = Vec::new();
        for (key, partition) in model.iter_mut().enumerate() {
            let released = partition.time_out(&spec, start + STEP_MS);
            released_count += released;
            expected.extend(vec![format!("+I[{key}]"); match_counts[key] + released]);
        }

        let mut columns: Vec<ArrayRef> = vec![
            Arc::new(Int64Array::from_iter_values(keys.iter().map(|key| *key as i64))),
            Arc::new(TimestampMillisecondArray::from(times)),
        ];
        for variable in 0..VARIABLE_COUNT {
            columns.push(Arc::new(BooleanArray::from_iter(accepted.iter().map(|row| Some(row[variable])))));
        }
        if !keys.is_empty() {
            operator.push(0, RecordBatch::try_new(to_arrow_schema(&spec.input), columns).unwrap()).unwrap();
        }
        operator.watermark(start + STEP_MS).unwrap();

        let mut emitted = operator.take();
        emitted.sort();
        assert_eq!(emitted, expected, "seed {seed} at {start} ms");
    }
    released_count
}

#[test]
fn waiting_match_is_emitted_at_the_watermark_that_times_out_earlier_attempts() {
    let released_count: usize = streamkeeper_test_rounds::seeds(12, 2000).map(check_against_model).sum();
    assert!(released_count > 0, "no match has waited for a timeout");
}
