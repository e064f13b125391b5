//! Compares the hash join with a nested loop over all pairs, for random joins, memory budgets and rescales.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, StringArray};
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, KeySelector, key_group, subtask_of};
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, and_all, call, compile};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_test_rounds::Random;
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use super::*;
use crate::account::AccountedOperator;
use crate::harness::Harness;
use crate::join::range::RangeBound;
use crate::keys::HashKeys;

/// The values of `KEY_COLUMN`, `LOW_COLUMN` and `HIGH_COLUMN`. A last column holds the key as text.
type Row = [Option<i64>; 3];

const KEY_COLUMN: usize = 0;
const LOW_COLUMN: usize = 1;
const HIGH_COLUMN: usize = 2;
const TEXT_COLUMN: usize = 3;
const COLUMN_COUNT: usize = 4;

const KINDS: [JoinKind; 6] =
    [JoinKind::Inner, JoinKind::Left, JoinKind::Right, JoinKind::Full, JoinKind::Semi, JoinKind::Anti];

/// A comparison of a build column with a probe column.
#[derive(Debug, Clone, Copy)]
struct Comparison(usize, &'static str, usize);

const NOT_IN: &str = "= or NULL";

impl Comparison {
    fn holds(self, build: &Row, probe: &Row) -> bool {
        let (Some(a), Some(b)) = (build[self.0], probe[self.2]) else { return self.1 == NOT_IN };
        match self.1 {
            "<" => a < b,
            "<=" => a <= b,
            ">" => a > b,
            ">=" => a >= b,
            "<>" => a != b,
            _ => a == b,
        }
    }
}

fn fields() -> Vec<Field> {
    let number = |name| Field::new(name, DataType::from(TypeKind::BigInt));
    vec![number("key"), number("low"), number("high"), Field::new("text", DataType::string())]
}

fn column(index: usize) -> ScalarExpr {
    ScalarExpr::Column {
        index,
        name: String::new(),
        data_type: fields()[index % COLUMN_COUNT].data_type.clone(),
    }
}

fn compile_expr(expr: &ScalarExpr) -> ExprRef {
    compile(expr, &EvalContext::default()).unwrap()
}

fn to_batch(rows: &[Row]) -> RecordBatch {
    let number = |at: usize| Arc::new(rows.iter().map(|row| row[at]).collect::<Int64Array>()) as ArrayRef;
    let text: StringArray = rows.iter().map(|row| row[KEY_COLUMN].map(|key| key.to_string())).collect();
    let columns = vec![number(KEY_COLUMN), number(LOW_COLUMN), number(HIGH_COLUMN), Arc::new(text)];
    RecordBatch::try_new(to_arrow_schema(&fields()), columns).unwrap()
}

#[derive(Debug)]
struct Case {
    kind: JoinKind,
    build: JoinSide,
    is_broadcast: bool,
    keys: Vec<usize>,
    comparisons: Vec<Comparison>,
    memory_limit: usize,
}

impl Case {
    fn new(seed: u64, random: &mut Random) -> Self {
        let kind = KINDS[seed as usize % 6];
        let build = [JoinSide::Left, JoinSide::Right][seed as usize / 6 % 2];
        let mut keys = random.pick(&[
            vec![],
            vec![KEY_COLUMN],
            vec![KEY_COLUMN],
            vec![TEXT_COLUMN],
            vec![KEY_COLUMN, LOW_COLUMN],
            vec![TEXT_COLUMN, LOW_COLUMN],
        ]);
        let mut comparisons: Vec<_> = (0..random.below(4))
            .map(|_| {
                let operator = random.pick(&["<", "<=", ">", ">=", "<>"]);
                Comparison(
                    random.pick(&[LOW_COLUMN, HIGH_COLUMN]),
                    operator,
                    random.pick(&[LOW_COLUMN, HIGH_COLUMN]),
                )
            })
            .collect();
        if matches!(kind, JoinKind::Semi | JoinKind::Anti) && random.below(3) == 0 {
            keys.clear();
            comparisons.insert(0, Comparison(KEY_COLUMN, NOT_IN, KEY_COLUMN));
        }

        let can_broadcast = match build {
            JoinSide::Left => matches!(kind, JoinKind::Inner | JoinKind::Right),
            JoinSide::Right => !matches!(kind, JoinKind::Right | JoinKind::Full),
        };
        let is_broadcast = can_broadcast && random.below(2) == 0;
        Self {
            kind,
            build,
            is_broadcast,
            keys,
            comparisons,
            memory_limit: [usize::MAX, 0][seed as usize / 12 % 2],
        }
    }

    fn build_input(&self) -> usize {
        usize::from(self.build == JoinSide::Right)
    }

    fn emits_pairs(&self) -> bool {
        !matches!(self.kind, JoinKind::Semi | JoinKind::Anti)
    }

    fn spec(&self) -> HashJoinSpec {
        let build_start = self.build_input() * COLUMN_COUNT;
        let mut conditions = Vec::new();
        let mut not_in = None;
        let mut ranges: Vec<(usize, RangeCondition)> = Vec::new();
        for &Comparison(build, operator, probe) in &self.comparisons {
            let operands = vec![column(build_start + build), column(COLUMN_COUNT - build_start + probe)];
            let value = compile_expr(&column(build));
            let limit = compile_expr(&column(probe));
            if operator == NOT_IN {
                conditions.push(call("IS NOT FALSE", vec![call("=", operands).unwrap()]).unwrap());
                not_in = Some(NotInOperands { build: value, probe: limit });
                continue;
            }

            conditions.push(call(operator, operands).unwrap());
            if operator != "<>" && not_in.is_none() {
                let bound =
                    RangeBound { limit, is_upper: operator.starts_with('<'), is_strict: operator.len() == 1 };
                match ranges.iter_mut().find(|(range_column, _)| *range_column == build) {
                    Some((_, range)) => range.bounds.push(bound),
                    None => ranges
                        .push((build, RangeCondition { value, bounds: vec![bound], is_complement: false })),
                }
            }
        }

        let output = if self.emits_pairs() { [fields(), fields()].concat() } else { fields() };
        HashJoinSpec {
            build: self.build,
            is_broadcast: self.is_broadcast,
            output_columns: (0..output.len()).map(Some).collect(),
            not_in,
            filtered_keys: Vec::new(),
            ranges: ranges.into_iter().map(|(_, range)| range).collect(),
            join: JoinSpec {
                kind: self.kind,
                left: fields(),
                right: fields(),
                left_keys: self.keys.clone(),
                right_keys: self.keys.clone(),
                condition: (!conditions.is_empty()).then(|| compile_expr(&and_all(conditions))),
                output,
            },
        }
    }

    fn matches(&self, left: &Row, right: &Row) -> bool {
        let (build, probe) = if self.build == JoinSide::Left { (left, right) } else { (right, left) };
        self.keys.iter().all(|key| Comparison(key % TEXT_COLUMN, "=", key % TEXT_COLUMN).holds(build, probe))
            && self.comparisons.iter().all(|comparison| comparison.holds(build, probe))
    }

    fn expected(&self, [left, right]: &[Vec<Row>; 2]) -> Vec<String> {
        let text = |row: &Row| {
            let values = [KEY_COLUMN, LOW_COLUMN, HIGH_COLUMN, KEY_COLUMN]
                .map(|at| row[at].map_or("null".to_owned(), |value| value.to_string()));
            values.join(", ")
        };
        let pair = |left: &Row, right: &Row| format!("+I[{}, {}]", text(left), text(right));

        let mut rows = Vec::new();
        for row in left {
            let partners: Vec<_> = right.iter().filter(|other| self.matches(row, other)).collect();
            match (self.kind, partners.is_empty()) {
                (JoinKind::Semi, false) | (JoinKind::Anti, true) => rows.push(format!("+I[{}]", text(row))),
                (JoinKind::Semi | JoinKind::Anti, _) => {}
                (JoinKind::Left | JoinKind::Full, true) => rows.push(pair(row, &[None; 3])),
                _ => rows.extend(partners.into_iter().map(|other| pair(row, other))),
            }
        }
        if matches!(self.kind, JoinKind::Right | JoinKind::Full) {
            let unmatched = right.iter().filter(|row| !left.iter().any(|other| self.matches(other, row)));
            rows.extend(unmatched.map(|row| pair(&[None; 3], row)));
        }
        rows
    }
}

/// Rows whose keys are dense or sparse, unique or repeated, and may have one hot key.
fn random_inputs(random: &mut Random, max_rows: usize) -> [Vec<Row>; 2] {
    let spacing = random.pick(&[1, 1, -3, 1 << 40, i64::MAX / 100]);
    let key_count = random.pick(&[20, 400, 4_000]);
    let null_percent = random.pick(&[0, 0, 5]);
    [(); 2].map(|()| {
        let hot_percent = random.pick(&[0, 0, 80]);
        let is_unique = random.below(4) == 0;
        let row_count = random.pick(&[0, 3, max_rows / 4, max_rows, max_rows, max_rows]);
        let row = |number| {
            let drawn = if random.below(100) < hot_percent { 7 } else { random.below(key_count) };
            let key = if is_unique { number } else { drawn };
            let values =
                [(key as i64).wrapping_mul(spacing), random.below(30) as i64 - 9, random.below(30) as i64];
            values.map(|value| (random.below(100) >= null_percent).then_some(value))
        };
        (0..row_count).map(row).collect()
    })
}

/// The subtasks of one join.
struct Job<'a> {
    case: &'a Case,
    memory: Arc<StateMemory>,
    subtasks: Vec<Harness>,
    output: Vec<String>,
}

impl Job<'_> {
    /// Takes an incremental checkpoint, and restores it at a random parallelism.
    fn rescale(&mut self, random: &mut Random) {
        let mut segments: Vec<StateSegment> = Vec::new();
        for mut subtask in self.subtasks.drain(..) {
            segments.extend(subtask.checkpoint(true).unwrap());
            self.output.extend(subtask.take());
        }

        let needs_single_subtask = self.case.keys.is_empty() && !self.case.is_broadcast;
        let parallelism = if needs_single_subtask { 1 } else { 1 + random.below(3) };
        for subtask in 0..parallelism {
            let join = AccountedOperator::new(Box::new(HashJoin::new(self.case.spec())));
            let restored =
                Harness::restore_within(self.memory.clone(), join, &segments, subtask, parallelism);
            self.subtasks.push(restored.unwrap());
        }
    }

    fn push(&mut self, input: usize, rows: &[Row], random: &mut Random) {
        let parallelism = self.subtasks.len();
        let mut hashes = Vec::new();
        HashKeys::new(self.case.keys.clone()).hash(&to_batch(rows), &mut hashes).unwrap();

        let forwarded_to = random.below(parallelism);
        for (index, subtask) in self.subtasks.iter_mut().enumerate() {
            let receives = |hash: u64| {
                if self.case.is_broadcast {
                    return input == self.case.build_input() || index == forwarded_to;
                }
                let group = key_group(hash, DEFAULT_MAX_PARALLELISM);
                subtask_of(group, parallelism, DEFAULT_MAX_PARALLELISM) == index
            };
            let subtask_rows: Vec<Row> =
                rows.iter().zip(&hashes).filter(|(_, hash)| receives(**hash)).map(|(row, _)| *row).collect();
            if !subtask_rows.is_empty() {
                subtask.push(input, to_batch(&subtask_rows)).unwrap();
            }
        }
    }
}

fn run(case: &Case, inputs: &[Vec<Row>; 2], random: &mut Random) -> Vec<String> {
    let memory = Arc::new(StateMemory::new(case.memory_limit, std::env::temp_dir()));
    let mut job = Job { case, memory: memory.clone(), subtasks: Vec::new(), output: Vec::new() };
    job.rescale(random);

    let build = case.build_input();
    let mut remaining = [&inputs[0][..], &inputs[1][..]];
    while remaining.iter().any(|rows| !rows.is_empty()) {
        let input = if random.below(4) == 0 { 1 - build } else { build };
        let length = remaining[input].len().min(random.pick(&[1, 10, 40, 100]));
        job.push(input, remaining[input].split_off(..length).unwrap(), random);
        if random.below(20) == 0 {
            job.rescale(random);
        } else if random.below(3) == 0 {
            let completes = random.below(4) > 0;
            job.subtasks.iter_mut().for_each(|subtask| drop(subtask.checkpoint(completes).unwrap()));
        }
        if remaining[build].is_empty() {
            job.subtasks.iter_mut().for_each(|subtask| subtask.end_input(build).unwrap());
        }
    }

    // Finish one subtask first, so that a checkpoint may cover both finished and running subtasks.
    job.subtasks[0].finish().unwrap();
    if random.below(3) == 0 {
        job.rescale(random);
        job.subtasks[0].finish().unwrap();
    }
    job.subtasks[1..].iter_mut().for_each(|subtask| subtask.finish().unwrap());

    job.output.extend(job.subtasks.drain(..).flat_map(|mut subtask| subtask.take()));
    assert_eq!(memory.used(), 0);
    job.output
}

#[test]
fn random_joins_emit_the_rows_of_a_nested_loop() {
    for seed in streamkeeper_test_rounds::seeds(72, 5_000) {
        let mut random = Random(seed);
        let case = Case::new(seed, &mut random);
        let inputs = random_inputs(&mut random, if case.emits_pairs() { 160 } else { 400 });

        let mut expected = case.expected(&inputs);
        let mut actual = run(&case, &inputs, &mut random);
        expected.sort_unstable();
        actual.sort_unstable();
        assert!(
            actual == expected,
            "seed {seed}: {} rows instead of {}, {case:?}",
            actual.len(),
            expected.len()
        );
    }
}

#[test]
fn build_input_beyond_the_budget_is_spilled_and_partitioned_recursively() {
    let mut random = Random(1);
    let case = Case {
        kind: JoinKind::Anti,
        build: JoinSide::Right,
        is_broadcast: false,
        keys: vec![KEY_COLUMN],
        comparisons: Vec::new(),
        memory_limit: 16 << 10,
    };
    let memory = Arc::new(StateMemory::new(case.memory_limit, std::env::temp_dir()));
    let mut job = Job { case: &case, memory: memory.clone(), subtasks: Vec::new(), output: Vec::new() };
    job.rescale(&mut random);

    let rows: Vec<Row> = (0..20_000).map(|key| [Some(key), None, None]).collect();
    for (input, rows) in [(1, &rows[1..]), (0, &rows[..])] {
        rows.chunks(2_000).for_each(|rows| job.push(input, rows, &mut random));
        job.subtasks.iter_mut().for_each(|subtask| subtask.end_input(input).unwrap());
        assert!(memory.used() < 4 * case.memory_limit, "{}", memory.used());
    }

    job.subtasks.iter_mut().for_each(|subtask| subtask.finish().unwrap());
    assert_eq!(job.subtasks.iter_mut().flat_map(Harness::take).collect::<Vec<_>>(), ["+I[0, null, null, 0]"]);
}
