//! Rejects streaming plans that can lose or retain rows, and warns of those whose state grows without bound.
//!
//! A warning needs evidence in the plan. State that grows with the number of keys causes no warning, because
//! that number is unknown; the operator reports such growth when it starts to spill.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use streamkeeper_connectors::table::sink_moves_rows;
use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;
use streamkeeper_diagnostics::{KnownFault, Limit, WarningKind};
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::spec::{AggregateCall, JoinKind};
use streamkeeper_sql_operators::aggregate::{has_expiring_values, retains_all_values};
use streamkeeper_sql_operators::over::has_bounded_reach;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::digest::{digest, table_text};
use streamkeeper_sql_planner::plan::join::{JoinStrategy, classify};
use streamkeeper_sql_planner::plan::keys::{Keys, has_one_match};
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::retractions::Multiplicity;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Column, Node, Plan, Table, changelog};

use crate::analysis::clock_windows::{clock_sources, consumes_clock_windows};
use crate::analysis::delivery::Delivery;
use crate::analysis::repeated_events::{can_deduplicate, counts_rows};
use crate::analysis::table_keys::has_key;
use crate::analysis::tables::descriptor;
use crate::planner_config::PlannerConfig;

/// The hazards that a relation's consumers are exposed to. Each field holds an upstream table that causes the
/// hazard, if there is one.
#[derive(Default, Clone, Copy)]
struct Exposure<'a> {
    /// An unbounded table.
    unbounded: Option<&'a Table>,
    /// An unbounded table that keeps adding rows to the relation, and deletes none.
    growing: Option<&'a Table>,
    /// A table of change events that may be delivered twice, and are not deduplicated.
    redelivered: Option<&'a Table>,
    /// A table that retains WAL on its server until a checkpoint completes.
    retains_wal: Option<&'a Table>,
}

impl Exposure<'_> {
    fn merge(self, other: &Self) -> Self {
        Self {
            unbounded: self.unbounded.or(other.unbounded),
            growing: self.growing.or(other.growing),
            redelivered: self.redelivered.or(other.redelivered),
            retains_wal: self.retains_wal.or(other.retains_wal),
        }
    }
}

/// Checks the sinks of one job.
pub(super) struct Hazards<'a> {
    pub(super) config: &'a PlannerConfig,
    /// The digests of the tables that are unbounded, or not known to be bounded.
    pub(super) unbounded_tables: &'a BTreeSet<String>,
    /// Whether output stays invisible without checkpoints.
    pub(super) needs_checkpoints: bool,
}

impl Hazards<'_> {
    /// Adds the warnings of a sink, or rejects its plan.
    pub(super) fn check_sink(&self, sink: &SinkPlan, delivery: &Delivery) -> Result<(), SqlError> {
        self.check_dynamic_index(sink)?;
        if self.config.batch {
            return Ok(());
        }

        let exposure = self.check_hazards(&sink.plan, &mut HashMap::new())?;
        if delivery.materializer.is_some() {
            self.check_materializer(sink, delivery, exposure)?;
        }
        self.check_output_growth(sink, exposure);
        Ok(())
    }

    fn check_output_growth(&self, sink: &SinkPlan, exposure: Exposure<'_>) {
        if sink.table.is_materialized() {
            if let Some(table) = exposure.growing
                && !has_key(&sink.table)
            {
                self.config.warnings.add(
                    WarningKind::Growth,
                    format!(
                        "materialized table `{}` has no key, and grows without bound with the rows of `{}`: \
                     declare a PRIMARY KEY, aggregate, or use a materialized view with a temporal filter",
                        sink.table.name(),
                        table.name()
                    ),
                );
            }
            return;
        }

        let takes_checkpoints = match self.config.checkpoint_interval {
            Some(interval) => !interval.is_zero(),
            None => self.needs_checkpoints,
        };
        if takes_checkpoints || sink.collect.is_some() {
            return;
        }
        if let Some(table) = exposure.retains_wal {
            self.config.warnings.add(WarningKind::Growth, format!(
                "without checkpoints, the replication slot of `{}` retains all WAL until the server's disk is \
                 full: set 'execution.checkpointing.interval' above 0",
                table.name()
            ));
        }
        if self.needs_checkpoints {
            self.config.warnings.add(
                WarningKind::Growth,
                "checkpoints are disabled, so this unbounded job accumulates output that it commits only \
                 on request: set 'execution.checkpointing.interval' above 0",
            );
        }
    }

    fn check_materializer(
        &self,
        sink: &SinkPlan,
        delivery: &Delivery,
        exposure: Exposure<'_>,
    ) -> Result<(), SqlError> {
        if let Some(table) = exposure.growing
            && self.config.ttl(None).is_zero()
        {
            self.config.warnings.add(
                WarningKind::Growth,
                format!(
                    "the state of the materializer of `{}` can grow without bound with the rows of `{}`: set \
                 'table.exec.state.ttl'",
                    sink.table.name(),
                    table.name()
                ),
            );
        }
        if let Some(table) = exposure.redelivered
            && delivery.identity.as_ref().is_none_or(|identity| identity.multiplicity == Multiplicity::Many)
        {
            self.reject_repeated_events(table)?;
        }
        Ok(())
    }

    /// Rejects a query that counts the events of a table which is not deduplicated. Without a key, a repeated event
    /// cannot be told from another change. A table with a key gets here only if its job resumes without its rows.
    fn reject_repeated_events(&self, table: &Table) -> Result<(), SqlError> {
        let cause = format!(
            "a change event that is delivered twice to `{}` corrupts this query's result",
            table.name()
        );
        let assurance =
            "if its producer is exactly-once, SET 'table.exec.source.cdc-events-duplicate' = 'false'";
        if table.primary_key.is_empty() {
            let message = format!("{cause}: declare its PRIMARY KEY; or, {assurance}");
            return self.config.reject_unless_restored(WarningKind::Limit(Limit::RestoredPlan), message);
        }
        self.config.warnings.add(
            WarningKind::Limit(Limit::RestoredPlan),
            format!("{cause}: start the job from scratch; or, {assurance}"),
        );
        Ok(())
    }

    /// Rejects a sink with a dynamic index that can receive a key twice, but not its old row. It then cannot move
    /// the document to another index.
    fn check_dynamic_index(&self, sink: &SinkPlan) -> Result<(), SqlError> {
        let is_updating = changelog::is_changelog(&sink.plan) || sink.on_conflict.is_some();
        let receives_old_rows = is_updating && self.config.features.includes(PlanChange::UpsertKeys);
        if receives_old_rows || sink.table.primary_key.is_empty() || sink.table.jar.is_some() {
            return Ok(());
        }
        let table = descriptor(&sink.table, &self.config.base_dir);
        if !sink_moves_rows(&table) || !is_updating && Keys::of(&sink.plan).is_unique_by(&table.primary_key) {
            return Ok(());
        }
        self.config.reject_lossy_construct(format!(
            "table `{}`: if the column in the index name changes for a key, the previous document remains in its \
             old index. Derive the index from the PRIMARY KEY, or add ON CONFLICT DO DEDUPLICATE. If no key \
             repeats, declare the source's PRIMARY KEY",
            sink.table.name()
        ))
    }

    /// Checks each subplan once. `checked` has the results by digest.
    fn check_hazards<'p>(
        &self,
        plan: &'p Plan,
        checked: &mut HashMap<String, Exposure<'p>>,
    ) -> Result<Exposure<'p>, SqlError> {
        let digest = digest(plan);
        if let Some(exposure) = checked.get(&digest) {
            return Ok(*exposure);
        }

        let inputs = plan.inputs().into_iter().map(|input| self.check_hazards(input, checked));
        let inputs = inputs.collect::<Result<Vec<_>, _>>()?;
        let exposure = self.check_node(plan, &inputs);
        if let Some(cause) = self.ignored_deduplication(plan) {
            self.config.reject_unless_restored(WarningKind::NoEffect, cause)?;
        }
        if let Some(cause) = loss_cause(plan, exposure.unbounded.is_none()) {
            self.config.reject_lossy_construct(cause)?;
        }
        if let Some(table) = inputs.iter().find_map(|input| input.redelivered)
            && counts_rows(&plan.node)
        {
            self.reject_repeated_events(table)?;
        }
        checked.insert(digest, exposure);
        Ok(exposure)
    }

    fn check_node<'p>(&self, plan: &'p Plan, inputs: &[Exposure<'p>]) -> Exposure<'p> {
        if let Node::Scan { table, .. } = &plan.node {
            return self.table_exposure(table);
        }
        let mut exposure = inputs.iter().fold(Exposure::default(), Exposure::merge);

        self.check_state_growth(plan, inputs);
        if inputs.iter().any(|input| input.unbounded.is_some()) {
            self.check_ttl_bounds_state(plan);
        }
        self.check_results(plan, exposure);

        match &plan.node {
            Node::Aggregate { input, keys, .. } if has_time_key(&input.schema, keys) => {}
            Node::Join { kind: JoinKind::Semi | JoinKind::Anti, .. } | Node::TemporalJoin { .. } => {
                exposure.growing = inputs[0].growing;
            }
            Node::WindowAggregate { .. } => exposure.growing = exposure.unbounded,
            Node::ChangeCodes { .. } if !changelog::is_changelog(plan) => {
                exposure.growing = exposure.unbounded;
            }
            Node::Aggregate { .. }
            | Node::Rank { .. }
            | Node::Deduplicate { .. }
            | Node::TemporalFilter { .. }
            | Node::ChangeCodes { .. }
            | Node::Sort { fetch: Some(_), .. } => exposure.growing = None,
            Node::Over { calls, .. } if may_be_top_n(calls) => exposure.growing = None,
            _ => {}
        }
        if !changelog::is_changelog(plan) {
            exposure.redelivered = None;
        }
        exposure
    }

    fn table_exposure<'p>(&self, table: &'p Table) -> Exposure<'p> {
        // Do not count a registered stream as growing: the planner cannot tell whether it is bounded.
        let is_unbounded = self.unbounded_tables.contains(&table_text(table));
        let is_growing = is_unbounded && !table.is_changelog() && table.stream.is_none();
        let may_repeat_events = table.capabilities().redelivers_changes
            && table.is_changelog()
            && !self.config.has_unique_cdc_events;
        let is_deduplicated = (self.config.duplicate_cdc_events && !table.primary_key.is_empty())
            || can_deduplicate(table, self.config);
        Exposure {
            unbounded: is_unbounded.then_some(table),
            growing: is_growing.then_some(table),
            redelivered: (may_repeat_events && !is_deduplicated).then_some(table),
            retains_wal: (is_unbounded && table.capabilities().retains_wal).then_some(table),
        }
    }

    fn check_state_growth(&self, plan: &Plan, inputs: &[Exposure<'_>]) {
        const SET_TTL_REMEDY: &str = "set 'table.exec.state.ttl'";
        let never_expires = |hint: Option<Duration>| self.config.ttl(hint).is_zero();
        let warn = |input: &Exposure<'_>, operator: &str, remedy: &str| {
            if let Some(table) = input.growing {
                self.config.warnings.add(
                    WarningKind::Growth,
                    format!(
                        "the state of {operator} can grow without bound with the rows of `{}`: {remedy}",
                        table.name()
                    ),
                );
            }
        };

        match &plan.node {
            Node::Join { ttl, .. } if join_strategy(plan) == Some(JoinStrategy::Regular) => {
                for (input, _) in inputs.iter().zip(ttl).filter(|(_, hint)| never_expires(**hint)) {
                    warn(
                        input,
                        "a regular join",
                        &format!("{SET_TTL_REMEDY}, or use an interval or lookup join"),
                    );
                }
            }
            Node::Aggregate { input, keys, ttl, .. }
                if has_time_key(&input.schema, keys) && never_expires(*ttl) =>
            {
                let remedy = format!("{SET_TTL_REMEDY}, or group by both window_start and window_end");
                warn(&inputs[0], "a GROUP BY on a time", &remedy);
            }
            Node::Aggregate { calls, ttl, .. } if never_expires(*ttl) => {
                for call in calls.iter().filter(|call| call.stores_every_value()) {
                    warn(
                        &inputs[0],
                        call.function.sql_name(),
                        "aggregate in windows; a TTL expires only idle groups",
                    );
                }
            }
            Node::Rank { input, rank_end, .. }
                if never_expires(None) && (*rank_end == u64::MAX || changelog::is_changelog(input)) =>
            {
                warn(&inputs[0], "a Top-N with a variable N or updating input", SET_TTL_REMEDY);
            }
            Node::Over { input, order, frame, calls, .. }
                if never_expires(None)
                    && !changelog::is_timed(input, order, *frame)
                    && !may_be_top_n(calls) =>
            {
                let remedy = if has_bounded_reach(*frame, calls) {
                    SET_TTL_REMEDY
                } else {
                    "order it by time; a TTL expires only idle partitions"
                };
                warn(&inputs[0], "an OVER window", remedy);
            }
            Node::Match { pattern, .. }
                if pattern.within_ms.is_none()
                    && pattern.elements.iter().any(|element| element.most.is_none()) =>
            {
                warn(&inputs[0], "an open-ended MATCH_RECOGNIZE pattern", "add WITHIN");
            }
            _ => {}
        }
    }

    /// Warns if an operator's state can grow despite a TTL, because the TTL expires only idle keys.
    fn check_ttl_bounds_state(&self, plan: &Plan) {
        const ADD_PERIOD_REMEDY: &str = "add a time period, such as the date, to the key";
        let expires = |hint: Option<Duration>| !self.config.ttl(hint).is_zero();
        let warn =
            |operator: &str, remedy: &str| {
                self.config.warnings.add(WarningKind::Growth, format!(
                "the state of {operator} can grow despite its TTL, which expires only idle keys: {remedy}"
            ));
            };
        let warn_of_old_plan = |operator: &str| {
            if !self.config.features.includes(PlanChange::EntryTtl) {
                warn(operator, &format!("set 'table.plan.version' to {LATEST_VERSION}"));
            }
        };

        match &plan.node {
            Node::Join { ttl, .. }
                if ttl.iter().copied().any(expires) && join_strategy(plan) == Some(JoinStrategy::Regular) =>
            {
                warn_of_old_plan("a regular join");
            }
            Node::Rank { input, rank_end, .. }
                if expires(None) && (*rank_end == u64::MAX || changelog::is_changelog(input)) =>
            {
                warn_of_old_plan("a Top-N");
            }
            Node::Aggregate { input, keys, calls, ttl }
                if expires(*ttl) && !has_time_key(&input.schema, keys) =>
            {
                let retract = changelog::is_changelog(input);
                for call in calls {
                    if retains_all_values(call, retract) {
                        warn(call.function.sql_name(), ADD_PERIOD_REMEDY);
                    } else if has_expiring_values(call, retract) {
                        warn_of_old_plan(call.function.sql_name());
                    }
                }
            }
            Node::Over { input, order, frame, calls, .. }
                if expires(None) && !changelog::is_timed(input, order, *frame) =>
            {
                if may_be_top_n(calls) || has_bounded_reach(*frame, calls) {
                    warn_of_old_plan("an OVER window");
                } else {
                    warn("an OVER window", ADD_PERIOD_REMEDY);
                }
            }
            _ => {}
        }
    }

    fn check_results(&self, plan: &Plan, exposure: Exposure<'_>) {
        let warnings = &self.config.warnings;
        match &plan.node {
            Node::WindowAggregate { input, .. }
                if exposure.unbounded.is_some() && changelog::is_changelog(input) =>
            {
                warnings.add(WarningKind::Fault(KnownFault::WindowOverUpdates),
                    "a window over updating input is not corrected by updates and deletes that arrive after it \
                     has closed: to apply them, GROUP BY a truncated time instead",
                );
            }
            Node::Join { left, right, .. } if join_strategy(plan) == Some(JoinStrategy::Regular) => {
                for table in [left, right].into_iter().filter_map(|side| scanned_table(side)) {
                    if !table.primary_key.is_empty() && self.table_exposure(table).growing.is_some() {
                        warnings.add(WarningKind::Fault(KnownFault::InsertOnlyKey), format!(
                            "table `{}` is insert-only, so a join matches every row that repeats its PRIMARY \
                             KEY, not only the last as in Flink: if keys repeat, deduplicate it first",
                            table.name()
                        ));
                    }
                }
            }
            _ => {}
        }
    }

    /// Describes why `table.exec.source.cdc-events-duplicate` has no effect on the node, with the remedy.
    fn ignored_deduplication(&self, plan: &Plan) -> Option<String> {
        // The cluster's own tables never repeat an event.
        let is_keyless_changelog =
            |table: &Table| table.is_changelog() && table.primary_key.is_empty() && !table.is_materialized();
        match &plan.node {
            Node::Scan { table, .. } if self.config.duplicate_cdc_events && is_keyless_changelog(table) => {
                Some(format!(
                    "the events of `{}` cannot be deduplicated: 'table.exec.source.cdc-events-duplicate' requires \
                     the changelog sources to define a PRIMARY KEY",
                    table.name()
                ))
            }
            Node::LookupJoin { table, .. } if self.config.duplicate_cdc_events => {
                let table = scanned_table(table)?;
                (table.capabilities().reads_files && table.is_changelog()).then(|| {
                    format!(
                        "'table.exec.source.cdc-events-duplicate' does not apply to the lookup table `{}`: use a \
                         regular or temporal join, or RESET the key if that table's events do not repeat",
                        table.name()
                    )
                })
            }
            _ => None,
        }
    }
}

/// Describes how the node loses or retains rows, with the remedy.
fn loss_cause(plan: &Plan, is_bounded: bool) -> Option<&'static str> {
    if consumes_clock_windows(plan) && clock_sources(plan).is_none() {
        return Some(
            "a processing-time window that is assigned before a join misses the rows that the join emits after its \
             end: apply the window after the join, or use a lookup join",
        );
    }
    unmatchable_retractions(plan, is_bounded)
}

/// The error for an operator whose retractions can miss their rows even if the planner stores the emitted
/// rows.
fn unmatchable_retractions(plan: &Plan, is_bounded: bool) -> Option<&'static str> {
    match &plan.node {
        Node::Join { left, right, condition, .. }
            if !condition.iter().all(ScalarExpr::is_deterministic)
                && (changelog::is_changelog(left) || changelog::is_changelog(right)) =>
        {
            Some(
                "a join of updating input has a non-deterministic condition, so retractions can miss their rows: \
                 move it to WHERE, or compute its value in a subquery",
            )
        }
        Node::ExactRetractions { input, identity } => match &input.node {
            Node::LookupJoin { input, table, condition, .. }
                if identity.multiplicity == Multiplicity::Many
                    && !(is_bounded
                        && scanned_table(table).is_some_and(|table| table.capabilities().reads_files))
                    && !has_one_match(&Keys::of(table), condition, input.schema.len()) =>
            {
                Some(
                    "a lookup join of updating input can retain old rows if its number of matches changes: look \
                     the table up by its PRIMARY KEY, or select the key of the input",
                )
            }
            Node::Unnest { .. } => Some(
                "a non-deterministic table function on updating input can retain old rows if its number of \
                 results changes: apply it before the rows are updated",
            ),
            _ => None,
        },
        _ => None,
    }
}

fn join_strategy(plan: &Plan) -> Option<JoinStrategy> {
    classify(plan).map(|join| join.strategy)
}

/// The table that a plan reads through projections and filters only.
fn scanned_table(plan: &Plan) -> Option<&Table> {
    match &plan.node {
        Node::Scan { table, .. } => Some(table),
        Node::Calc { input, .. } => scanned_table(input),
        _ => None,
    }
}

fn has_time_key(schema: &[Column], keys: &[usize]) -> bool {
    keys.iter()
        .map(|key| &schema[*key])
        .any(|key| key.is_event_time() || key.proctime || key.window.is_some())
}

/// Whether a filter on the rank may bound the rows of an OVER window.
fn may_be_top_n(calls: &[AggregateCall]) -> bool {
    matches!(calls, [call] if matches!(call.function, AggregateFunction::Rank | AggregateFunction::DenseRank))
}
