//! Determines how the retractions of a changelog can differ from the rows that they retract.
//!
//! Operators match a retraction to a stored row by its content. That fails if a column is recomputed for the
//! retraction, such as a metadata column, `NOW()` or the result of a lookup:
//!
//! ```text
//! +I (order 7, loaded 10:00)
//! -D (order 7, loaded 10:05)    matches nothing, so order 7 would stay forever
//! ```
//!
//! Joins and sinks store the rows anyway, and match by a [`RowIdentity`] instead. For all other consumers,
//! and where there is no identity, [`rewrite`] adds a node that stores the rows where the difference arises.

pub(crate) mod rewrite;

use streamkeeper_sql_expr::expr::live_config::reads_config;
use streamkeeper_sql_expr::expr::{ScalarExpr, literal_null, operands};
use streamkeeper_sql_expr::spec::JoinKind;
pub use streamkeeper_sql_expr::spec::{Multiplicity, RowIdentity};

use super::changelog::is_changelog;
use super::join::is_append_join;
use super::join_keys::computed_keys;
use super::keys::{Keys, has_one_match, partition_columns};
use super::versions::projected_table;
use super::{Node, Plan, PlanRef, Table};

/// The suffixes of the metadata keys that identify a row's origin. Such metadata is equal in all changes of
/// the row.
const STABLE_METADATA: [&str; 7] =
    ["table_name", "schema_name", "database_name", "table", "database", "topic", "partition"];

/// How a column of a retraction relates to that of the retracted row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stability {
    Stable,
    /// The column can differ, and does not identify the row, like `NOW()`.
    Arbitrary,
    /// The column can differ, and may be the only one that distinguishes two rows.
    Varying,
}

/// How closely a relation's retractions match the rows that they retract.
#[derive(Debug, Clone)]
pub struct Retractions {
    columns: Vec<Stability>,
    /// Whether a filter or a lookup can pass a row but drop its retraction, or the reverse.
    may_be_missing: bool,
    /// Whether a retraction can differ from its row because of metadata or a lookup, and not only because of
    /// a non-deterministic function.
    pub is_external: bool,
    /// Whether a retraction can differ from its row because of metadata.
    pub has_own_metadata: bool,
}

impl Retractions {
    fn exact(width: usize) -> Self {
        Self {
            columns: vec![Stability::Stable; width],
            may_be_missing: false,
            is_external: false,
            has_own_metadata: false,
        }
    }

    /// Whether each retraction equals the row that it retracts.
    pub fn is_exact(&self) -> bool {
        !self.may_be_missing && self.columns.iter().all(|column| *column == Stability::Stable)
    }

    /// Whether no retraction can be missing, and each one equals its row in these columns.
    pub fn is_exact_in(&self, columns: &[usize]) -> bool {
        !self.may_be_missing && columns.iter().all(|column| self.columns[*column] == Stability::Stable)
    }

    /// The columns in which a retraction can differ from its row.
    pub fn inexact_columns(&self) -> Vec<usize> {
        (0..self.columns.len()).filter(|column| self.columns[*column] != Stability::Stable).collect()
    }

    /// The row identity by which a consumer matches the retractions of `plan`. The consumer is partitioned by
    /// `partition`. `None` means matching by whole rows, which is correct only if the retractions are exact.
    pub fn identity(&self, plan: &Plan, partition: &[usize]) -> Option<RowIdentity> {
        if (self.is_exact() && !has_unverified_retractions(plan)) || !self.is_exact_in(partition) {
            return None;
        }

        if let Some(key) = Keys::of(plan).upsert().first() {
            return Some(RowIdentity {
                columns: key.iter().copied().collect(),
                multiplicity: Multiplicity::One,
            });
        }
        if self.is_exact() || self.columns.contains(&Stability::Varying) {
            return None;
        }
        let stable = (0..self.columns.len()).filter(|column| self.columns[*column] == Stability::Stable);
        Some(RowIdentity { columns: stable.collect(), multiplicity: Multiplicity::Many })
    }

    fn stability_of(&self, expr: &ScalarExpr) -> Stability {
        let read: Vec<Stability> = expr.columns().into_iter().map(|column| self.columns[column]).collect();
        if is_repeatable(expr) && read.iter().all(|column| *column == Stability::Stable) {
            Stability::Stable
        } else if read.iter().all(|column| *column == Stability::Arbitrary) {
            Stability::Arbitrary
        } else {
            Stability::Varying
        }
    }
}

/// Derives the [`Retractions`] of plans.
#[derive(Debug, Clone, Copy)]
pub struct RetractionAnalysis {
    /// The value of `table.exec.source.cdc-events-duplicate`. If it is set, all keyed sources have exact
    /// retractions.
    pub normalizes_sources: bool,
}

impl RetractionAnalysis {
    pub fn of(self, plan: &Plan) -> Retractions {
        let inputs = plan.input_refs().into_iter().map(|input| self.of_input(input)).collect();
        self.of_node(plan, inputs)
    }

    fn of_input(self, input: &PlanRef) -> Retractions {
        #[derive(Clone)]
        struct WithNormalizedSources(Retractions);

        if self.normalizes_sources {
            input.property(|input| WithNormalizedSources(self.of(input))).0
        } else {
            input.property(|input| self.of(input))
        }
    }

    fn of_node(self, plan: &Plan, mut inputs: Vec<Retractions>) -> Retractions {
        let width = plan.schema.len();
        let mut appended = |stability| {
            let mut retractions = inputs.swap_remove(0);
            retractions.columns.resize(width, stability);
            retractions
        };

        match &plan.node {
            Node::Scan { table, columns } if !self.normalizes_sources || table.primary_key.is_empty() => {
                scan_retractions(table, columns)
            }
            Node::Calc { input, filter, projection } => {
                let input_retractions = &inputs[0];
                let is_unstable = |condition: &ScalarExpr| {
                    input_retractions.stability_of(condition) != Stability::Stable
                        && !reads_row_kind(input, condition)
                };
                let mut conditions = filter.iter().flat_map(|filter| operands("AND", filter));
                let retractions = Retractions {
                    columns: projection.iter().map(|expr| input_retractions.stability_of(expr)).collect(),
                    may_be_missing: input_retractions.may_be_missing || conditions.any(is_unstable),
                    ..*input_retractions
                };
                if retractions.is_exact() || !is_changelog(input) {
                    Retractions::exact(width)
                } else {
                    retractions
                }
            }
            Node::LookupJoin { input, table, kind, condition, stored_by }
                if stored_by.is_empty() && is_changelog(input) =>
            {
                let mut retractions = appended(Stability::Varying);
                retractions.is_external = true;
                retractions.may_be_missing |= *kind != JoinKind::Left
                    || !has_one_match(&Keys::of(table), condition, input.schema.len());
                retractions
            }
            Node::Unnest { input, collection, .. } if !is_repeatable(collection) && is_changelog(input) => {
                Retractions { may_be_missing: true, ..appended(Stability::Varying) }
            }
            Node::Unnest { .. } | Node::TemporalJoin { .. } | Node::WindowTvf { .. } => {
                let retractions = appended(Stability::Stable);
                if assigns_windows_by_change_time(plan, &retractions) {
                    Retractions::exact(width)
                } else {
                    retractions
                }
            }
            Node::Join { kind, .. } => join_retractions(plan, *kind, inputs),
            Node::Union { .. } => union_retractions(width, &inputs),
            // The other nodes retract the rows that they have stored, or emit no retractions.
            _ => Retractions::exact(width),
        }
    }
}

/// Whether a relation forwards a source's changes without normalizing them. A source may repeat an insert, or
/// send only the key of a deleted row.
pub(super) fn has_unverified_retractions(plan: &Plan) -> bool {
    projected_table(plan).is_some_and(|table| table.is_changelog() && !table.gives_upserts())
}

fn scan_retractions(table: &Table, columns: &[usize]) -> Retractions {
    let mut retractions = Retractions::exact(columns.len());
    if !table.is_changelog() || table.gives_upserts() {
        return retractions;
    }

    let key = table.scanned_key().unwrap_or_default();
    for (stability, column) in retractions.columns.iter_mut().zip(columns) {
        let Some(metadata) = metadata_key(table, *column) else { continue };
        if !key.contains(column) && !identifies_origin(metadata) {
            *stability = Stability::Varying;
            retractions.is_external = true;
            retractions.has_own_metadata = true;
        }
    }
    retractions
}

/// The retractions of a join, which retracts the rows that it has stored. Rows with a NULL key are not
/// stored, but an outer side still emits them.
fn join_retractions(plan: &Plan, kind: JoinKind, inputs: Vec<Retractions>) -> Retractions {
    if inputs.iter().all(Retractions::is_exact) || is_append_join(plan) {
        return Retractions::exact(plan.schema.len());
    }

    let emits_unmatched = [
        matches!(kind, JoinKind::Left | JoinKind::Full | JoinKind::Anti),
        matches!(kind, JoinKind::Right | JoinKind::Full),
    ];
    let has_computed_keys = computed_keys(plan).is_some();
    let partitions = partition_columns(plan);

    let mut joined = Retractions::exact(0);
    for (side, mut retractions) in inputs.into_iter().enumerate() {
        let schema = &plan.inputs()[side].schema;
        let may_be_null =
            has_computed_keys || partitions[side].iter().any(|key| schema[*key].data_type.nullable);
        if !(emits_unmatched[side] && may_be_null) {
            retractions = Retractions::exact(schema.len());
        }
        joined.columns.extend(retractions.columns);
        joined.is_external |= retractions.is_external;
        joined.has_own_metadata |= retractions.has_own_metadata;
    }

    // Treat arbitrary columns as varying in a full join, because NULL padding distinguishes rows.
    if kind == JoinKind::Full {
        joined.columns.iter_mut().for_each(demote_to_varying);
    }
    joined.columns.truncate(plan.schema.len());
    joined
}

fn union_retractions(width: usize, inputs: &[Retractions]) -> Retractions {
    let mut merged = Retractions::exact(width);
    for input in inputs {
        merged.may_be_missing |= input.may_be_missing;
        merged.is_external |= input.is_external;
        merged.has_own_metadata |= input.has_own_metadata;
        for (merged, column) in merged.columns.iter_mut().zip(&input.columns) {
            *merged = (*merged).max(*column);
        }
    }
    // Treat arbitrary columns as varying: in a union, such a column can distinguish the rows of different
    // inputs.
    merged.columns.iter_mut().for_each(demote_to_varying);
    merged
}

fn demote_to_varying(stability: &mut Stability) {
    if *stability == Stability::Arbitrary {
        *stability = Stability::Varying;
    }
}

/// Whether the node assigns windows by a time that can differ between a row and its retraction. Such a query
/// asks for windows by the time of each change.
fn assigns_windows_by_change_time(plan: &Plan, input: &Retractions) -> bool {
    matches!(plan.node, Node::WindowTvf { .. } | Node::WindowAggregate { .. })
        && plan.node.waits_for().is_some_and(|time| input.columns[time] != Stability::Stable)
}

/// Whether a condition reads the `row_kind` metadata. Such a filter is meant to drop retractions, such as the
/// deletes of an archived table.
fn reads_row_kind(input: &Plan, condition: &ScalarExpr) -> bool {
    let Node::Scan { table, columns } = &input.node else { return false };
    condition.columns().into_iter().any(|column| metadata_key(table, columns[column]) == Some("row_kind"))
}

/// Whether a metadata key identifies a row's origin, so that its value is equal in all changes of the row.
pub fn identifies_origin(metadata_key: &str) -> bool {
    let last_part = metadata_key.rsplit('.').next().unwrap_or(metadata_key);
    STABLE_METADATA.contains(&last_part)
}

fn metadata_key(table: &Table, scanned_column: usize) -> Option<&str> {
    let position = scanned_column.checked_sub(table.physical.len())?;
    Some(&table.metadata[position].key)
}

/// Whether an expression has the same value for a retraction as for the retracted row. `CONFIG` calls
/// qualify, because the physical planner stores their values.
fn is_repeatable(expr: &ScalarExpr) -> bool {
    let without_config = |node| match node {
        ScalarExpr::Call { function, data_type, .. } if reads_config(function) => literal_null(data_type),
        other => other,
    };
    expr.is_deterministic() || expr.rewrite(&without_config).is_deterministic()
}
