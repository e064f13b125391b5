use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arrow::array::{AsArray, RecordBatch};
use streamkeeper_connector_api::lookup::{Cache, KeyLookupTable, LookupSource, LookupTable};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_sql_expr::spec::{CalcSpec, JoinKind, JoinSpec, LookupJoinSpec};
use streamkeeper_sql_operators::harness::{Harness, batch};
use streamkeeper_sql_operators::join::LookupJoin;
use streamkeeper_types::schema::Field;

use crate::join_support::{Column, Less, bigint, string};

/// A lookup table that the test controls: its pending changes, and whether it is fully loaded.
#[derive(Clone, Default)]
struct ScriptedTable(Arc<Mutex<(VecDeque<RecordBatch>, bool)>>);

impl ScriptedTable {
    fn push_changes(&self, changes: &[&str]) {
        let batch = batch(&table(), true, changes).unwrap();
        self.0.lock().unwrap().0.push_back(batch);
    }

    fn complete(&self) {
        self.0.lock().unwrap().1 = true;
    }
}

impl LookupSource for ScriptedTable {
    fn follow(&self, _: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>> {
        Ok(Box::new(self.clone()))
    }
}

impl LookupTable for ScriptedTable {
    fn changes(&mut self) -> OperatorResult<Option<RecordBatch>> {
        Ok(self.0.lock().unwrap().0.pop_front())
    }

    fn has_changes(&self) -> bool {
        !self.0.lock().unwrap().0.is_empty()
    }

    fn is_complete(&self) -> bool {
        self.0.lock().unwrap().1
    }
}

fn table() -> Vec<Field> {
    vec![string("name"), bigint("n")]
}

fn input() -> Vec<Field> {
    vec![string("k"), bigint("v")]
}

fn spec(kind: JoinKind, script: &ScriptedTable, by_key: bool) -> LookupJoinSpec {
    let keys = if by_key { vec![0] } else { vec![] };
    LookupJoinSpec {
        join: JoinSpec {
            kind,
            left: input(),
            right: table(),
            left_keys: keys.clone(),
            right_keys: keys,
            condition: None,
            output: [input(), table()].concat(),
        },
        table: Arc::new(script.clone()),
        calcs: Vec::new(),
        asks_by: by_key.then(|| vec![0]),
    }
}

fn look_up(join: &mut Harness, rows: &[&str]) -> Vec<String> {
    join.push(0, batch(&input(), false, rows).unwrap()).unwrap();
    join.take()
}

#[test]
fn lookup_join_sees_the_table_contents_at_row_arrival() {
    let script = ScriptedTable::default();
    script.complete();
    let mut join = Harness::open(LookupJoin::new(spec(JoinKind::Left, &script, true))).unwrap();

    assert_eq!(look_up(&mut join, &["a | 1"]), ["+I[a, 1, null, null]"]);

    script.push_changes(&["+I | a | 10", "+I | b | 20", "+I | a | 11"]);
    assert_eq!(
        look_up(&mut join, &["b | 2", "a | 3", "null | 4", "c | 5"]),
        [
            "+I[b, 2, b, 20]",
            "+I[a, 3, a, 10]",
            "+I[a, 3, a, 11]",
            "+I[null, 4, null, null]",
            "+I[c, 5, null, null]"
        ]
    );

    script.push_changes(&["-U | b | 20", "+U | b | 21", "-D | a | 10"]);
    script.push_changes(&["-D | a | 11", "+I | null | 7"]);
    assert_eq!(
        look_up(&mut join, &["a | 6", "b | 7", "null | 8"]),
        ["+I[a, 6, null, null]", "+I[b, 7, b, 21]", "+I[null, 8, null, null]"]
    );
}

#[test]
fn join_accepts_no_input_until_the_table_is_loaded() {
    let script = ScriptedTable::default();
    let mut join = Harness::open(LookupJoin::new(spec(JoinKind::Inner, &script, true))).unwrap();
    assert!(!join.wants_input());
    assert_eq!(join.next_processing_time(), None);
    script.push_changes(&["+I | a | 1"]);
    assert!(join.next_processing_time().is_some());
    join.processing_time(0).unwrap();
    assert!(!join.wants_input());
    script.complete();
    script.push_changes(&["+I | b | 2"]);
    join.processing_time(0).unwrap();
    assert!(join.wants_input());
    assert_eq!(join.next_processing_time(), None);
    assert_eq!(look_up(&mut join, &["b | 1", "c | 1"]), ["+I[b, 1, b, 2]"]);
}

#[test]
fn residual_condition_filters_the_looked_up_rows() {
    let script = ScriptedTable::default();
    script.complete();
    script.push_changes(&["+I | a | 1", "+I | a | 5", "+I | b | 9"]);
    for (by_key, expected) in [
        (true, vec!["+I[a, 3, a, 5]", "+I[a, 7, null, null]", "+I[c, 3, null, null]"]),
        (
            false,
            vec!["+I[a, 3, a, 5]", "+I[a, 3, b, 9]", "+I[a, 7, b, 9]", "+I[c, 3, a, 5]", "+I[c, 3, b, 9]"],
        ),
    ] {
        let table_copy = ScriptedTable::default();
        table_copy.0.lock().unwrap().clone_from(&script.0.lock().unwrap());
        let mut spec = spec(JoinKind::Left, &table_copy, by_key);
        spec.join.condition = Some(Arc::new(Less::new(1, 3)));
        let mut join = Harness::open(LookupJoin::new(spec)).unwrap();
        let mut found = look_up(&mut join, &["a | 3", "a | 7", "c | 3"]);
        found.sort();
        assert_eq!(found, expected);
    }
}

/// A table that is queried by key, and records the requested keys.
#[derive(Clone, Default)]
struct RecordingTable {
    rows: Arc<Mutex<Vec<&'static str>>>,
    requests: Arc<Mutex<Vec<String>>>,
    cache: Cache,
}

impl LookupSource for RecordingTable {
    fn follow(&self, _: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>> {
        panic!("this table supports only key lookups")
    }

    fn ask(&self, keys: &[usize]) -> Option<(Box<dyn KeyLookupTable>, Cache)> {
        assert_eq!(keys, [0]);
        Some((Box::new(self.clone()), self.cache.clone()))
    }
}

impl KeyLookupTable for RecordingTable {
    fn rows(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<RecordBatch>> {
        let keys: Vec<&str> = keys.column(0).as_string::<i32>().iter().flatten().collect();
        self.requests.lock().unwrap().push(keys.join(" "));
        // The table matches keys case-insensitively, so it returns more rows than the join accepts.
        let rows = self.rows.lock().unwrap().clone();
        let is_equal = |row: &&str| keys.iter().any(|key| row.to_lowercase().starts_with(&format!("{key} ")));
        let found: Vec<&str> = rows.into_iter().filter(is_equal).collect();
        Ok(vec![batch(&table(), false, &found).unwrap()])
    }
}

fn join_with_cache(cache: Cache) -> (RecordingTable, Harness) {
    let recorder = RecordingTable { cache, ..RecordingTable::default() };
    *recorder.rows.lock().unwrap() = vec!["a | 1", "a | 2", "A | 3", "b | 4"];
    let table: Arc<dyn LookupSource> = Arc::new(recorder.clone());
    let spec = LookupJoinSpec { table, ..spec(JoinKind::Left, &ScriptedTable::default(), true) };
    (recorder, Harness::open(LookupJoin::new(spec)).unwrap())
}

#[test]
fn all_keys_of_a_batch_are_looked_up_in_one_request() {
    let (recorder, mut join) = join_with_cache(Cache::default());
    assert!(join.wants_input());

    let rows = ["b | 1", "a | 2", "null | 3", "x | 4", "a | 5"];
    let expected = [
        "+I[b, 1, b, 4]",
        "+I[a, 2, a, 1]",
        "+I[a, 2, a, 2]",
        "+I[null, 3, null, null]",
        "+I[x, 4, null, null]",
        "+I[a, 5, a, 1]",
        "+I[a, 5, a, 2]",
    ];
    assert_eq!(look_up(&mut join, &rows), expected);

    recorder.rows.lock().unwrap().remove(0);
    assert_eq!(look_up(&mut join, &["a | 6"]), ["+I[a, 6, a, 2]"]);
    assert_eq!(look_up(&mut join, &["null | 7"]), ["+I[null, 7, null, null]"]);
    assert_eq!(*recorder.requests.lock().unwrap(), ["b a x", "a"]);
}

#[test]
fn lookup_results_are_cached_according_to_the_cache_options() {
    let all = Cache { max_keys: 2, missing: true, ..Cache::default() };
    let (recorder, mut join) = join_with_cache(all.clone());
    for key in ["a", "x", "a", "x", "b", "a"] {
        look_up(&mut join, &[&format!("{key} | 1")]);
    }
    // The third key has evicted one of the others.
    let requests = recorder.requests.lock().unwrap().clone();
    assert_eq!(requests[..3], ["a", "x", "b"]);

    let (recorder, mut join) = join_with_cache(Cache { missing: false, ..all });
    for key in ["x", "a", "x", "a"] {
        look_up(&mut join, &[&format!("{key} | 1")]);
    }
    assert_eq!(*recorder.requests.lock().unwrap(), ["x", "a", "x"]);

    // The harness's clock does not advance, so only entries with a lifetime of zero expire.
    for (limit, expected) in [(Duration::ZERO, vec!["a", "a"]), (Duration::from_millis(1), vec!["a"])] {
        for (after_write, after_access) in [(Some(limit), None), (None, Some(limit))] {
            let (recorder, mut join) =
                join_with_cache(Cache { max_keys: 9, after_write, after_access, missing: true });
            look_up(&mut join, &["a | 1"]);
            look_up(&mut join, &["a | 1", "a | 2"]);
            assert_eq!(*recorder.requests.lock().unwrap(), expected);
        }
    }
}

#[test]
fn table_projections_and_filters_apply_before_the_lookup() {
    let script = ScriptedTable::default();
    script.complete();
    // Filtered-out rows never match, and their retractions are ignored.
    script.push_changes(&["+I | a | 1", "+I | b | 5"]);
    script.push_changes(&["-U | a | 1", "+U | a | 7", "-U | b | 5", "+U | b | 0"]);

    let mut spec = spec(JoinKind::Left, &script, true);
    let small = Field::new("small", bigint("small").data_type);
    let column = |at: usize| Arc::new(Column(at, table()[at].data_type.clone())) as _;
    let widening = CalcSpec {
        live: None,
        filter: None,
        projection: Some(vec![column(0), column(1), Arc::new(Column(1, small.data_type.clone())) as _]),
        output: [table(), vec![small]].concat(),
        changelog: true,
    };

    let filtered = CalcSpec {
        live: None,
        filter: Some(Arc::new(GreaterThanOne)),
        projection: Some(vec![column(0), column(1)]),
        output: table(),
        changelog: true,
    };
    spec.calcs = vec![widening, filtered];

    let mut join = Harness::open(LookupJoin::new(spec)).unwrap();
    assert_eq!(look_up(&mut join, &["a | 1", "b | 2"]), ["+I[a, 1, a, 7]", "+I[b, 2, null, null]"]);
}

/// The predicate `n > 1`.
#[derive(Debug)]
struct GreaterThanOne;

impl streamkeeper_sql_expr::expr::Expr for GreaterThanOne {
    fn eval(
        &self,
        batch: &RecordBatch,
    ) -> Result<streamkeeper_sql_expr::expr::ColumnarValue, streamkeeper_sql_expr::expr::EvalError> {
        use arrow::array::AsArray;
        let n = batch.column(1).as_primitive::<arrow::datatypes::Int64Type>();
        let mask = arrow::array::BooleanArray::from_iter(n.iter().map(|n| n.map(|n| n > 1)));
        Ok(streamkeeper_sql_expr::expr::ColumnarValue::Array(Arc::new(mask)))
    }

    fn data_type(&self) -> &streamkeeper_types::schema::DataType {
        static BOOLEAN: streamkeeper_types::schema::DataType = streamkeeper_types::schema::DataType {
            kind: streamkeeper_types::schema::TypeKind::Boolean,
            nullable: true,
        };
        &BOOLEAN
    }
}
