//! Keyed state for closures.

use streamkeeper_datastream::state::ValueState;
use streamkeeper_datastream::{
    Collector, KeyedContext, KeyedProcessFunction, OpenContext, OperatorHarness, Result,
};

/// Counts the records of a key, and clears the count at 3.
fn count(key: char, state: &mut Option<u32>) -> (char, u32) {
    let count = state.unwrap_or(0) + 1;
    *state = (count < 3).then_some(count);
    (key, count)
}

#[test]
fn state_is_per_key_survives_a_restore_and_is_cleared_by_none() -> Result {
    let mut harness = OperatorHarness::new(|keys| keys.key_by(|key: &char| *key).map_with_state(count))?;
    "aba".chars().try_for_each(|key| harness.push(key, 1))?;
    assert_eq!(harness.take_records(), [(('a', 1), 1), (('b', 1), 1), (('a', 2), 1)]);

    let snapshot = harness.snapshot()?;
    let mut restored = harness.restore(&snapshot, 0, 1)?;
    "aab".chars().try_for_each(|key| restored.push(key, 2))?;
    assert_eq!(restored.take_records(), [(('a', 3), 2), (('a', 1), 2), (('b', 2), 2)]);
    Ok(())
}

#[derive(Clone)]
struct ReadCount;

impl KeyedProcessFunction<char, char> for ReadCount {
    type Out = Option<u32>;
    type State = ValueState<u32>;

    fn open(&mut self, context: &mut OpenContext<'_, char>) -> Result<Self::State> {
        context.value_state("state")
    }

    fn process_element(
        &mut self,
        _: char,
        state: &mut Self::State,
        _: &mut KeyedContext<'_, char>,
        out: &mut Collector<Self::Out>,
    ) -> Result {
        out.collect(state.value());
        Ok(())
    }
}

#[test]
fn process_function_restores_the_state_of_map_with_state() -> Result {
    let mut closure =
        OperatorHarness::new(|keys| keys.key_by(|key: &char| *key).map_with_state(count).uid("count"))?;
    "aa".chars().try_for_each(|key| closure.push(key, 0))?;
    let function =
        OperatorHarness::new(|keys| keys.key_by(|key: &char| *key).process(ReadCount).uid("count"))?;
    let mut function = function.restore(&closure.snapshot()?, 0, 1)?;
    "ab".chars().try_for_each(|key| function.push(key, 0))?;
    assert_eq!(function.take_records(), [(Some(2), 0), (None, 0)]);
    Ok(())
}
