//! Formats one plan node as text, in the style of Flink's EXPLAIN. Error messages and operator uids also use
//! this text.

use std::fmt::Write as _;
use std::time::Duration;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::pattern::PatternElement;
use streamkeeper_sql_expr::spec::{
    AggregateCall, Bound, Frame, JoinKind, JoinSide, SortKey, WindowKind, WindowProperty,
};

use super::hash_join::{HashJoinStrategy, hash_join_strategy};
use super::join::{JoinStrategy, classify, equalities};
use super::join_keys::{JoinKeys, computed_keys};
use super::versions::projected_table;
use super::{Column, Node, Plan, Window, WindowSource};

/// Formats one node, without its inputs.
pub fn describe(plan: &Plan) -> String {
    let input = plan.inputs().into_iter().next().map(|p| p.schema.as_slice()).unwrap_or_default();
    match &plan.node {
        Node::Scan { table, .. } => {
            let fields = names(&plan.schema);
            let watermark =
                table.watermark.as_ref().map_or(String::new(), |w| format!(", watermark=[{}]", w.expression));
            format!("TableSourceScan(table=[[{}{watermark}]], fields=[{fields}])", table.display_path())
        }
        Node::Values { rows } => {
            let rows =
                rows.iter().map(|row| format!("{{ {} }}", comma_separated(row.iter()))).collect::<Vec<_>>();
            format!("Values(tuples=[[{}]])", rows.join(", "))
        }
        Node::Calc { filter, projection, .. } => {
            let select = projection
                .iter()
                .zip(&plan.schema)
                .map(|(expr, column)| match expr {
                    ScalarExpr::Column { name, .. } if *name == column.name => name.clone(),
                    expr => format!("{expr} AS {}", column.name),
                })
                .collect::<Vec<_>>()
                .join(", ");
            match filter {
                Some(filter) => format!("Calc(select=[{select}], where=[{filter}])"),
                None => format!("Calc(select=[{select}])"),
            }
        }
        Node::WindowTvf { time, window, .. } => {
            format!(
                "WindowTableFunction(window=[{}])",
                window_text(*window, &format!("time_col=[{}]", input[*time].name))
            )
        }
        Node::Aggregate { keys, calls, ttl, .. } => {
            let group =
                if keys.is_empty() { String::new() } else { format!("groupBy=[{}], ", at(input, keys)) };
            let ttl = ttl_hints([("INPUT", *ttl)]);
            format!("GroupAggregate({group}select=[{}]{ttl})", select_list_text(input, keys, calls))
        }
        Node::WindowAggregate { keys, calls, source, window, properties, .. } => {
            let group =
                if keys.is_empty() { String::new() } else { format!("groupBy=[{}], ", at(input, keys)) };
            let source = match source {
                WindowSource::Attached { start, end } => {
                    format!("win_start=[{}], win_end=[{}]", input[*start].name, input[*end].name)
                }
                WindowSource::Time { column } => format!("time_col=[{}]", input[*column].name),
            };
            let mut select = vec![select_list_text(input, keys, calls)];
            select.extend(properties.iter().map(|p| match p {
                WindowProperty::Start => "start('w$) AS window_start".to_owned(),
                WindowProperty::End => "end('w$) AS window_end".to_owned(),
                WindowProperty::Time => "rowtime('w$) AS window_time".to_owned(),
            }));
            select.retain(|s| !s.is_empty());
            format!(
                "WindowAggregate({group}window=[{}], select=[{}])",
                window_text(*window, &source),
                select.join(", ")
            )
        }
        Node::RowNumber { function, partition, order, .. } => format!(
            "OverAggregate(partitionBy=[{}], orderBy=[{}], select=[{}()])",
            at(input, partition),
            sort_keys_text(input, order),
            function.sql_name()
        ),
        Node::Match { partition, order, pattern, .. } => {
            let by = if partition.is_empty() {
                String::new()
            } else {
                format!("partitionBy=[{}], ", at(input, partition))
            };
            let quantified = |element: &PatternElement| {
                let most = element.most.map_or(String::new(), |most| most.to_string());
                let reluctant = if element.greedy || element.most == Some(element.least) { "" } else { "?" };
                match (element.least, element.most) {
                    (1, Some(1)) => element.name.clone(),
                    (least, _) => format!("{}{{{least},{most}}}{reluctant}", element.name),
                }
            };
            let elements: Vec<String> = pattern.elements.iter().map(quantified).collect();
            let within = pattern.within_ms.map_or(String::new(), |ms| format!(", within=[{ms} ms]"));
            format!(
                "Match({by}orderBy=[{}], measures=[{}], pattern=[({})]{within})",
                sort_keys_text(input, order),
                names(&plan.schema[partition.len()..]),
                elements.join(" ")
            )
        }
        Node::Over { partition, order, frame, frame_scale, extended_frame, calls, .. } => {
            let by = if partition.is_empty() {
                String::new()
            } else {
                format!("partitionBy=[{}], ", at(input, partition))
            };
            let mut select = vec!["*".to_owned()];
            select.extend(calls.iter().map(|call| format!("{} AS {}", function(input, call), call.name)));
            format!(
                "OverAggregate({by}orderBy=[{}], window=[ {}], select=[{}])",
                sort_keys_text(input, order),
                extended_frame
                    .map_or_else(|| frame_text(*frame, *frame_scale), |frame| frame.text(*frame_scale)),
                select.join(", ")
            )
        }
        Node::Rank { partition, order, newest_first, rank_start, rank_end, .. } => {
            let mut order = sort_keys_text(input, order);
            if order.is_empty() || *newest_first {
                let arrival = if *newest_first { "PROCTIME DESC" } else { "PROCTIME ASC" };
                order = if order.is_empty() { arrival.to_owned() } else { format!("{order}, {arrival}") };
            }
            format!(
                "Rank(rankType=[ROW_NUMBER], rankRange=[rankStart={rank_start}, rankEnd={rank_end}], partitionBy=[{}], \
                 orderBy=[{order}], select=[{}])",
                at(input, partition),
                names(&plan.schema)
            )
        }
        Node::WindowRank { partition, start, end, order, rank_start, rank_end, .. } => {
            let bounds = format!("win_start=[{}], win_end=[{}]", input[*start].name, input[*end].name);
            let window = input[*start].window.map_or(bounds.clone(), |(_, w)| window_text(w, &bounds));
            format!(
                "WindowRank(window=[{window}], rankType=[ROW_NUMBER], rankRange=[rankStart={rank_start}, \
                 rankEnd={rank_end}], partitionBy=[{}], orderBy=[{}], select=[{}])",
                at(input, partition),
                sort_keys_text(input, order),
                names(&plan.schema)
            )
        }
        Node::Join { left, right, kind, condition, ttl, .. } => join_text(
            plan,
            (left, right),
            *kind,
            condition,
            &ttl_hints([("LEFT", ttl[0]), ("RIGHT", ttl[1])]),
        ),
        Node::TemporalJoin { left, right, kind, condition, left_time, right_time, key } => {
            let (equal, residual) = equalities(condition, left.schema.len());
            let (left_keys, right_keys): (Vec<usize>, Vec<usize>) = equal.into_iter().unzip();
            let key_of = |function: &str, schema: &[Column], keys: &[usize]| {
                format!("__TEMPORAL_JOIN_{function}({})", at(schema, keys))
            };
            let times = format!("{}, {}", left.schema[*left_time].name, right.schema[*right_time].name);
            let keys = [
                key_of("CONDITION_PRIMARY_KEY", &right.schema, key),
                key_of("LEFT_KEY", &left.schema, &left_keys),
                key_of("RIGHT_KEY", &right.schema, &right_keys),
            ];
            let mut on: Vec<String> =
                condition.iter().filter(|c| !residual.contains(c)).map(ToString::to_string).collect();
            on.push(format!("__TEMPORAL_JOIN_CONDITION({times}, {})", keys.join(", ")));
            on.extend(residual.iter().map(ToString::to_string));
            format!(
                "TemporalJoin(joinType=[{}], where=[AND({})], select=[{}])",
                join_type(*kind),
                on.join(", "),
                names(&plan.schema)
            )
        }
        Node::LookupJoin { input, table, kind, condition, .. } => {
            lookup_join_text(plan, input, table, *kind, condition)
        }
        Node::Deduplicate { keys, time, first, .. } => format!(
            "Deduplicate(keep=[{}Row], key=[{}], order=[ROWTIME {}])",
            if *first { "First" } else { "Last" },
            at(input, keys),
            input[*time].name
        ),
        Node::Unnest { collection, outer, .. } => {
            let kind = if *outer { "LEFT" } else { "INNER" };
            format!(
                "Correlate(invocation=[UNNEST({collection})], select=[{}], joinType=[{kind}])",
                names(&plan.schema)
            )
        }
        Node::Predict { text, how, .. } => format!(
            "MLPredictTableFunction(invocation=[ML_PREDICT(MODEL {}, DESCRIPTOR({}))], select=[{}])",
            how.model.name,
            input[*text].name,
            names(&plan.schema)
        ),
        Node::TemporalFilter { condition, .. } => {
            let column = &input[condition.column].name;
            let operator = condition.operator;
            let bound = &condition.bound;
            format!("TemporalFilter(where=[{column} {operator} {bound}])")
        }
        Node::ChangeCodes { read, .. } => {
            let function = if read.is_some() { "FROM_CHANGELOG" } else { "TO_CHANGELOG" };
            format!("ProcessTableFunction(invocation=[{function}], select=[{}])", names(&plan.schema))
        }
        Node::Sort { order, offset, fetch, .. } => {
            let fetch = fetch.map_or_else(|| "unlimited".to_owned(), |fetch| fetch.to_string());
            let by = sort_keys_text(input, order);
            let limits = format!("offset=[{offset}], fetch=[{fetch}]");
            match (order.is_empty(), *offset == 0 && fetch == "unlimited") {
                (true, true) => "Materialize()".to_owned(),
                (true, _) => format!("Limit({limits})"),
                (false, true) => format!("Sort(orderBy=[{by}])"),
                (false, false) => format!("SortLimit(orderBy=[{by}], {limits})"),
            }
        }
        Node::ExactRetractions { identity, .. } => {
            format!("ExactRetractions(by=[{}])", at(&plan.schema, &identity.columns))
        }
        Node::MultiJoin { key, .. } => {
            format!("MultiJoin(key=[{}], select=[{}])", at(&plan.schema, key), names(&plan.schema))
        }
        Node::Shared { .. } => format!("Shared(fields=[{}])", names(&plan.schema)),
        Node::Union { .. } => format!("Union(all=[true], union=[{}])", names(&plan.schema)),
    }
}

/// Formats a window frame in SQL syntax.
fn frame_text(frame: Frame, scale: u8) -> String {
    let distance = |offset: i64| {
        let mut digits = format!("{:01$}", offset.unsigned_abs(), usize::from(scale) + 1);
        if scale > 0 {
            digits.insert(digits.len() - usize::from(scale), '.');
        }
        digits
    };
    let bound = |bound, unbounded: &str| match bound {
        Bound::Unbounded => format!("UNBOUNDED {unbounded}"),
        Bound::Offset(0) => "CURRENT ROW".to_owned(),
        Bound::Offset(offset) if offset < 0 => format!("{} PRECEDING", distance(offset)),
        Bound::Offset(offset) => format!("{} FOLLOWING", distance(offset)),
    };
    let unit = if frame.rows { "ROWS" } else { "RANGE" };
    format!("{unit} BETWEEN {} AND {}", bound(frame.start, "PRECEDING"), bound(frame.end, "FOLLOWING"))
}

fn join_type(kind: JoinKind) -> &'static str {
    match kind {
        JoinKind::Inner => "InnerJoin",
        JoinKind::Left => "LeftOuterJoin",
        JoinKind::Right => "RightOuterJoin",
        JoinKind::Full => "FullOuterJoin",
        JoinKind::Semi => "LeftSemiJoin",
        JoinKind::Anti => "LeftAntiJoin",
    }
}

/// Formats a lookup join. It includes the table and its filter, because the table is not printed as an input.
fn lookup_join_text(
    plan: &Plan,
    input: &Plan,
    table: &Plan,
    kind: JoinKind,
    condition: &[ScalarExpr],
) -> String {
    let (equal, mut non_key_conditions) = equalities(condition, input.schema.len());
    let lookup_keys =
        equal.iter().map(|(l, r)| format!("{}={}", table.schema[*r].name, input.schema[*l].name));
    let mut lookup_keys: Vec<String> = lookup_keys.collect();
    if let Some(JoinKeys { keys: [left, right], residual }) = computed_keys(plan) {
        lookup_keys.extend(right.iter().zip(left).map(|(right, left)| format!("{right}={left}")));
        non_key_conditions = residual;
    }

    let mut text = format!(
        "LookupJoin(table=[{}], joinType=[{}], lookup=[{}]",
        projected_table(table).map_or(String::new(), |table| table.name()),
        join_type(kind),
        lookup_keys.join(", ")
    );
    if let Node::Calc { filter: Some(filter), .. } = &table.node {
        let _ = write!(text, ", where=[{filter}]");
    }
    if !non_key_conditions.is_empty() {
        let _ = write!(text, ", joinCondition=[{}]", conjunction_text(&non_key_conditions));
    }
    let _ = write!(text, ", select=[{}])", names(&plan.schema));
    text
}

fn conjunction_text(condition: &[ScalarExpr]) -> String {
    match condition {
        [] => "true".to_owned(),
        [one] => one.to_string(),
        several => format!("AND({})", comma_separated(several.iter())),
    }
}

/// Formats the STATE_TTL hints of a stateful node, one per input.
fn ttl_hints<const N: usize>(inputs: [(&str, Option<Duration>); N]) -> String {
    let hints = inputs.into_iter().filter_map(|(input, ttl)| Some((input, ttl?)));
    let hints: Vec<String> =
        hints.map(|(input, ttl)| format!("{input}={}", duration_text(ttl.as_millis() as i64))).collect();
    if hints.is_empty() {
        return String::new();
    }
    format!(", stateTtlHints=[[[STATE_TTL options:{{{}}}]]]", hints.join(", "))
}

fn join_text(
    plan: &Plan,
    (left, right): (&Plan, &Plan),
    kind: JoinKind,
    condition: &[ScalarExpr],
    ttl: &str,
) -> String {
    let kind = join_type(kind);
    let on = conjunction_text(condition);
    let select = names(&plan.schema);

    if let Some(strategy) = hash_join_strategy(plan) {
        return format!(
            "HashJoin(joinType=[{kind}], where=[{on}], select=[{select}]{})",
            hash_join_text(&strategy)
        );
    }

    match classify(plan).map(|c| c.strategy) {
        Some(JoinStrategy::Window { left: l, right: r }) => {
            let side = |schema: &[Column], (start, end): (usize, usize)| {
                let bounds = format!("win_start=[{}], win_end=[{}]", schema[start].name, schema[end].name);
                schema[start].window.map_or(bounds.clone(), |(_, w)| window_text(w, &bounds))
            };
            format!(
                "WindowJoin(leftWindow=[{}], rightWindow=[{}], joinType=[{kind}], where=[{on}], select=[{select}])",
                side(&left.schema, l),
                side(&right.schema, r)
            )
        }
        Some(JoinStrategy::Interval { left_time, right_time, lower_ms, upper_ms }) => format!(
            "IntervalJoin(joinType=[{kind}], windowBounds=[isRowTime={}, leftLowerBound={lower_ms}, \
             leftUpperBound={upper_ms}, leftTimeIndex={left_time}, rightTimeIndex={right_time}], where=[{on}], \
             select=[{select}])",
            left.schema[left_time].rowtime
        ),
        _ => format!("Join(joinType=[{kind}], where=[{on}], select=[{select}]{ttl})"),
    }
}

fn hash_join_text(strategy: &HashJoinStrategy) -> String {
    let mut text = String::new();
    if strategy.build.is_broadcast {
        text.push_str(", isBroadcast=[true]");
    }
    text.push_str(if strategy.build.side == JoinSide::Left { ", build=[left]" } else { ", build=[right]" });
    if let Some([build, _]) = &strategy.not_in {
        let _ = write!(text, ", nullAwareKey=[{build}]");
    }
    if !strategy.ranges.is_empty() {
        let values: Vec<String> = strategy.ranges.iter().map(|range| range.value.to_string()).collect();
        let _ = write!(text, ", rangeIndex=[{}]", values.join(", "));
    }
    text
}

fn duration_text(ms: i64) -> String {
    let (unit, size) = match ms {
        ms if ms % 86_400_000 == 0 => ("d", 86_400_000),
        ms if ms % 3_600_000 == 0 => ("h", 3_600_000),
        ms if ms % 60_000 == 0 => ("min", 60_000),
        ms if ms % 1_000 == 0 => ("s", 1_000),
        _ => ("ms", 1),
    };
    format!("{} {unit}", ms / size)
}

fn window_text(window: Window, source: &str) -> String {
    let offset_text = |offset: i64| {
        if offset == 0 { String::new() } else { format!(", offset=[{}]", duration_text(offset)) }
    };
    match window.kind {
        WindowKind::Tumble { size_ms, offset_ms } => {
            format!("TUMBLE({source}, size=[{}]{})", duration_text(size_ms), offset_text(offset_ms))
        }
        WindowKind::Hop { slide_ms, size_ms, offset_ms } => {
            format!(
                "HOP({source}, size=[{}], slide=[{}]{})",
                duration_text(size_ms),
                duration_text(slide_ms),
                offset_text(offset_ms)
            )
        }
        WindowKind::Cumulate { step_ms, max_size_ms, offset_ms } => format!(
            "CUMULATE({source}, max_size=[{}], step=[{}]{})",
            duration_text(max_size_ms),
            duration_text(step_ms),
            offset_text(offset_ms)
        ),
        WindowKind::Session { gap_ms } => format!("SESSION({source}, gap=[{}])", duration_text(gap_ms)),
    }
}

fn select_list_text(input: &[Column], keys: &[usize], calls: &[AggregateCall]) -> String {
    let mut select: Vec<String> = keys.iter().map(|k| input[*k].name.clone()).collect();
    select.extend(calls.iter().map(|call| format!("{} AS {}", function(input, call), call.name)));
    select.join(", ")
}

/// Formats an aggregate call whose input has the columns `input`.
pub fn function(input: &[Column], call: &AggregateCall) -> String {
    let args = if call.args.is_empty() { "*".to_owned() } else { at(input, &call.args) };
    let distinct = if call.distinct { "DISTINCT " } else { "" };
    let filter = call.filter.map_or(String::new(), |f| format!(" FILTER {}", input[f].name));
    let name = call.of_user.as_ref().map_or(call.function.sql_name(), |function| &function.name);
    format!("{name}({distinct}{args}){filter}")
}

fn sort_keys_text(input: &[Column], order: &[SortKey]) -> String {
    let keys = order
        .iter()
        .map(|o| format!("{} {}", input[o.column].name, if o.descending { "DESC" } else { "ASC" }));
    keys.collect::<Vec<_>>().join(", ")
}

/// The comma-separated names of the columns at `indices`.
pub fn at(schema: &[Column], indices: &[usize]) -> String {
    indices.iter().map(|i| schema[*i].name.as_str()).collect::<Vec<_>>().join(", ")
}

/// The comma-separated names of all columns.
pub fn names(schema: &[Column]) -> String {
    schema.iter().map(|c| c.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn comma_separated<'a>(exprs: impl Iterator<Item = &'a ScalarExpr>) -> String {
    exprs.map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
