//! What one expansion passes on to the next. It is stored with the job's SQL, and has no secrets.
//!
//! Invariant: a target gets a new snapshot id whenever its existing rows may differ from those of its new
//! query. The job then reads the target's shards again, and replaces its contents.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::digest;
use super::interruptions::Interruptions;
use super::ownership::owner_id;
use super::rereads::{PendingRereads, Queries};
use super::target::Target;
use crate::definition::{Definition, Engine};
use crate::schema::{Column, SourceTable};
use crate::types::ColumnType;

/// Leaves room for a hash and a backfill's suffix in the 63 bytes of a slot name.
const MAX_ID_NAME_CHARS: usize = 24;

const INITIAL_REREAD_DELAY_MS: u64 = 250;
const MAX_REREAD_DELAY_MS: u64 = 300_000;
/// The backoff starts over if a target has lasted this much longer than its delay.
const STABLE_PERIOD_MS: u64 = 30_000;

/// The stored state of a pipeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// A name that is unique to the pipeline, and valid for a replication slot.
    pub(crate) id: String,
    /// The id with which the pipeline claims its targets. It outlasts a new name or address of the source. The
    /// state of release 0.3.0 lacks it.
    #[serde(default)]
    pub(crate) owner: Option<String>,
    /// A digest of the definition's rules, which distinguishes the user's edits from schema changes.
    pub(crate) rules: String,
    /// A digest of each captured table's columns. It is recorded only under `exception`.
    pub(crate) schemas: BTreeMap<String, String>,
    pub(crate) targets: BTreeMap<String, TargetState>,
    #[serde(default)]
    pub(crate) rereads: PendingRereads,
    #[serde(default)]
    pub(crate) interruptions: Interruptions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TargetState {
    pub(crate) columns: Vec<Column>,
    /// A digest of the target's query. `None` while the job does not write the target.
    pub(crate) query: Option<String>,
    /// When the target was last read again, in milliseconds since 1970. This is its snapshot id.
    pub(crate) reread_ms: Option<u64>,
    /// The backoff after `reread_ms`, for a table that is suspended again and again.
    pub(crate) reread_delay_ms: u64,
    /// Whether the target itself names its owner. Otherwise only this state shows that it has the mirror's rows.
    #[serde(default)]
    pub(crate) is_marked: bool,
}

impl State {
    /// The state of a new expansion, which has yet to add its targets.
    pub(crate) fn after(previous: Option<&Self>, definition: &Definition) -> Self {
        let mut targets = previous.map(|previous| previous.targets.clone()).unwrap_or_default();
        for target in targets.values_mut() {
            target.query = None;
        }
        let id = previous.map_or_else(|| pipeline_id(definition), |previous| previous.id.clone());
        let rereads = previous.map(|previous| previous.rereads.clone()).unwrap_or_default();
        let interruptions = previous.map(|previous| previous.interruptions.clone()).unwrap_or_default();
        Self {
            id,
            owner: Some(
                previous.and_then(|previous| previous.owner.clone()).unwrap_or_else(|| owner_id(definition)),
            ),
            rules: digest(&definition.rules),
            schemas: BTreeMap::new(),
            targets,
            rereads,
            interruptions,
        }
    }

    /// Drops the marked targets of tables that no longer exist. If such a table returns, it is a new one.
    pub(crate) fn drop_targets_without_tables(&mut self, definition: &Definition, tables: &[SourceTable]) {
        let targets = tables.iter().flat_map(|table| definition.targets_of(&table.id));
        let names = BTreeSet::from_iter(targets.map(|target| target.to_string()));
        self.targets.retain(|name, target| !target.is_marked || names.contains(name));
    }

    /// Whether this version writes a target.
    pub(crate) fn writes(&self, target: &str) -> bool {
        self.targets.get(target).is_some_and(|target| target.query.is_some())
    }

    /// Whether the first checkpoint of this version waits for tables that are read again.
    pub fn is_rereading(&self) -> bool {
        self.rereads.is_any_running()
    }

    /// Records that this version has completed a checkpoint.
    pub fn complete_rereads(&mut self) {
        self.rereads.complete();
    }

    /// The name of the pipeline's replication slot, if it has one.
    pub fn replication_slot<'a>(&'a self, definition: &'a Definition) -> Option<&'a str> {
        let has_slot = definition.source.engine == Engine::Postgres && !definition.is_bounded();
        has_slot.then(|| definition.source.options.get("slot.name").unwrap_or(&self.id).as_str())
    }

    pub(crate) fn has_queries_of(&self, other: &Self) -> bool {
        let queries = self.targets.iter().map(|(name, target)| (name, &target.query));
        queries.eq(other.targets.iter().map(|(name, target)| (name, &target.query)))
    }

    /// Whether this version writes a target with a query that is not among `current`.
    pub(crate) fn has_outdated_query(&self, current: &Queries) -> bool {
        let mut written = self.targets.iter().filter(|(_, target)| target.query.is_some());
        written.any(|(name, target)| target.query.as_ref() != current.get(name))
    }

    pub(crate) fn record_schemas(&mut self, tables: &[SourceTable]) {
        self.schemas = tables.iter().map(|table| (table.id.to_string(), schema_digest(table))).collect();
    }
}

fn schema_digest(table: &SourceTable) -> String {
    // The digests that 0.3.0 has stored count a geometry as a string.
    let mut columns = table.columns.clone();
    for column in columns.iter_mut().filter(|column| matches!(column.column_type, ColumnType::Geometry(_))) {
        column.column_type = ColumnType::String;
    }
    digest(&(&columns, &table.key))
}

fn pipeline_id(definition: &Definition) -> String {
    let name = definition.name.chars().take(MAX_ID_NAME_CHARS);
    let name =
        String::from_iter(name.map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' }));
    let identity = (
        &definition.name,
        definition.source.namespace(),
        &definition.rules.tables,
        definition.sink.address(),
    );
    format!("mirror_{name}_{}", &digest(&identity)[..8])
}

pub(crate) fn query_digest(target: &Target<'_>, definition: &Definition) -> String {
    let formats = ["key.format", "value.format"].map(|option| definition.sink.options.get(option));
    digest(&(target.meaning(), &target.columns, definition.sink.address(), formats))
}

impl TargetState {
    /// Whether the rows that were written in this state are also those of `target`. The source suspends a table
    /// whose new columns have got values in the meantime.
    pub(crate) fn has_rows_of(&self, target: &Target<'_>, definition: &Definition) -> bool {
        let mut earlier = target.clone();
        if target.has_only_empty_columns_after(self.columns.len()) {
            earlier.columns.truncate(self.columns.len());
        }
        self.query == Some(query_digest(&earlier, definition))
    }

    pub(crate) fn may_reread(&self, now_ms: u64) -> bool {
        self.reread_ms.is_none_or(|last| now_ms.abs_diff(last) >= self.reread_delay_ms)
    }

    pub(crate) fn reread(&mut self, now_ms: u64) {
        let last = self.reread_ms.unwrap_or_default();
        self.reread_delay_ms = if now_ms > last + self.reread_delay_ms + STABLE_PERIOD_MS {
            INITIAL_REREAD_DELAY_MS
        } else {
            (self.reread_delay_ms * 2).min(MAX_REREAD_DELAY_MS)
        };
        self.reread_ms = Some(now_ms.max(last + 1));
    }

    pub(crate) fn adopt(&mut self, target: &Target<'_>, definition: &Definition) {
        if self.columns != target.columns {
            self.reread_delay_ms = INITIAL_REREAD_DELAY_MS;
        }
        self.columns.clone_from(&target.columns);
        self.query = Some(query_digest(target, definition));
    }
}
