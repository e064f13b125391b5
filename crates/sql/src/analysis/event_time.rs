//! Analyzes how the operators downstream of a table use its watermarks.
//!
//! The result ([`EventTimeUse`]) tells a source which rows a watermark must precede. Any other watermark can
//! follow the batch, which then need not be split.

use std::collections::BTreeMap;

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_sql_expr::expr::watermark::reads_watermark;
use streamkeeper_sql_expr::spec::WindowKind;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::columns::RowDependency;
use streamkeeper_sql_planner::plan::dag::Visited;
use streamkeeper_sql_planner::plan::digest::table_text;
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify};
use streamkeeper_sql_planner::plan::versions::rows_of_versions;
use streamkeeper_sql_planner::plan::{Node, Plan};

/// How a query depends on a table's watermarks. This determines the rows whose order relative to a watermark
/// affects the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum EventTimeUse {
    /// No row depends on the position of a watermark.
    #[default]
    None,
    /// The watermark drops no row, but evicts rows from the state of an interval join. The later it is
    /// emitted, the more matches a late row finds. See [`EventTimeUse::STEP_ROWS`].
    JoinEviction,
    /// The watermark closes windows, all of which end at multiples of `step_ms`. The first watermark at or
    /// after a window end must be emitted before the rows that `rows` selects.
    Late { step_ms: i64, rows: LateRows },
    /// Every row depends on the watermark, because the query calls CURRENT_WATERMARK.
    CurrentWatermark,
}

/// The rows of a table that can be late for a watermark, or can make other rows late.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LateRows {
    /// DELETE rows only.
    Deletions,
    /// The same rows as [`LateRows::UpToNextMillisecond`], but the consumer is unknown and may ignore
    /// lateness. Batches are therefore not split into single rows.
    Unknown,
    /// Rows at or before the watermark.
    UpToWatermark,
    /// Rows up to a millisecond after the watermark, since a row at the very end of a session extends it.
    UpToNextMillisecond,
    /// All rows: a row can make an operator emit older rows, such as the one that it replaces.
    Any,
}

/// The start of 1973. Since then, all time zone offsets are multiples of 15 minutes.
const YEAR_1973: Timestamp = 1_096 * 86_400_000;
const QUARTER_HOUR_MS: i64 = 15 * 60_000;

impl EventTimeUse {
    /// The use in which any watermark may make rows late.
    pub const ANY: Self = Self::Late { step_ms: 1, rows: LateRows::UpToNextMillisecond };

    /// The use to assume when the downstream consumer of the rows is unknown.
    pub(crate) const UNKNOWN: Self = Self::Late { step_ms: 1, rows: LateRows::Unknown };

    /// The number of rows that a split emits between two watermarks for an interval join. A late row then
    /// finds its matches among that many rows, regardless of the batch size.
    pub(crate) const STEP_ROWS: usize = 8_192;

    /// Combines the requirements of two consumers.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, other) | (other, Self::None) => other,
            (Self::JoinEviction, other) | (other, Self::JoinEviction) => other,
            (Self::CurrentWatermark, _) | (_, Self::CurrentWatermark) => Self::CurrentWatermark,
            (Self::Late { step_ms: a, rows }, Self::Late { step_ms: b, rows: others }) => {
                Self::Late { step_ms: greatest_common_divisor(a, b), rows: rows.max(others) }
            }
        }
    }

    /// The requirement upstream of an operator that may emit older rows for any input row.
    fn upstream_of_older_rows(self) -> Self {
        match self {
            Self::Late { step_ms, rows } if rows > LateRows::Unknown => {
                Self::Late { step_ms, rows: LateRows::Any }
            }
            other => other,
        }
    }

    /// The smallest watermark above `last_watermark` that can change how later rows are processed. A source
    /// need not cut its batch until the watermark reaches this value.
    pub fn next_significant_watermark(self, last_watermark: Timestamp) -> Timestamp {
        match self {
            Self::None | Self::JoinEviction => Timestamp::MAX,
            Self::Late { step_ms, .. } if last_watermark >= YEAR_1973 => {
                last_watermark.saturating_add(step_ms - (last_watermark + 1).rem_euclid(step_ms))
            }
            Self::Late { .. } | Self::CurrentWatermark => last_watermark.saturating_add(1),
        }
    }

    /// How far a row's event time can be ahead of the watermark while its result still depends on that
    /// watermark, in milliseconds. `None` means unlimited.
    pub(crate) fn max_lead_ms(self) -> Option<i64> {
        match self {
            Self::Late { rows: LateRows::Deletions | LateRows::UpToWatermark, .. } => Some(0),
            Self::Late { rows: LateRows::Unknown | LateRows::UpToNextMillisecond, .. } => Some(1),
            Self::Late { rows: LateRows::Any, .. }
            | Self::None
            | Self::JoinEviction
            | Self::CurrentWatermark => None,
        }
    }

    pub fn of_windows(kind: WindowKind, ltz: bool) -> Self {
        let (step_ms, offset_ms) = match kind {
            WindowKind::Tumble { size_ms, offset_ms } => (size_ms, offset_ms),
            WindowKind::Hop { slide_ms, size_ms, offset_ms } => {
                (greatest_common_divisor(slide_ms, size_ms), offset_ms)
            }
            WindowKind::Cumulate { step_ms, offset_ms, .. } => (step_ms, offset_ms),
            WindowKind::Session { .. } => return Self::ANY,
        };
        // TIMESTAMP_LTZ windows are aligned to the local time of the session's time zone.
        let offset_ms = if ltz { greatest_common_divisor(offset_ms, QUARTER_HOUR_MS) } else { offset_ms };
        Self::Late {
            step_ms: greatest_common_divisor(step_ms, offset_ms).max(1),
            rows: LateRows::UpToWatermark,
        }
    }
}

fn greatest_common_divisor(a: i64, b: i64) -> i64 {
    let mut a = a.saturating_abs();
    let mut b = b.saturating_abs();
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

/// How the plans use the watermarks of each table, by table digest. `downstream` describes how the watermarks
/// of their results are used.
pub(crate) fn watermark_uses<'a>(
    plans: impl IntoIterator<Item = &'a Plan>,
    downstream: EventTimeUse,
) -> BTreeMap<String, EventTimeUse> {
    remaining_uses(plans, downstream, &|_| false)
}

/// Like [`watermark_uses`], but ignores the CURRENT_WATERMARK calls that read the [watermark
/// column](super::watermark_column).
pub(crate) fn remaining_uses<'a>(
    plans: impl IntoIterator<Item = &'a Plan>,
    downstream: EventTimeUse,
    has_watermark_column: &dyn Fn(&Plan) -> bool,
) -> BTreeMap<String, EventTimeUse> {
    let mut uses = WatermarkUseAnalysis { by_table: BTreeMap::new(), has_watermark_column };
    let mut visited = Visited::default();
    plans.into_iter().for_each(|plan| visit(plan, downstream, &mut uses, &mut visited));
    uses.by_table
}

/// The state of the analysis: the watermark use of each table that has been found so far.
struct WatermarkUseAnalysis<'a> {
    by_table: BTreeMap<String, EventTimeUse>,
    has_watermark_column: &'a dyn Fn(&Plan) -> bool,
}

/// Whether the plan has an operator that waits for watermarks, but never treats a row as late.
pub(crate) fn waits_for_watermarks(plan: &Plan) -> bool {
    plan.nodes().into_iter().any(|plan| match &plan.node {
        Node::TemporalJoin { .. } => true,
        Node::Sort { order, .. } => !order.is_empty(),
        _ => false,
    })
}

/// Whether an input row can make the node emit older rows: the row that it replaces, or the successor of a
/// deleted row.
///
/// An aggregation emits only the times in its grouping key, which are those of the input row.
fn emits_older_rows(plan: &Plan) -> bool {
    match &plan.node {
        Node::Scan { table, .. } => table.gives_upserts(),
        Node::Deduplicate { first, .. } => !first,
        Node::Rank { .. } | Node::Over { .. } | Node::ExactRetractions { .. } => is_changelog(plan),
        _ => false,
    }
}

fn visit<'p>(
    plan: &'p Plan,
    downstream: EventTimeUse,
    uses: &mut WatermarkUseAnalysis<'_>,
    visited: &mut Visited<'p, EventTimeUse>,
) {
    if !visited.insert(plan, downstream) {
        return;
    }

    let any_late = EventTimeUse::Late { step_ms: 1, rows: LateRows::UpToWatermark };
    let downstream = if emits_older_rows(plan) { downstream.upstream_of_older_rows() } else { downstream };
    let window_use = |plan: &Plan, column: usize| {
        let window = plan.schema.get(column).and_then(|column| column.window);
        window.map_or(any_late, |(_, window)| EventTimeUse::of_windows(window.kind, window.ltz))
    };

    let node_use = match &plan.node {
        Node::Scan { table, .. } => {
            let table_use = uses.by_table.entry(table_text(table)).or_default();
            *table_use = table_use.and(downstream);
            return;
        }
        Node::Calc { input, filter, projection } => {
            let calls_watermark = projection.iter().chain(filter).any(reads_watermark);
            if calls_watermark && !(uses.has_watermark_column)(input) {
                EventTimeUse::CurrentWatermark
            } else {
                EventTimeUse::None
            }
        }
        Node::WindowTvf { window, .. } if matches!(window.kind, WindowKind::Session { .. }) => {
            EventTimeUse::ANY
        }
        Node::WindowAggregate { window, .. } => {
            let closing = EventTimeUse::of_windows(window.kind, window.ltz);
            let expiring =
                |step_ms| closing.and(EventTimeUse::Late { step_ms, rows: LateRows::UpToWatermark });
            window.firing.map_or(closing, |firing| expiring(firing.lateness_ms))
        }
        Node::WindowRank { input, start, .. } => window_use(input, *start),
        Node::Join { left, .. } => match classify(plan).map(|join| join.strategy) {
            Some(JoinStrategy::Window { left: (start, _), .. }) => window_use(left, start),
            Some(JoinStrategy::Interval { .. }) => EventTimeUse::JoinEviction,
            Some(JoinStrategy::Regular) | None => EventTimeUse::None,
        },
        Node::TemporalJoin { left, right, left_time, .. } if left.schema[*left_time].proctime => {
            visit(left, downstream, uses, visited);
            visit(right, EventTimeUse::None, uses, visited);
            return;
        }
        Node::TemporalJoin { left, right, .. } => {
            // Constrain the right input's watermark only for deletions. A late version still applies to all
            // buffered probe rows, so emitting the watermark after the batch misses the fewest versions. A
            // deletion applies only to the rows after the watermark.
            let (versions, _) = rows_of_versions(right);
            let deletions = EventTimeUse::Late { step_ms: 1, rows: LateRows::Deletions };
            let right_use = if is_changelog(&versions) { deletions } else { EventTimeUse::None };
            visit(left, downstream.and(any_late), uses, visited);
            visit(&versions, right_use, uses, &mut Visited::default());
            return;
        }
        Node::Over { input, order, .. } if order.iter().any(|key| input.schema[key.column].rowtime) => {
            any_late
        }
        Node::Deduplicate { first: true, .. } => any_late,
        Node::Sort { input, order, fetch: None, .. } if !order.is_empty() => {
            // A sort forwards only the final watermark, at the end of its input.
            visit(input, EventTimeUse::None, uses, visited);
            return;
        }
        Node::Sort { .. }
        | Node::Aggregate { .. }
        | Node::MultiJoin { .. }
        | Node::RowNumber { .. }
        | Node::Over { .. }
        | Node::Rank { .. }
        | Node::Deduplicate { .. } => EventTimeUse::None,
        // No row is late for an operator that processes rows independently.
        node => match node.reach() {
            RowDependency::Itself | RowDependency::Row => EventTimeUse::None,
            RowDependency::Group(_) | RowDependency::Any => any_late,
        },
    };

    // An unknown consumer must not change when this node sees watermarks, or the query's rows would depend on
    // its destination.
    let is_decided_here = downstream == EventTimeUse::UNKNOWN && node_use != EventTimeUse::None;
    let input_use = if is_decided_here { node_use } else { downstream.and(node_use) };
    for input in plan.inputs() {
        visit(input, input_use, uses, visited);
    }
}
