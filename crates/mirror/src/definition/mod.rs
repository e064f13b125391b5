//! A pipeline as the user has defined it.
//!
//! - `yaml`: YAML with line numbers; `file`: Flink CDC's pipeline files; `endpoints`: their source and sink
//! - `connections`: the options that a source or sink takes from a connection
//! - `urls`: a pipeline from two URLs
//! - `pattern`: table patterns; `column_types`: type overrides

pub(crate) mod column_types;
mod connections;
mod endpoints;
mod file;
pub(crate) mod pattern;
mod urls;
mod yaml;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX;
use streamkeeper_diagnostics::secret_reference::has_references;

use self::column_types::TypeOverride;
pub use self::endpoints::{SOURCE_PASSWORD_VARIABLE, TARGET_PASSWORD_VARIABLE};
use self::pattern::TablePattern;
pub use self::urls::UrlPipeline;
use crate::error::Error;
use crate::schema::TableId;

/// Options, as in a table's `WITH` clause.
pub(crate) type Options = BTreeMap<String, String>;

/// Looks up an environment variable.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Rewrites a scalar of a pipeline file, or says why it is invalid.
pub(crate) type Expansion<'a> = &'a dyn Fn(&str) -> Result<String, String>;

/// Looks up the options of a connection, or says why that is impossible.
pub type ConnectionLookup<'a> = &'a dyn Fn(&str) -> Result<BTreeMap<String, String>, String>;

/// A pipeline: which tables are copied, how, and where to. It contains passwords, so it is not `Debug`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Definition {
    /// The job's name.
    pub name: String,
    /// The configuration keys that the pipeline sets for its job.
    pub settings: BTreeMap<String, String>,
    /// How often the source's catalog is compared with the job.
    pub check_interval: Duration,
    pub(crate) source: Source,
    pub(crate) sink: Sink,
    pub(crate) rules: Rules,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Engine {
    Postgres,
    MySql,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) engine: Engine,
    /// The options that all CDC tables have.
    pub(crate) options: Options,
    pub(crate) reads_tinyint1_as_boolean: bool,
    /// The lines of the options that only the connector can validate.
    #[serde(skip)]
    pub(crate) option_lines: BTreeMap<String, usize>,
}

impl Source {
    pub(crate) fn option(&self, name: &str) -> &str {
        self.options.get(name).map_or("", String::as_str)
    }

    /// The part of a table's full name before its [`TableId`]: PostgreSQL's database, and nothing in MySQL.
    pub(crate) fn namespace(&self) -> &str {
        self.option("database-name")
    }

    /// Whether the job reads a table's existing rows, and can therefore read them again.
    pub(crate) fn takes_snapshot(&self) -> bool {
        self.is_bounded()
            || matches!(self.option("scan.startup.mode").to_lowercase().as_str(), "" | "initial")
    }

    pub(crate) fn is_bounded(&self) -> bool {
        self.option("scan.startup.mode").eq_ignore_ascii_case("snapshot")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SinkKind {
    Database(Engine),
    Iceberg,
    Kafka,
    Paimon,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Sink {
    pub(crate) kind: SinkKind,
    /// The options that all sink tables have. For Iceberg and Paimon, they are those of the catalog.
    pub(crate) options: Options,
    /// The properties of new Iceberg and Paimon tables.
    pub(crate) table_properties: Options,
    /// The first part of the names of all Kafka topics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) topic_prefix: Option<String>,
    /// The lines of the options that only the connector can validate.
    #[serde(skip)]
    pub(crate) option_lines: BTreeMap<String, usize>,
}

impl Sink {
    /// Whether rows become visible only when a checkpoint completes.
    pub(crate) fn commits_at_checkpoints(&self) -> bool {
        match self.kind {
            SinkKind::Iceberg | SinkKind::Paimon => true,
            SinkKind::Kafka => {
                self.options.get("sink.delivery-guarantee").is_some_and(|value| value == "exactly-once")
            }
            SinkKind::Database(_) => false,
        }
    }

    /// Whether a reread that fails can leave its target without some of the old rows.
    pub(crate) fn replaces_in_parts(&self) -> bool {
        self.kind == SinkKind::Kafka
    }

    /// Identifies the target system, without credentials or tuning.
    pub(crate) fn address(&self) -> Vec<&str> {
        let names = ["url", "uri", "warehouse", "properties.bootstrap.servers"];
        let parts = names.iter().filter_map(|name| self.options.get(*name)?.split('?').next());
        parts.chain(self.topic_prefix.as_deref()).collect()
    }
}

/// The parts of a definition that decide which rows and columns the targets get.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Rules {
    pub(crate) tables: TablePattern,
    pub(crate) excluded_tables: Option<TablePattern>,
    pub(crate) routes: Vec<Route>,
    pub(crate) transforms: Vec<Transform>,
    pub(crate) behavior: SchemaChangeBehavior,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) column_types: Vec<TypeOverride>,
    /// The directory or object store URL that gets the bad rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) dead_letters: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Route {
    pub(crate) source: TablePattern,
    pub(crate) sink_schema: String,
    pub(crate) sink_table: String,
    /// The text in the sink's name that stands for the source table's name.
    pub(crate) replace_symbol: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Transform {
    pub(crate) source: TablePattern,
    pub(crate) projection: Option<Located>,
    pub(crate) filter: Option<Located>,
    pub(crate) primary_keys: Option<Located>,
    pub(crate) partition_keys: Option<Located>,
    pub(crate) table_properties: Options,
}

/// A value with its line in the pipeline file. The line is not stored, so that a new comment is no change.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Located {
    pub(crate) text: String,
    #[serde(skip)]
    pub(crate) line: Option<usize>,
}

/// The values of `schema.change.behavior`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SchemaChangeBehavior {
    Lenient,
    Evolve,
    TryEvolve,
    Ignore,
    Exception,
}

impl SchemaChangeBehavior {
    pub(crate) fn drops_columns(self) -> bool {
        matches!(self, Self::Evolve | Self::TryEvolve)
    }
}

impl Definition {
    /// Adds a type override of the form `TABLE.COLUMN=TYPE`, which takes precedence over the existing ones.
    ///
    /// # Errors
    /// If the column or the type is malformed.
    pub fn override_type(&mut self, assignment: &str) -> Result<(), Error> {
        let Some((path, sql_type)) = assignment.rsplit_once('=') else {
            return Err(Error::invalid(format!(
                "`{assignment}` is no type override: expected TABLE.COLUMN=TYPE"
            )));
        };
        self.rules.column_types.insert(0, TypeOverride::parse(path, sql_type, None)?);
        Ok(())
    }

    /// Makes the job skip bad rows, and write them as JSON files to a directory or an object store URL.
    pub fn set_dead_letters(&mut self, location: &str) {
        self.rules.dead_letters = Some(location.to_owned());
    }

    /// Whether the job copies one snapshot and ends.
    pub fn is_bounded(&self) -> bool {
        self.source.is_bounded()
    }

    /// Whether the pipeline has encrypted secrets or references, with which only a cluster's own processes can connect.
    pub fn has_cluster_secrets(&self) -> bool {
        let mut values = self.source.options.values().chain(self.sink.options.values());
        values.any(|value| value.contains(CIPHERTEXT_PREFIX) || has_references(value))
    }

    /// Whether both pipelines copy a database of the same name into the same system.
    pub fn has_endpoints_of(&self, other: &Self) -> bool {
        self.source.namespace() == other.source.namespace() && self.sink.address() == other.sink.address()
    }

    pub(crate) fn captures(&self, table: &TableId) -> bool {
        let matches = |pattern: &TablePattern| pattern.matches(self.source.namespace(), table);
        matches(&self.rules.tables) && !self.rules.excluded_tables.as_ref().is_some_and(matches)
    }

    /// The targets of all matching routes, or else the table's own name.
    pub(crate) fn targets_of(&self, table: &TableId) -> Vec<TableId> {
        let mut targets = Vec::new();
        for route in
            self.rules.routes.iter().filter(|route| route.source.matches(self.source.namespace(), table))
        {
            let substitute = |part: &String| match &route.replace_symbol {
                Some(symbol) => part.replace(symbol, &table.name),
                None => part.clone(),
            };
            let target =
                TableId { schema: substitute(&route.sink_schema), name: substitute(&route.sink_table) };
            if !targets.contains(&target) {
                targets.push(target);
            }
        }

        if targets.is_empty() {
            targets.push(table.clone());
        }
        if let Some(prefix) = &self.sink.topic_prefix {
            for target in &mut targets {
                target.schema =
                    TableId::new(prefix, &target.schema).dotted().trim_end_matches('.').to_owned();
            }
        }
        targets
    }
}
