//! Decides how a query's changelog is delivered to its sink, so that the sink ends up with the query's result.
//!
//! A keyed sink applies each change to the row with its key. That is correct only if the key includes an
//! [upsert key](streamkeeper_sql_planner::plan::keys) of the query. Otherwise the sink needs a materializer, which stores all
//! rows of each key, so that a late retraction removes the old row and not the new one.

use streamkeeper_connector_api::table::ChangelogSupport;
use streamkeeper_connectors::table::{sink_keys, sink_moves_rows};
use streamkeeper_dataflow::snapshot::plan::CONTINUED_CHANGELOG;
use streamkeeper_sql_expr::spec::Multiplicity;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::OnConflict;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::keys::Keys;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::retractions::{Retractions, RowIdentity};
use streamkeeper_sql_planner::plan::sink::{ResultDestination, SinkPlan};
use streamkeeper_sql_planner::plan::versions::{row_key, update_key};
use streamkeeper_sql_planner::plan::{Node, Plan};
use streamkeeper_types::row_kind::{UPDATE_AFTER, UPDATE_BEFORE};

use super::table_keys::shape;
use super::tables::{descriptor, sink_accepts};
use crate::planner_config::{PlannerConfig, UpsertMaterialize};

/// How a sink applies changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SinkKind {
    InsertOnly,
    /// A new row replaces the row with its key.
    Upsert,
    /// The sink applies changes by key, but needs the old row of each update, as Iceberg does without
    /// upserts.
    KeyedRetract,
    /// The sink is a materialized table. If the table has no key, it stores a count for each distinct row.
    Table,
    /// The sink forwards the changes, as `print` and a SELECT do.
    Changelog,
}

/// Describes how a query's changes are delivered to its sink.
#[derive(Debug, Clone)]
pub(crate) struct Delivery {
    pub(crate) kind: SinkKind,
    /// The columns by which the sink or its materializer applies changes. Empty if there are none.
    pub(crate) key: Vec<usize>,
    /// The conflict strategy of the sink's materializer, or `None` if the sink has no materializer.
    pub(crate) materializer: Option<OnConflict>,
    /// The row identity by which the materializer matches retractions. With `None`, it matches whole rows.
    pub(crate) identity: Option<RowIdentity>,
    /// Whether the query must emit the old row of each update (UPDATE_BEFORE).
    pub(crate) needs_before: bool,
    /// Whether the changes of one key can reach the sink out of order, with no materializer to correct that.
    pub(crate) may_lose_rows: bool,
    /// Whether a retraction can miss its row in the sink or its materializer.
    pub(crate) may_retain_rows: bool,
}

/// Matches whole rows, apart from constant columns, so that a materializer keeps its state when a constant changes.
fn identity_without_constants(plan: &Plan, key: &[usize]) -> Option<RowIdentity> {
    let Node::Calc { projection, .. } = &plan.node else { return None };
    let is_matched = |at: &usize| key.contains(at) || !projection[*at].is_constant();
    let columns = Vec::from_iter((0..projection.len()).filter(is_matched));
    (columns.len() < projection.len()).then_some(RowIdentity { columns, multiplicity: Multiplicity::Many })
}

impl Delivery {
    /// Decides how the changes of the query are delivered to `sink`.
    ///
    /// # Errors
    /// When the table cannot be written, or the configuration requires a missing `ON CONFLICT`.
    pub(crate) fn of(sink: &SinkPlan, config: &PlannerConfig) -> Result<Self, SqlError> {
        let (kind, key) = kind_and_key(sink, config)?;
        let has_upsert_keys = config.features.includes(PlanChange::UpsertKeys);
        let is_exact = config.features.includes(PlanChange::ExactSinks);
        let is_keyed = !key.is_empty() && !matches!(kind, SinkKind::InsertOnly | SinkKind::Changelog);
        let is_unordered = is_keyed
            && is_changelog(&sink.plan)
            && !Keys::of(&sink.plan).is_ordered_by(&key)
            && !omits_old_rows(&sink.plan);

        let mut materializer = sink.on_conflict;
        if materializer.is_none() && is_keyed && !config.batch {
            if kind == SinkKind::Upsert && config.sinks.requires_on_conflict {
                require_unique_rows(sink, &key)?;
            }
            let is_needed = match (kind, config.sinks.upsert_materialize) {
                (_, mode) if !has_upsert_keys => legacy_plan_has_materializer(sink, kind, &key, mode),
                (kind, Some(UpsertMaterialize::None)) if kind != SinkKind::Table && !is_exact => false,
                (kind, Some(UpsertMaterialize::Force)) if kind != SinkKind::Table => true,
                _ => is_unordered && !continues_changelog(&sink.plan, config),
            };
            materializer = is_needed.then_some(OnConflict::Deduplicate);
        }

        let retractions = config.retraction_analysis().of(&sink.plan);
        let mut delivery = Self {
            kind,
            identity: None,
            materializer,
            needs_before: materializer.is_some() || needs_before(sink, kind, &key),
            may_lose_rows: is_unordered && materializer.is_none(),
            may_retain_rows: false,
            key,
        };
        if materializer.is_some() && has_upsert_keys {
            delivery.identity = retractions.identity(&sink.plan, &delivery.key);
        }
        delivery.may_retain_rows = !delivery.can_match(sink, &retractions, is_exact);
        if materializer.is_some()
            && retractions.is_exact()
            && config.features.includes(PlanChange::UnmatchedConstants)
        {
            delivery.identity =
                delivery.identity.or_else(|| identity_without_constants(&sink.plan, &delivery.key));
        }
        Ok(delivery)
    }

    /// Whether readers of the sink can see intermediate changes that are retracted later.
    pub(crate) fn shows_intermediate_changes(&self, sink: &SinkPlan) -> bool {
        self.kind == SinkKind::Changelog && !is_shown_as_table(sink)
    }

    /// Whether the sink or its materializer can match each retraction to its row. `is_exact` is set if the
    /// plan has [`PlanChange::ExactSinks`].
    fn can_match(&self, sink: &SinkPlan, retractions: &Retractions, is_exact: bool) -> bool {
        if retractions.is_exact() {
            return true;
        }
        if self.materializer.is_some() {
            return self.identity.is_some();
        }
        match self.kind {
            SinkKind::InsertOnly => true,
            SinkKind::Changelog if is_shown_as_table(sink) => false,
            // A query that selects metadata, such as the time of a change, asks for each change's own values.
            SinkKind::Changelog if is_exact => retractions.has_own_metadata || !self.needs_before,
            SinkKind::Changelog => retractions.is_external || !self.needs_before,
            _ if self.key.is_empty() => false,
            _ => retractions.is_exact_in(&self.key) && retractions.is_exact_in(&sink.table.partition_keys),
        }
    }
}

/// Whether `plan` forwards a changelog that the job started to read in its middle. An operator that stores
/// the rows of that changelog would lack the earlier ones, and could not match their retractions.
pub(crate) fn continues_changelog(plan: &Plan, config: &PlannerConfig) -> bool {
    if !config.plan_record.decisions.contains_key(CONTINUED_CHANGELOG) {
        return false;
    }
    match &plan.node {
        // Normalization starts a new changelog.
        Node::Scan { table, .. } => {
            let is_deduplicated = config.duplicate_cdc_events && !table.primary_key.is_empty();
            table.is_changelog() && !table.gives_upserts() && !is_deduplicated
        }
        Node::ChangeCodes { read: Some(_), .. } => true,
        Node::Calc { input, .. }
        | Node::Shared { input }
        | Node::Unnest { input, .. }
        | Node::LookupJoin { input, .. } => continues_changelog(input, config),
        Node::Union { inputs } => inputs.iter().any(|input| continues_changelog(input, config)),
        _ => false,
    }
}

fn kind_and_key(sink: &SinkPlan, config: &PlannerConfig) -> Result<(SinkKind, Vec<usize>), SqlError> {
    if sink.collect.is_some() {
        return Ok((SinkKind::Changelog, Vec::new()));
    }
    if sink.table.is_materialized() {
        return Ok((SinkKind::Table, shape(&sink.table).key));
    }

    let descriptor = descriptor(&sink.table, &config.base_dir);
    let accepts = sink_accepts(&sink.table, &descriptor)
        .map_err(|error| SqlError::new(ErrorKind::Configuration, error.to_string()).at(sink.span))?;
    let applies_by_key = match &sink.table.jar {
        Some(jar) => !jar.merges_rows(),
        None => sink_keys(&descriptor).is_some(),
    };
    let is_keyed = applies_by_key && !descriptor.primary_key.is_empty();
    let moves_rows = sink.table.jar.is_none()
        && sink_moves_rows(&descriptor)
        && config.features.includes(PlanChange::UpsertKeys);

    let kind = match accepts {
        ChangelogSupport::InsertOnly => SinkKind::InsertOnly,
        ChangelogSupport::Upsert if moves_rows => SinkKind::KeyedRetract,
        ChangelogSupport::Upsert => SinkKind::Upsert,
        ChangelogSupport::All if is_keyed => SinkKind::KeyedRetract,
        ChangelogSupport::All => SinkKind::Changelog,
    };
    Ok((kind, descriptor.primary_key))
}

/// Whether the rows of a SELECT are shown as a table, not as changes.
fn is_shown_as_table(sink: &SinkPlan) -> bool {
    matches!(sink.collect, Some(ResultDestination::Reader(_)))
}

fn needs_before(sink: &SinkPlan, kind: SinkKind, key: &[usize]) -> bool {
    // A new row replaces the old one only if no update can change the sink's key.
    let is_updated_in_place = |query_key: Option<Vec<usize>>| {
        query_key.is_some_and(|query_key| contains_all(key, &query_key) && contains_all(&query_key, key))
            && !key.is_empty()
    };
    match kind {
        SinkKind::InsertOnly => false,
        SinkKind::Upsert => !is_updated_in_place(update_key(&sink.plan)),
        SinkKind::Table => !is_updated_in_place(row_key(&sink.plan)),
        SinkKind::KeyedRetract | SinkKind::Changelog => sink.table.needs_update_before(),
    }
}

/// Whether the relation is a `FROM_CHANGELOG` of upserts. Such a relation has no UPDATE_BEFORE rows, so a
/// materializer would never drop its old rows.
fn omits_old_rows(plan: &Plan) -> bool {
    match &plan.node {
        Node::Calc { input, .. } => omits_old_rows(input),
        Node::ChangeCodes { codes, .. } => {
            let has = |wanted| codes.iter().any(|(_, kind)| *kind == wanted);
            has(UPDATE_AFTER) && !has(UPDATE_BEFORE)
        }
        _ => false,
    }
}

/// Enforces `table.exec.sink.require-on-conflict`: rejects a query whose upsert key differs from the sink's
/// primary key.
fn require_unique_rows(sink: &SinkPlan, key: &[usize]) -> Result<(), SqlError> {
    if Keys::of(&sink.plan).is_ordered_by(key)
        || update_key(&sink.plan).is_some_and(|query_key| contains_all(key, &query_key))
    {
        return Ok(());
    }
    let message = format!(
        "The query has an upsert key that differs from the primary key of the sink table '{}', and \
         'table.exec.sink.require-on-conflict' is set: add ON CONFLICT DO DEDUPLICATE, DO NOTHING or DO ERROR",
        sink.table.name()
    );
    Err(SqlError::validation(message, sink.span))
}

/// Whether a plan without [`PlanChange::UpsertKeys`] has a materializer. The result must not change, because
/// checkpoints of earlier releases depend on it.
fn legacy_plan_has_materializer(
    sink: &SinkPlan,
    kind: SinkKind,
    key: &[usize],
    mode: Option<UpsertMaterialize>,
) -> bool {
    let may_conflict = |query_key: Option<Vec<usize>>| {
        is_changelog(&sink.plan) && !query_key.is_some_and(|query_key| contains_all(key, &query_key))
    };
    match (kind, mode) {
        (SinkKind::Table, _) => !sink.table.primary_key.is_empty() && may_conflict(row_key(&sink.plan)),
        (SinkKind::Upsert, Some(UpsertMaterialize::Auto)) => may_conflict(update_key(&sink.plan)),
        (SinkKind::Upsert, Some(UpsertMaterialize::Force)) => true,
        _ => false,
    }
}

fn contains_all(columns: &[usize], subset: &[usize]) -> bool {
    subset.iter().all(|column| columns.contains(column))
}
