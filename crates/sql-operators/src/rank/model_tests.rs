//! Compares the exact changelog of [`Rank`] with that of a naive model, for random types, sort keys and rank
//! ranges, while the operator spills and is restored.

use std::cmp::Ordering;

use arrow::array::{DynComparator, Int8Array, Int64Array, UInt32Array, make_comparator};
use arrow::compute::{SortOptions, take};
use arrow::datatypes::Int64Type;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::TypeKind;

use super::*;
use crate::harness::{Harness, with_partial_input};
use crate::packed_rows::tests::{Random, random_column, random_type};

/// Input rows are drawn from a pool of this size, so some are duplicates.
const POOL_ROWS: usize = 400;

/// The columns that precede those of random types.
const KEY_COLUMN: usize = 0;
const ID_COLUMN: usize = 1;

/// A row kind, the index of a row in the pool, and a rank.
type Change = (i8, u32, i64);

/// Stores every row of a partition in a sorted list, and derives changes by comparing its top before and after.
struct Model {
    spec: RankSpec,
    keys: Vec<i64>,
    comparators: Vec<DynComparator>,
    /// By key: each row's index in the pool, and its unique arrival number.
    partitions: Vec<Vec<(u32, usize)>>,
    arrivals: usize,
}

impl Model {
    fn compare(&self, a: u32, b: u32) -> Ordering {
        self.comparators
            .iter()
            .fold(Ordering::Equal, |order, compare| order.then(compare(a as usize, b as usize)))
    }

    fn apply(&mut self, kind: i8, row: u32) -> Vec<Change> {
        let key = self.keys[row as usize] as usize;
        let last_rank = self.spec.rank_end as usize;
        let mut rows = self.partitions[key].clone();
        let before = rows[..rows.len().min(last_rank)].to_vec();

        if is_retraction(kind) {
            // Among equal rows, a row outside the top N is removed first.
            let mut indices = (before.len()..rows.len()).chain(0..before.len());
            if let Some(index) = indices.find(|index| rows[*index].0 == row) {
                rows.remove(index);
            }
        } else {
            let tie = if self.spec.newest_first { Ordering::Greater } else { Ordering::Less };
            let index = rows.iter().filter(|(other, _)| self.compare(*other, row).then(tie).is_lt()).count();
            self.arrivals += 1;
            rows.insert(index, (row, self.arrivals));
        }

        let changes = self.difference(&before, &rows[..rows.len().min(last_rank)]);
        self.partitions[key] = rows;
        changes
    }

    /// The net changes of a batch, partition by partition.
    fn apply_mini_batch(&mut self, input: &[Change]) -> Vec<Change> {
        let top = |rows: &[(u32, usize)], last_rank: u64| rows[..rows.len().min(last_rank as usize)].to_vec();
        let last_rank = self.spec.rank_end;
        let before = self.partitions.clone();
        input.iter().for_each(|(kind, row, _)| drop(self.apply(*kind, *row)));

        let tops = before.iter().zip(&self.partitions);
        tops.flat_map(|(before, after)| self.difference(&top(before, last_rank), &top(after, last_rank)))
            .collect()
    }

    fn difference(&self, before: &[(u32, usize)], after: &[(u32, usize)]) -> Vec<Change> {
        let spec = &self.spec;
        let mut changes = Vec::new();
        if spec.output_rank || spec.rank_start > 1 || (spec.rank_end == 1 && !spec.input_changelog) {
            for rank in spec.rank_start as i64..=spec.rank_end as i64 {
                match (before.get(rank as usize - 1), after.get(rank as usize - 1)) {
                    (Some(old), Some(new)) if old != new => {
                        changes.extend([(UPDATE_BEFORE, old.0, rank), (UPDATE_AFTER, new.0, rank)])
                    }
                    (Some(old), None) => changes.push((DELETE, old.0, rank)),
                    (None, Some(new)) => changes.push((INSERT, new.0, rank)),
                    _ => {}
                }
            }
        } else {
            changes.extend(before.iter().filter(|old| !after.contains(old)).map(|old| (DELETE, old.0, 0)));
            changes.extend(after.iter().filter(|new| !before.contains(new)).map(|new| (INSERT, new.0, 0)));
        }
        changes.retain(|(kind, ..)| spec.emit_update_before || *kind != UPDATE_BEFORE);
        changes
    }
}

fn random_spec(random: &mut Random) -> RankSpec {
    let bigint = |name: &str| Field::new(name, TypeKind::BigInt.into());
    let mut input = vec![bigint("key"), bigint("id")];
    let mut order = Vec::new();
    for _ in 0..random.pick(&[0, 1, 1, 2, 2, 3]) {
        order.push(SortKey {
            column: input.len(),
            descending: random.below(2) == 0,
            nulls_first: random.below(2) == 0,
        });
        let decimal = TypeKind::Decimal { precision: random.pick(&[10, 18, 19, 38]), scale: 2 };
        let types =
            [TypeKind::BigInt.into(), TypeKind::Double.into(), decimal.into(), random_type(0, random)];
        input.push(Field::new("sorted", random.pick(&types)));
    }
    input.extend((0..random.below(6)).map(|_| Field::new("payload", random_type(2, random))));

    let output_rank = random.below(2) == 0;
    let rank_end = random.pick(&[1, 1, 3, 10, 25]);
    RankSpec {
        output: input.iter().cloned().chain(output_rank.then(|| bigint("rank"))).collect(),
        input,
        partition: vec![KEY_COLUMN],
        order,
        newest_first: random.below(2) == 0,
        rank_start: random.pick(&[1, 1, 2]).min(rank_end),
        rank_end,
        output_rank,
        input_changelog: random.below(2) == 0,
        emit_update_before: random.below(2) == 0,
        output_changelog: true,
    }
}

/// Builds a batch of `fields` from changes. A field beyond the pool's columns is the rank.
fn batch_of(pool: &[ArrayRef], fields: &[Field], is_changelog: bool, changes: &[Change]) -> RecordBatch {
    let rows = UInt32Array::from_iter_values(changes.iter().map(|(_, row, _)| *row));
    let mut columns: Vec<ArrayRef> = pool.iter().map(|column| take(column, &rows, None).unwrap()).collect();
    if fields.len() > pool.len() {
        columns.push(Arc::new(Int64Array::from_iter_values(changes.iter().map(|(.., rank)| *rank))));
    }
    if is_changelog {
        columns.push(Arc::new(Int8Array::from_iter_values(changes.iter().map(|(kind, ..)| *kind))));
    }
    RecordBatch::try_new(changelog_schema(fields, is_changelog), columns).unwrap()
}

/// Groups changes by partition, and preserves the order within each.
fn sorted_by_key(changes: &RecordBatch) -> RecordBatch {
    let keys: Vec<Option<i64>> = changes.column(KEY_COLUMN).as_primitive::<Int64Type>().iter().collect();
    let mut rows: Vec<u32> = (0..keys.len() as u32).collect();
    rows.sort_by_key(|row| keys[*row as usize]);
    arrow::compute::take_record_batch(changes, &UInt32Array::from(rows)).unwrap()
}

/// The code path of the operator that a test run must exercise.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Path {
    Any,
    MiniBatch,
    Deduplication,
    MiniBatchDeduplication,
}

/// Runs one random query within a memory budget. Returns the memory that it uses at the end.
fn check_against_model(seed: u64, budget: usize, path: Path) -> usize {
    let is_mini_batch = matches!(path, Path::MiniBatch | Path::MiniBatchDeduplication);
    let random = &mut Random::new(seed);
    let mut spec = random_spec(random);
    if is_mini_batch {
        spec.input_changelog = false;
        spec.rank_start = if spec.output_rank { spec.rank_start } else { 2 };
        spec.rank_end = spec.rank_end.max(spec.rank_start);
    }
    if matches!(path, Path::Deduplication | Path::MiniBatchDeduplication) {
        spec = RankSpec {
            output: spec.input.clone(),
            rank_start: 1,
            rank_end: 1,
            output_rank: false,
            input_changelog: false,
            emit_update_before: false,
            ..spec
        };
    }
    let key_count = random.pick(&[2, 12, 150]);
    let keys: Vec<i64> = (0..POOL_ROWS).map(|_| random.below(key_count) as i64).collect();
    let mut pool: Vec<ArrayRef> = spec
        .input
        .iter()
        .map(|field| random_column(&field.data_type.to_arrow(), POOL_ROWS, random))
        .collect();
    pool[KEY_COLUMN] = Arc::new(Int64Array::from_iter(keys.iter().map(|key| (*key > 0).then_some(*key))));
    pool[ID_COLUMN] = Arc::new(Int64Array::from_iter_values(0..POOL_ROWS as i64));

    let comparator = |key: &SortKey| {
        let options = SortOptions { descending: key.descending, nulls_first: key.nulls_first };
        make_comparator(&pool[key.column], &pool[key.column], options).unwrap()
    };
    let comparators = spec.order.iter().map(comparator).collect();
    let mut model =
        Model { spec: spec.clone(), keys, comparators, partitions: vec![Vec::new(); key_count], arrivals: 0 };

    let memory = Arc::new(StateMemory::new(budget, std::env::temp_dir()));
    let open = |segments: &[_]| {
        let operator = Rank::new(spec.clone()).with_mini_batch(is_mini_batch);
        Harness::restore_within(memory.clone(), with_partial_input(operator), segments, 0, 1).unwrap()
    };
    let mut operator = open(&[]);
    let mut inserted = vec![0];
    for _ in 0..25 {
        let mut input = Vec::new();
        for _ in 0..random.pick(&[1, 3, 8, 60]) {
            if spec.input_changelog && random.below(3) == 0 {
                // The row may have been retracted already.
                input.push((random.pick(&[UPDATE_BEFORE, DELETE]), random.pick(&inserted), 0));
            } else {
                let row = random.below(POOL_ROWS) as u32;
                inserted.push(row);
                input.push((random.pick(&[INSERT, UPDATE_AFTER]), row, 0));
            }
        }

        let expected: Vec<Change> = if is_mini_batch {
            model.apply_mini_batch(&input)
        } else {
            input.iter().flat_map(|(kind, row, _)| model.apply(*kind, *row)).collect()
        };
        operator.push(0, batch_of(&pool, &spec.input, spec.input_changelog, &input)).unwrap();
        let expected = batch_of(&pool, &spec.output, true, &expected);
        let mut emitted =
            arrow::compute::concat_batches(expected.schema_ref(), &operator.take_batches()).unwrap();
        if is_mini_batch {
            emitted = sorted_by_key(&emitted);
        }
        assert_eq!(emitted, expected, "seed {seed}: {spec:?}");

        match random.below(10) {
            0 => operator = open(&operator.snapshot().unwrap()),
            1 => operator = open(&operator.checkpoint(true).unwrap()),
            2 => drop(operator.checkpoint(true).unwrap()),
            _ => {}
        }
    }
    memory.used()
}

#[test]
fn changelog_equals_that_of_a_naive_model_through_spills_and_restores() {
    let seeds = streamkeeper_test_rounds::seeds(24, 3000);
    let seed_count = seeds.clone().count();
    let spill_count = seeds
        .filter(|seed| {
            check_against_model(*seed, 1, Path::Any) < check_against_model(*seed, usize::MAX, Path::Any)
        })
        .count();
    assert!(spill_count >= seed_count / 10, "only {spill_count} of {seed_count} runs have spilled");
}

#[test]
fn mini_batch_emits_the_net_changes_of_the_naive_model() {
    for seed in streamkeeper_test_rounds::seeds(16, 3000) {
        check_against_model(seed, [1, usize::MAX][seed as usize % 2], Path::MiniBatch);
        check_against_model(seed, [1, usize::MAX][seed as usize % 2], Path::MiniBatchDeduplication);
    }
}

#[test]
fn deduplication_as_a_filter_emits_the_changelog_of_the_naive_model() {
    for seed in streamkeeper_test_rounds::seeds(16, 3000) {
        check_against_model(seed, [1, usize::MAX][seed as usize % 2], Path::Deduplication);
    }
}
