//! Identifies an external table at its server, independently of how a job spells its address.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::error::OperatorResult;

/// What a server reports about one of its tables. Checkpoints store it, so it holds no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableIdentity {
    /// Identifies the server, and is the same under each of its addresses.
    pub server: String,
    /// The table's full name, as the server resolves it.
    pub name: String,
    /// Identifies the table across renames, and changes if it is dropped and created again. `None` if the table does
    /// not exist yet, or the server has no such id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

impl TableIdentity {
    /// Whether both identify one table.
    pub fn is_same(&self, other: &Self) -> bool {
        self.server == other.server
            && match (&self.id, &other.id) {
                (Some(id), Some(other_id)) => id == other_id,
                _ => self.name == other.name,
            }
    }
}

/// How a keyed sink's rows relate to its query.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum SinkRows {
    /// They are its result.
    #[default]
    Result,
    /// They include rows from before it, which the user has kept.
    Kept,
    /// They may include rows of another run, until a backfill completes.
    Mixed,
}

/// What the decision to start a version has found about one sink. Specs and checkpoints store it for the next one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownSink {
    /// The identity of its table.
    pub table: Option<TableIdentity>,
    /// The identities of its inputs.
    pub inputs: Vec<TableIdentity>,
    /// Identifies the code of its UDFs, if it has any, and a cluster has received it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub udfs: Option<String>,
    /// How its rows relate to its query.
    pub rows: SinkRows,
}

/// The [`KnownSink`]s of a version, by table name. A sink of which nothing is known is omitted.
pub type KnownSinks = BTreeMap<String, KnownSink>;

/// Asks a table's server about it. Only the decision to start a job does so, because planning must not depend on
/// the server.
pub trait TableProbe: Send + Sync {
    /// The table's identity, or `None` if its connector knows none.
    ///
    /// # Errors
    /// When the server cannot be reached within a few seconds, or rejects the request.
    fn identity(&self) -> OperatorResult<Option<TableIdentity>>;

    /// Whether the table has rows, or `None` if its connector cannot tell. A missing table has none.
    ///
    /// # Errors
    /// As [`Self::identity`].
    fn has_rows(&self) -> OperatorResult<Option<bool>>;
}

/// The probes of the external tables that a job scans or writes, by table name.
#[derive(Clone, Default)]
pub struct TableProbes(pub BTreeMap<String, Arc<dyn TableProbe>>);

impl fmt::Debug for TableProbes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl PartialEq for TableProbes {
    fn eq(&self, other: &Self) -> bool {
        self.0.keys().eq(other.0.keys())
    }
}

impl Eq for TableProbes {}
