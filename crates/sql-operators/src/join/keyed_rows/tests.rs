//! Checks lookups by content against a model that lists each key's rows, while keys grow, shrink and are
//! indexed.

use arrow::array::Int64Array;
use proptest::prelude::*;
use streamkeeper_dataflow::base::time::SystemClock;
use streamkeeper_types::schema::TypeKind;

use super::*;

const KEY_COUNT: u32 = 3;

#[derive(Debug, Clone)]
enum Step {
    Insert(i64),
    Retract(i64),
    Clear,
    /// Expires the key's rows at this position and before it.
    Expire(usize),
    /// Links a row before the others, and optionally drops it again, as the paging of spilled rows does.
    Page(i64, bool),
}

/// Generates test steps. A small value range produces duplicates and uniform keys. A large range produces
/// keys with enough rows to be indexed.
fn steps() -> impl Strategy<Value = Vec<(u32, Step)>> {
    prop_oneof![Just(1i64), Just(2), Just(3), Just(20), Just(200)].prop_flat_map(|value_count| {
        let step = prop_oneof![
            40 => (0..value_count).prop_map(Step::Insert),
            40 => (0..value_count).prop_map(Step::Retract),
            1 => Just(Step::Clear),
            3 => (0..4usize).prop_map(Step::Expire),
            2 => (0..value_count, any::<bool>()).prop_map(|(value, is_dropped)| Step::Page(value, is_dropped)),
        ];
        prop::collection::vec((0..KEY_COUNT, step), 0..300)
    })
}

/// The store, and the value and slot of each key's rows in the order in which they were added.
struct StoreWithModel {
    store: KeyedRows,
    model: [Vec<(i64, u32)>; KEY_COUNT as usize],
}

impl StoreWithModel {
    fn new() -> Self {
        let columns = ["key", "value"].map(|name| Field::new(name, TypeKind::BigInt.into()));
        let mut store = KeyedRows::new("left", &columns, &[0], false, true, false);
        store.track_write_times(&(Arc::new(SystemClock) as Arc<dyn Clock>));
        store.open().unwrap();
        store.reserve_keys(KEY_COUNT as usize);
        Self { store, model: Default::default() }
    }

    fn row(&self, key: u32, value: i64) -> RecordBatch {
        let columns =
            [i64::from(key), value].map(|number| Arc::new(Int64Array::from(vec![number])) as ArrayRef);
        RecordBatch::try_new(to_arrow_schema(&self.store.columns), columns.to_vec()).unwrap()
    }

    fn content_hash(&self, key: u32, value: i64) -> u128 {
        self.store.content_hashes(&self.row(key, value)).unwrap()[0]
    }

    fn link(&mut self, key: u32, value: i64) -> (i64, u32) {
        (value, self.store.restore(self.row(key, value), |_| key).unwrap()[0])
    }

    fn apply(&mut self, key: u32, step: &Step) {
        match *step {
            Step::Insert(value) => {
                let row = self.link(key, value);
                self.model[key as usize].push(row);
            }
            Step::Retract(value) => {
                let retracted = self.store.retract(key, self.content_hash(key, value));
                let rows = &mut self.model[key as usize];
                let latest = rows.iter().rposition(|row| row.0 == value);
                assert_eq!(retracted, latest.map(|index| rows.remove(index).1));
            }
            Step::Clear => {
                self.store.clear_key(key);
                self.model[key as usize].clear();
            }
            Step::Expire(position) => {
                let rows = &mut self.model[key as usize];
                let times = self.store.rows.write_times.as_mut().unwrap();
                rows.drain(..rows.len().min(position + 1)).for_each(|(_, slot)| times.set(slot, 0));
                self.store.expire(key, 1);
            }
            Step::Page(value, is_dropped) => {
                let detached = self.store.detach(key);
                let row = self.link(key, value);
                if is_dropped {
                    self.store.clear_key(key);
                } else {
                    self.model[key as usize].push(row);
                }
                self.store.attach(key, detached);
            }
        }
    }

    fn assert_matches_model(&self, key: u32, value: i64) {
        let content = self.content_hash(key, value);
        let found = std::iter::successors(self.store.find(key, content), |slot| self.store.find_next(*slot));
        let equal_rows = self.model[key as usize].iter().rev().filter(|row| row.0 == value);
        let expected: Vec<u32> = equal_rows.map(|row| row.1).collect();

        assert_eq!(found.collect::<Vec<_>>(), expected);
        assert_eq!(self.store.are_all_new(&[key], &[content]), expected.is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(streamkeeper_test_rounds::count(40, 2000) as u32))]

    #[test]
    fn equal_rows_are_found_from_the_latest_to_the_earliest(steps in steps()) {
        let mut checked = StoreWithModel::new();
        for (key, step) in &steps {
            checked.apply(*key, step);
            if let Step::Insert(value) | Step::Retract(value) | Step::Page(value, _) = step {
                checked.assert_matches_model(*key, *value);
            }
        }

        for (key, rows) in (0..).zip(&checked.model) {
            rows.iter().for_each(|(value, _)| checked.assert_matches_model(key, *value));
            prop_assert_eq!(checked.store.slots_of_key(key).count(), rows.len());
        }
    }
}
