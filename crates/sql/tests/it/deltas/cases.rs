//! Every stateful operator that can hold many entries under one key.
//!
//! The other stateful operators store one row per key: changelog normalization, deduplication, the temporal
//! filter, the multi-way join and materialized tables. The write-ahead operator of a sink holds only the
//! repairs after a restore.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction as F;
use streamkeeper_sql_expr::spec::{
    AggregateCall, Bound, Firing, Frame, GroupAggregateSpec, IntervalJoinSpec, JoinKind, JoinSide, JoinSpec,
    Multiplicity, RegularJoinSpec, RowIdentity, SortKey, TemporalJoinSpec, WindowAggregateSpec, WindowInput,
    WindowJoinSpec, WindowKind, WindowProperty, WindowRankSpec, WindowTableFunctionSpec,
};
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_operators::conflict::ConflictResolver;
use streamkeeper_sql_operators::exact_retractions::ExactRetractions;
use streamkeeper_sql_operators::group_aggregate::GroupAggregate;
use streamkeeper_sql_operators::join::hash::{HashJoin, HashJoinSpec};
use streamkeeper_sql_operators::join::{IntervalJoin, RegularJoin, StoredKeys, TemporalJoin, WindowJoin};
use streamkeeper_sql_operators::match_recognize::{Condition, MatchRecognize, MatchSpec};
use streamkeeper_sql_operators::over::OverSpec;
use streamkeeper_sql_operators::over::sorted::SortedOver;
use streamkeeper_sql_operators::over::timed::TimedOver;
use streamkeeper_sql_operators::over::whole::BatchOver;
use streamkeeper_sql_operators::processing_time::ProcessingTimeAdapter;
use streamkeeper_sql_operators::rank::{Rank, RankSpec};
use streamkeeper_sql_operators::sort::{Sort, SortSpec};
use streamkeeper_sql_operators::window::{
    FiringSpec, FiringWindowAggregate, WindowAggregate, WindowTableFunction,
};
use streamkeeper_sql_operators::window_rank::WindowRank;
use streamkeeper_sql_parser::parser::OnConflict;
use streamkeeper_types::schema::Field;

use super::input::{
    FIRST_ALWAYS_NEVER, FLOAT_VALUE, FRACTION, ID, KEY, SMALL_VALUE, TEXT, TIME, VALUE, WINDOW, fields,
};
use crate::join_support::{Less, bigint, timestamp};
use crate::match_recognize;

pub(super) const SHORT_WINDOW_MS: i64 = 10;

/// How long an operator retains rows.
#[derive(Clone, Copy)]
pub(super) struct Retention {
    /// The length of intervals and frames, and the delay of a lagging watermark.
    pub(super) span_ms: i64,
    pub(super) ttl: Duration,
}

impl Retention {
    pub(super) fn window_ms(self) -> i64 {
        2 * self.span_ms
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Inputs {
    One,
    /// The second input has few rows.
    Two,
    /// Like `Two`, but the first input ends early.
    BuildThenProbe,
}

pub(super) struct Case {
    pub(super) name: String,
    pub(super) make: Box<dyn Fn(Retention) -> Box<dyn SqlOperator>>,
    pub(super) inputs: Inputs,
    pub(super) is_changelog: bool,
    pub(super) keys: Vec<usize>,
    /// Whether the watermark lags, so that rows wait for it.
    pub(super) lags: bool,
    /// Whether windows or CUMULATE steps are [`SHORT_WINDOW_MS`] long, so that some windows fire between any
    /// two checkpoints.
    pub(super) fires_often: bool,
    /// Whether the operator guarantees the order of its output.
    pub(super) is_sorted: bool,
    /// Whether the operator emits on a periodic timer, whose phase a restart shifts.
    pub(super) has_tick: bool,
    /// Whether a retraction matches any row of its key. It is then unspecified which of the rows with the same
    /// write time expire first.
    pub(super) matches_by_key: bool,
}

impl Case {
    fn new<O: SqlOperator + 'static>(
        name: impl Into<String>,
        make: impl Fn(Retention) -> O + 'static,
    ) -> Self {
        Self {
            name: name.into(),
            make: Box::new(move |retention| Box::new(make(retention))),
            inputs: Inputs::One,
            is_changelog: false,
            keys: vec![KEY],
            lags: false,
            fires_often: false,
            is_sorted: false,
            has_tick: false,
            matches_by_key: false,
        }
    }

    fn keyed_by(self, keys: &[usize]) -> Self {
        Self { keys: keys.to_vec(), ..self }
    }

    fn with_tick(self) -> Self {
        Self { has_tick: true, ..self }
    }

    fn firing_often(self) -> Self {
        Self { fires_often: true, ..self }
    }
}

pub(super) fn cases() -> Vec<Case> {
    [aggregations(), windows(), joins(), ordered_cases()].into_iter().flatten().collect()
}

/// The operators that write the changes to a large key as patches.
pub(super) fn patching_cases() -> Vec<Case> {
    let names = [
        "COUNT(DISTINCT)",
        "COUNT(DISTINCT) without keys",
        "MAX with retractions",
        "COLLECT",
        "TUMBLE",
        "CUMULATE that fires",
        "inner join",
        "join without keys",
        "left join",
        "semi join",
        "full join with few matches",
        "Top-N with retractions",
        "last rows with retractions",
        "exact retractions",
    ];
    let mut cases = cases();
    cases.retain(|case| names.contains(&case.name.as_str()));
    assert_eq!(cases.len(), names.len());

    for is_changelog in [false, true] {
        let filtered = |filter| AggregateCall { filter: Some(filter), ..call(F::Count, &[VALUE], true) };
        let mut calls = FIRST_ALWAYS_NEVER.map(filtered).to_vec();
        calls.extend(count_distinct());
        calls.extend([call(F::Min, &[VALUE], false), call(F::Max, &[TEXT], false)]);
        calls.extend([call(F::Count, &[TEXT], true), call(F::Sum, &[ID], !is_changelog)]);

        let spec = aggregation_spec(&[KEY], calls, is_changelog);
        let make = move |retention: Retention| GroupAggregate::new(spec.clone()).with_ttl(retention.ttl);
        cases.push(Case {
            is_changelog,
            ..Case::new(format!("many aggregates, changelog {is_changelog}"), make)
        });
    }
    cases
}

fn call(function: F, args: &[usize], distinct: bool) -> AggregateCall {
    crate::window::call(&fields(), function, args, distinct)
}

fn count_distinct() -> Vec<AggregateCall> {
    vec![call(F::Count, &[], false), call(F::Count, &[VALUE], true)]
}

/// The input fields at `columns`, followed by the results of `calls`.
fn output_fields(columns: &[usize], calls: &[AggregateCall]) -> Vec<Field> {
    let results = calls.iter().map(|call| Field::new(call.name.clone(), call.data_type.clone()));
    columns.iter().map(|column| fields()[*column].clone()).chain(results).collect()
}

fn all_columns() -> Vec<usize> {
    (0..fields().len()).collect()
}

fn ascending(column: usize) -> SortKey {
    SortKey { column, descending: false, nulls_first: true }
}

fn aggregation_spec(
    keys: &[usize],
    aggregates: Vec<AggregateCall>,
    is_changelog: bool,
) -> GroupAggregateSpec {
    GroupAggregateSpec {
        input: fields(),
        keys: keys.to_vec(),
        input_changelog: is_changelog,
        emit_update_before: false,
        output_changelog: true,
        output: output_fields(keys, &aggregates),
        aggregates,
    }
}

fn aggregation(name: &str, keys: &[usize], aggregates: Vec<AggregateCall>, is_changelog: bool) -> Case {
    let spec = aggregation_spec(keys, aggregates, is_changelog);
    let make = move |retention: Retention| {
        GroupAggregate::new(spec.clone()).with_mini_batch(true).with_ttl(retention.ttl)
    };
    Case { is_changelog, ..Case::new(name, make).keyed_by(keys) }
}

fn aggregations() -> Vec<Case> {
    let retracting = |name, call| aggregation(name, &[KEY], vec![call], true);
    vec![
        aggregation("COUNT(DISTINCT)", &[KEY], count_distinct(), false),
        aggregation("COUNT(DISTINCT) with retractions", &[KEY], count_distinct(), true),
        aggregation("COUNT(DISTINCT) without keys", &[], count_distinct(), true),
        retracting("SUM(DISTINCT)", call(F::Sum, &[VALUE], true)),
        retracting("MIN with retractions", call(F::Min, &[VALUE], false)),
        retracting("MAX with retractions", call(F::Max, &[TEXT], false)),
        retracting("LAST_VALUE with retractions", call(F::LastValue, &[VALUE], false)),
        retracting("LISTAGG", call(F::ListAgg, &[TEXT], false)),
        retracting("ARRAY_AGG", call(F::ArrayAgg, &[VALUE], false)),
        retracting("COLLECT", call(F::Collect, &[VALUE], false)),
        retracting("PERCENTILE", call(F::Percentile, &[FLOAT_VALUE, FRACTION], false)),
        retracting("BITMAP_BUILD_CARDINALITY_AGG", call(F::BitmapBuildCardinality, &[SMALL_VALUE], false)),
    ]
}

fn by_time(kind: WindowKind) -> WindowInput {
    WindowInput::TimeColumn { column: TIME, time_zone: None, kind }
}

fn window_spec(window: WindowInput, keys: &[usize]) -> WindowAggregateSpec {
    let aggregates = count_distinct();
    WindowAggregateSpec {
        input: fields(),
        keys: keys.to_vec(),
        output: [output_fields(keys, &aggregates), vec![timestamp("end")]].concat(),
        aggregates,
        window,
        changelog: false,
        properties: vec![WindowProperty::End],
    }
}

fn window_case(name: &str, keys: &'static [usize], kind: fn(i64) -> WindowKind) -> Case {
    let make = move |retention: Retention| {
        WindowAggregate::new(window_spec(by_time(kind(retention.window_ms())), keys))
    };
    Case::new(name, make).keyed_by(keys)
}

fn windows() -> Vec<Case> {
    let tumble = |size_ms| WindowKind::Tumble { size_ms, offset_ms: 0 };
    let hop = |slide_ms| WindowKind::Hop { slide_ms, size_ms: 2 * slide_ms, offset_ms: 0 };
    let cumulate = |step_ms| WindowKind::Cumulate { step_ms, max_size_ms: 2 * step_ms, offset_ms: 0 };
    let short_steps =
        |max_size_ms| WindowKind::Cumulate { step_ms: SHORT_WINDOW_MS, max_size_ms, offset_ms: 0 };
    let session = |_| WindowKind::Session { gap_ms: 100 };

    let in_processing_time = |kind: fn(i64) -> WindowKind, retention: Retention| {
        let inner = WindowAggregate::new(window_spec(by_time(kind(retention.window_ms())), &[KEY]));
        ProcessingTimeAdapter::new(Box::new(inner), vec![Some(TIME)])
    };
    let firing = |_| {
        FiringWindowAggregate::new(FiringSpec {
            aggregate: window_spec(WindowInput::Attached { start: WINDOW.0, end: WINDOW.1 }, &[KEY]),
            bounds: [WINDOW.0, WINDOW.1],
            time_zone: None,
            firing: Firing { early_delay_ms: None, late_delay_ms: 0, lateness_ms: 100 },
            emit_update_before: true,
        })
    };
    let session_rows = move |_| {
        let output = [fields(), ["start", "end", "time"].map(timestamp).to_vec()].concat();
        let window = by_time(session(0));
        WindowTableFunction::new(WindowTableFunctionSpec { input: fields(), window, keys: vec![KEY], output })
    };
    let top_n = |retention: Retention| {
        WindowRank::new(WindowRankSpec {
            input: fields(),
            partition: vec![KEY],
            window_start: WINDOW.0,
            window_end: WINDOW.1,
            order: vec![ascending(VALUE)],
            rank_start: 1,
            rank_end: retention.span_ms as u64 / 4,
            output_rank: true,
            output: [fields(), vec![bigint("rank")]].concat(),
        })
    };

    vec![
        window_case("TUMBLE", &[KEY], tumble),
        window_case("TUMBLE without keys", &[], tumble),
        window_case("HOP", &[KEY], hop),
        window_case("CUMULATE", &[KEY], cumulate),
        window_case("SESSION", &[KEY], session),
        Case::new("TUMBLE in processing time", move |it| in_processing_time(tumble, it)).with_tick(),
        Case::new("window with allowed lateness", firing).keyed_by(&[KEY, WINDOW.0, WINDOW.1]),
        Case::new("SESSION table function", session_rows),
        Case::new("window Top-N", top_n),
        Case { lags: true, ..Case::new("window Top-N that fires", top_n).firing_often() },
        window_case("CUMULATE that fires", &[KEY], short_steps).firing_often(),
        window_case("CUMULATE without keys", &[], short_steps).firing_often(),
        Case::new("CUMULATE in processing time", move |it| in_processing_time(short_steps, it))
            .firing_often(),
    ]
}

fn join(kind: JoinKind, keys: &[usize]) -> JoinSpec {
    let is_semi = matches!(kind, JoinKind::Semi | JoinKind::Anti);
    JoinSpec {
        kind,
        left: fields(),
        right: fields(),
        left_keys: keys.to_vec(),
        right_keys: keys.to_vec(),
        condition: None,
        output: if is_semi { fields() } else { [fields(), fields()].concat() },
    }
}

/// An inner join that matches only the rows with the lowest values, so that its output is small.
fn selective_join(keys: &[usize]) -> JoinSpec {
    JoinSpec {
        condition: Some(Arc::new(Less::new(VALUE, fields().len() + ID))),
        ..join(JoinKind::Inner, keys)
    }
}

fn selective_full_join() -> JoinSpec {
    JoinSpec { kind: JoinKind::Full, ..selective_join(&[KEY]) }
}

fn regular_join(name: &str, join: JoinSpec, is_changelog: bool) -> Case {
    let keys = join.left_keys.clone();
    let spec = RegularJoinSpec {
        join,
        left_changelog: is_changelog,
        right_changelog: is_changelog,
        output_changelog: true,
    };
    let make = move |retention: Retention| RegularJoin::new(spec.clone()).with_ttl([retention.ttl; 2]);
    Case { is_changelog, inputs: Inputs::Two, ..Case::new(name, make).keyed_by(&keys) }
}

/// A regular join whose first input is insert-only. [`Case::is_changelog`] describes the second one.
pub(super) fn appending_join(kind: JoinKind, is_changelog: bool) -> Case {
    let spec = RegularJoinSpec {
        join: join(kind, &[KEY]),
        left_changelog: false,
        right_changelog: is_changelog,
        output_changelog: true,
    };
    let case = Case::new(format!("{kind:?} join"), move |_| RegularJoin::new(spec.clone()));
    Case { is_changelog, inputs: Inputs::Two, ..case }
}

fn hash_join(name: &str, join: JoinSpec, inputs: Inputs) -> Case {
    let spec = HashJoinSpec {
        output_columns: (0..join.output.len()).map(Some).collect(),
        join,
        build: JoinSide::Left,
        is_broadcast: false,
        not_in: None,
        ranges: Vec::new(),
        filtered_keys: Vec::new(),
    };
    Case { inputs, ..Case::new(name, move |_| HashJoin::new(spec.clone())) }
}

/// Hash joins by a nearly unique key, whose output depends on the match flags of the build rows.
pub(super) fn flagging_hash_joins() -> [Case; 3] {
    [JoinKind::Full, JoinKind::Semi, JoinKind::Anti].map(|kind| {
        hash_join(&format!("{kind:?} hash join"), join(kind, &[VALUE]), Inputs::BuildThenProbe)
            .keyed_by(&[VALUE])
    })
}

fn joins() -> Vec<Case> {
    let interval = |join, retention: Retention| {
        let lower_ms = -retention.span_ms;
        IntervalJoin::new(IntervalJoinSpec { join, left_time: TIME, right_time: TIME, lower_ms, upper_ms: 0 })
    };
    let temporal = |retention: Retention| {
        let spec = TemporalJoinSpec {
            join: join(JoinKind::Left, &[KEY]),
            left_changelog: false,
            right_changelog: false,
            left_time: TIME,
            right_time: TIME,
            last_rows: false,
        };
        TemporalJoin::new(spec).with_ttl(retention.ttl)
    };
    let window = |_| {
        WindowJoin::new(WindowJoinSpec {
            join: selective_full_join(),
            left_window: WINDOW,
            right_window: WINDOW,
        })
    };
    let two_inputs = |case| Case { inputs: Inputs::Two, ..case };

    vec![
        regular_join("inner join", selective_join(&[KEY]), false),
        regular_join("inner join with retractions", selective_join(&[KEY]), true),
        regular_join("join without keys", selective_join(&[]), true),
        regular_join("left join", join(JoinKind::Left, &[KEY]), true),
        regular_join("semi join", join(JoinKind::Semi, &[KEY]), true),
        regular_join("full join with few matches", selective_full_join(), true),
        two_inputs(Case::new("interval join", move |it| interval(selective_join(&[KEY]), it))),
        two_inputs(Case::new("outer interval join", move |it| interval(selective_full_join(), it))),
        two_inputs(Case { lags: true, ..Case::new("temporal join", temporal) }),
        two_inputs(Case::new("window join", window)),
        two_inputs(Case { lags: true, ..Case::new("window join that fires", window).firing_often() }),
        hash_join("hash join that builds", selective_join(&[KEY]), Inputs::Two),
        hash_join("hash join that probes", selective_join(&[KEY]), Inputs::BuildThenProbe),
        hash_join("hash join that flags build rows", selective_full_join(), Inputs::BuildThenProbe),
        hash_join(
            "hash anti join",
            JoinSpec { condition: selective_join(&[KEY]).condition, ..join(JoinKind::Anti, &[KEY]) },
            Inputs::BuildThenProbe,
        ),
    ]
}

/// A regular join and a window join on `keys`. Their results are the same for any keys that the first column
/// determines.
pub(super) fn rekeyable_joins(keys: &[usize]) -> [Case; 2] {
    let join = join(JoinKind::Inner, keys);
    let stored = Arc::new(StoredKeys::new(&join, &[keys.to_vec(), keys.to_vec()], Default::default(), None));
    let regular = RegularJoinSpec {
        join: join.clone(),
        left_changelog: false,
        right_changelog: false,
        output_changelog: true,
    };
    let window = WindowJoinSpec {
        join: JoinSpec { kind: JoinKind::Full, ..join },
        left_window: WINDOW,
        right_window: WINDOW,
    };

    let window_keys = Arc::clone(&stored);
    let cases = [
        Case::new("regular join", move |_| RegularJoin::new(regular.clone()).with_stored_keys(&stored)),
        Case::new("window join", move |_| WindowJoin::new(window.clone()).with_stored_keys(&window_keys)),
    ];
    cases.map(|case| Case { inputs: Inputs::Two, lags: true, ..case.keyed_by(keys).firing_often() })
}

fn over(order: Option<SortKey>, rows: bool, start: Bound, aggregates: Vec<AggregateCall>) -> OverSpec {
    OverSpec {
        input: fields(),
        partition: vec![KEY],
        order,
        frame: Frame { rows, start, end: Bound::Offset(0) },
        output: output_fields(&all_columns(), &aggregates),
        aggregates,
    }
}

fn top_n(order: Vec<SortKey>, newest_first: bool, retention: Retention) -> Rank {
    let spec = RankSpec {
        input: fields(),
        partition: vec![KEY],
        order,
        newest_first,
        rank_start: 1,
        rank_end: 3,
        output_rank: true,
        input_changelog: true,
        emit_update_before: true,
        output: [fields(), vec![bigint("rank")]].concat(),
        output_changelog: true,
    };
    Rank::new(spec).with_ttl(retention.ttl)
}

fn sort(name: &str, spec: SortSpec) -> Case {
    let is_changelog = spec.changelog;
    Case { is_changelog, is_sorted: true, ..Case::new(name, move |_| Sort::new(spec.clone())).keyed_by(&[]) }
}

fn ordered_cases() -> Vec<Case> {
    let sums = || vec![call(F::Sum, &[VALUE], false)];
    let in_time = Some(ascending(TIME));
    let time_frame = move |retention: Retention| {
        TimedOver::new(over(in_time, false, Bound::Offset(-retention.span_ms), sums()))
    };
    let row_frame = move |retention: Retention| {
        let spec = over(None, true, Bound::Offset(-retention.span_ms / 4), vec![call(F::Max, &[ID], false)]);
        TimedOver::new(spec).with_ttl(retention.ttl)
    };
    let running = move |_| TimedOver::new(over(in_time, true, Bound::Unbounded, count_distinct()));
    let updating = move |retention: Retention| {
        let spec = over(None, true, Bound::Offset(-2), sums());
        SortedOver::recomputing(&spec, &[ascending(VALUE)], 0, true).with_ttl(retention.ttl)
    };
    let whole = move |_| BatchOver::new(over(None, true, Bound::Unbounded, sums()), vec![ascending(ID)]);

    let patterns = |retention: Retention| {
        MatchRecognize::new(MatchSpec {
            input: fields(),
            conditions: FIRST_ALWAYS_NEVER.map(Condition::Column).to_vec(),
            within_ms: Some(retention.window_ms()),
            ..match_recognize::spec()
        })
    };
    let by = |column| SortSpec {
        input: fields(),
        changelog: false,
        order: vec![ascending(column)],
        offset: 0,
        fetch: None,
        by_time: false,
    };
    let materializer = |retention: Retention| {
        ConflictResolver::new(&fields(), &[KEY], OnConflict::Deduplicate).with_ttl(retention.ttl)
    };
    let retractions = |retention: Retention| {
        let identity = RowIdentity { columns: vec![KEY], multiplicity: Multiplicity::Many };
        ExactRetractions::new(&fields(), &identity, retention.ttl)
    };
    let retracting = |case| Case { is_changelog: true, ..case };

    vec![
        Case::new("OVER a time interval", time_frame),
        Case::new("OVER rows in processing time", row_frame),
        Case::new("OVER with COUNT(DISTINCT)", running),
        Case { lags: true, ..Case::new("OVER with a late watermark", running) },
        retracting(Case::new("OVER with retractions", updating)),
        retracting(Case::new("Top-N with retractions", |it| top_n(vec![ascending(VALUE)], false, it))),
        retracting(Case::new("last rows with retractions", |it| top_n(Vec::new(), true, it))),
        Case::new("MATCH_RECOGNIZE", patterns),
        retracting(Case::new("sink materializer", materializer)),
        Case { matches_by_key: true, ..retracting(Case::new("exact retractions", retractions)) },
        Case::new("OVER in batch mode", whole),
        sort("ORDER BY", by(VALUE)),
        sort("ORDER BY with LIMIT", SortSpec { offset: 3, fetch: Some(50), ..by(VALUE) }),
        sort("ORDER BY with retractions", SortSpec { changelog: true, ..by(ID) }),
        Case { lags: true, ..sort("ORDER BY time", SortSpec { by_time: true, ..by(TIME) }).firing_often() },
    ]
}
