//! Writes a pipeline's SQL: a CDC table for each shard, and a sink table and an INSERT for each target.
//!
//! Invariant: every name and option value is quoted.

use std::collections::BTreeMap;

use streamkeeper_connector_api::jar::{CATALOG_DATABASE_OPTION, CATALOG_OPTION_PREFIX, CATALOG_TABLE_OPTION};
use streamkeeper_connectors::secrets::is_secret;
use streamkeeper_diagnostics::secret::{HIDDEN, shown};
use streamkeeper_diagnostics::secret_reference::is_reference;
use streamkeeper_sql_parser::parser::quote;
use streamkeeper_types::schema::{MAX_LENGTH, TypeKind};

use super::dead_letters::dead_letter_statements;
use super::identifier;
use super::target::Target;
use super::transform::{Branch, Output, Shard};
use super::verbatim::{copied_column, has_verbatim_timestamps};
use crate::definition::{Definition, Engine, Options, SinkKind};
use crate::schema::{Column, SourceTable, find_column};
use crate::types::ColumnType;

/// The connector option with which both sides spell a `timestamp` like the `datetime` that stores it.
const VERBATIM_TIMESTAMPS: &str = "verbatim-timestamps";

/// How the job reads a target's shards.
#[derive(Default)]
pub(crate) struct Scan {
    pub(crate) snapshot_id: Option<u64>,
    /// Whether the other targets are committed while a shard is suspended.
    pub(crate) may_lag: bool,
}

pub(crate) struct Script<'a> {
    definition: &'a Definition,
    /// Names the pipeline's replication slot and its Kafka transactions.
    pipeline_id: &'a str,
    is_standalone: bool,
    tables: Vec<String>,
    inserts: Vec<String>,
}

impl<'a> Script<'a> {
    pub(crate) fn new(definition: &'a Definition, pipeline_id: &'a str) -> Self {
        Self { definition, pipeline_id, is_standalone: false, tables: Vec::new(), inserts: Vec::new() }
    }

    /// Makes a script for the user: it has no secrets, and fails where it would wait for a controller.
    pub(crate) fn standalone(self) -> Self {
        Self { is_standalone: true, ..self }
    }

    pub(crate) fn add(&mut self, target: &Target<'_>, scan: &Scan) {
        self.add_with_sink(target, scan, &self.sink_options(target));
    }

    pub(super) fn add_with_sink(&mut self, target: &Target<'_>, scan: &Scan, sink: &Options) {
        for shard in &target.shards {
            let options = self.with_clause(&self.source_options(shard.table, scan));
            self.tables.push(format!("{} {options}", target.source_table(shard)));
        }
        let options = self.with_clause(sink);
        self.tables.push(format!("{} {options}", target.sink_table()));
        self.inserts.push(target.insert());
    }

    /// The statements, without semicolons. There are none without a target.
    pub(crate) fn into_statements(mut self) -> Vec<String> {
        if !self.inserts.is_empty() {
            self.tables.extend(dead_letter_statements(self.definition));
            self.tables.push(format!("EXECUTE STATEMENT SET BEGIN\n{};\nEND", self.inserts.join(";\n")));
        }
        self.tables
    }

    fn with_clause(&self, options: &Options) -> String {
        let entries = options.iter().map(|(key, value)| {
            let value = match self.is_standalone {
                true if is_reference(value) => value.clone(),
                true if is_secret(options, key) => HIDDEN.to_owned(),
                true => shown(key, value),
                false => value.clone(),
            };
            format!("  {} = {}", quote(key), quote(&value))
        });
        format!("WITH (\n{}\n)", Vec::from_iter(entries).join(",\n"))
    }

    pub(crate) fn source_options(&self, table: &SourceTable, scan: &Scan) -> Options {
        let source = &self.definition.source;
        let mut options = source.options.clone();
        let mut set_default = |key: &str, value: &str| {
            options.entry(key.to_owned()).or_insert_with(|| value.to_owned());
        };

        match source.engine {
            Engine::Postgres => {
                set_default("connector", "postgres-cdc");
                set_default("schema-name", &regex::escape(&table.id.schema));
                set_default("table-name", &regex::escape(&table.id.name));
                set_default("slot.name", self.pipeline_id);
                set_default(
                    "scan.catalog-check.interval",
                    &format!("{} ms", self.definition.check_interval.as_millis()),
                );
            }
            Engine::MySql => {
                set_default("connector", "mysql-cdc");
                set_default("database-name", &format!("(?-i){}", regex::escape(&table.id.schema)));
                set_default("table-name", &format!("(?-i){}", regex::escape(&table.id.name)));
            }
        }
        if has_verbatim_timestamps(self.definition) {
            set_default(VERBATIM_TIMESTAMPS, "true");
        }
        if table.lacks_old_rows && !source.is_bounded() {
            set_default("changelog-mode", "upsert");
        }

        let can_reread = source.takes_snapshot() && !source.is_bounded() && !self.is_standalone;
        // Each inheriting table has a target of its own. With `suspend`, this is the default.
        if source.engine == Engine::Postgres && !can_reread {
            set_default("scan.divergence.ignore-inheriting-tables", "true");
        }
        set_default("scan.divergence.mode", if can_reread { "suspend" } else { "fail" });
        if can_reread && self.definition.sink.commits_at_checkpoints() && !scan.may_lag {
            set_default("scan.divergence.blocks-checkpoints", "true");
        }
        if can_reread && let Some(id) = scan.snapshot_id {
            set_default("scan.snapshot.id", &id.to_string());
        }
        options
    }

    fn sink_options(&self, target: &Target<'_>) -> Options {
        let sink = &self.definition.sink;
        let mut options = target.properties.clone();
        options.extend(sink.options.clone());
        let mut set = |key: &str, value: &str| {
            options.insert(key.to_owned(), value.to_owned());
        };

        match sink.kind {
            SinkKind::Database(_) => {
                set("connector", "jdbc");
                set("url", &sink.jdbc_url(&target.id.schema));
                // A verification must read the target as CDC reads the source, also at plan version 4.
                set("legacy-conversions", "false");
                set("table-name", &target.id.dotted());
                set("sink.replica-mode", "true");
                if has_verbatim_timestamps(self.definition) {
                    set(VERBATIM_TIMESTAMPS, "true");
                }
            }
            SinkKind::Iceberg => {
                set("connector", "iceberg");
                set("catalog-name", sink.options.get("catalog-name").map_or("sink", String::as_str));
                set("catalog-database", &target.id.schema);
                set("catalog-table", &target.id.name);
                // An upsert cannot delete the old row from another partition.
                let stays_in_partition = target.partition_keys.iter().all(|name| target.key.contains(name));
                set("upsert-enabled", &stays_in_partition.to_string());
            }
            SinkKind::Paimon => return paimon_options(&sink.options, target),
            SinkKind::Kafka => {
                set("connector", "kafka");
                set("topic", &target.id.dotted());
                set("key.fields", &target.key.join(";"));
                if sink.commits_at_checkpoints() {
                    // With one prefix, each version can abort the open transactions of the targets that it lacks.
                    set("sink.transactional-id-prefix", self.pipeline_id);
                    set("sink.resnapshot.commit-in-parts", "true");
                }
            }
        }
        options
    }
}

/// The options that refer to a table of a Paimon catalog. The table stores its own properties.
fn paimon_options(catalog: &Options, target: &Target<'_>) -> Options {
    let mut options = Options::from([
        ("connector".to_owned(), "paimon".to_owned()),
        (CATALOG_DATABASE_OPTION.to_owned(), target.id.schema.clone()),
        (CATALOG_TABLE_OPTION.to_owned(), target.id.name.clone()),
    ]);
    options
        .extend(catalog.iter().map(|(key, value)| (format!("{CATALOG_OPTION_PREFIX}{key}"), value.clone())));
    options
}

fn identifiers(names: &[String]) -> String {
    Vec::from_iter(names.iter().map(|name| identifier(name))).join(", ")
}

fn create_table(
    name: &str,
    columns: &[Column],
    sql_type: impl Fn(&Column) -> TypeKind,
    key: &[String],
) -> String {
    let declare = |column: &Column| format!("  {} {}", identifier(&column.name), sql_type(column));
    let mut lines = Vec::from_iter(columns.iter().map(declare));
    if !key.is_empty() {
        lines.push(format!("  PRIMARY KEY ({}) NOT ENFORCED", identifiers(key)));
    }
    format!("CREATE TEMPORARY TABLE {} (\n{}\n)", identifier(name), lines.join(",\n"))
}

/// Converts a value to its target column's type. A value that this would change is a bad row.
fn converted(output: &Output, to: &ColumnType) -> String {
    let from = &output.column.column_type;
    let value = &output.value.sql;
    let sql_type = to.to_sql();
    if to.holds(from) {
        return if from.to_sql() == sql_type {
            value.clone()
        } else {
            format!("CAST({value} AS {sql_type})")
        };
    }

    let text = format!("CAST({value} AS STRING)");
    // The sink rejects a string that its column cannot hold.
    if matches!(sql_type, TypeKind::Varchar(_) | TypeKind::Varbinary(_)) {
        return format!("CAST({text} AS {sql_type})");
    }

    // A cast can round or truncate, so the value must survive the way back. The other branch always fails, with
    // an error that names the column and the value.
    let narrowed = format!("TRY_CAST({text} AS {sql_type})");
    let restored = format!("CAST(TRY_CAST(CAST({narrowed} AS STRING) AS {}) AS STRING)", from.to_sql());
    let label = quote(&format!("column {} = ", identifier(&output.column.name)));
    format!("CASE WHEN {restored} = {text} THEN {narrowed} ELSE CAST({label} || {text} AS {sql_type}) END")
}

/// Precedes a target's name in the name of its SQL table.
const SINK_PREFIX: &str = "sink ";

/// Separates the names of a source table and of its target in the name of a SQL table.
const ROUTE_SEPARATOR: &str = " -> ";

/// The name of the target that a pipeline's SQL table `sink` writes.
pub fn target_table_name(sink: &str) -> &str {
    sink.strip_prefix(SINK_PREFIX).unwrap_or(sink)
}

/// The name of the source table that a pipeline's SQL table `source` reads for `target`.
pub fn source_table_name<'a>(source: &'a str, target: &str) -> &'a str {
    source.strip_suffix(target).and_then(|rest| rest.strip_suffix(ROUTE_SEPARATOR)).unwrap_or(source)
}

impl Target<'_> {
    /// The name of a shard's CDC table. A table with several targets has one for each, to be read again alone.
    fn source_name(&self, shard: &Shard<'_>) -> String {
        let source = &shard.table.id;
        if *source == self.id { source.to_string() } else { format!("{source}{ROUTE_SEPARATOR}{}", self.id) }
    }

    fn sink_name(&self) -> String {
        format!("{SINK_PREFIX}{}", self.id)
    }

    /// The names of all SQL tables that belong to this target.
    pub(crate) fn table_names(&self) -> impl Iterator<Item = String> {
        self.shards.iter().map(|shard| self.source_name(shard)).chain([self.sink_name()])
    }

    /// The source columns that the job reads. DDL on the others does not affect it.
    fn read_columns(&self, shard: &Shard<'_>) -> Vec<Column> {
        let mut names = Vec::from_iter(&shard.table.key);
        for branch in &shard.branches {
            let written = branch
                .outputs
                .iter()
                .filter(|output| find_column(&self.columns, &output.column.name).is_some());
            let expressions = written.map(|output| &output.value).chain(&branch.conditions);
            names.extend(expressions.flat_map(|expression| &expression.inputs));
        }
        shard.table.columns.iter().filter(|column| names.contains(&&column.name)).cloned().collect()
    }

    fn source_table(&self, shard: &Shard<'_>) -> String {
        let mut verbatim_types = BTreeMap::new();
        for output in shard.branches.iter().flat_map(|branch| &branch.outputs) {
            if let Some(column) = find_column(&self.columns, &output.column.name) {
                verbatim_types.extend(copied_column(output).zip(self.verbatim.declared_type(column)));
            }
        }

        let sql_type = |column: &Column| match verbatim_types.get(&column.name) {
            Some(&declared) => declared.clone(),
            None => column.column_type.to_sql(),
        };
        create_table(&self.source_name(shard), &self.read_columns(shard), sql_type, &shard.table.key)
    }

    /// The SQL type in which the job writes a column.
    fn written_type(&self, column: &Column) -> TypeKind {
        match (self.verbatim.declared_type(column), &column.column_type) {
            (Some(declared), _) => declared.clone(),
            (None, ColumnType::Geometry(_)) => TypeKind::Varbinary(MAX_LENGTH),
            (None, other) => other.to_sql(),
        }
    }

    fn sink_table(&self) -> String {
        let table =
            create_table(&self.sink_name(), &self.columns, |column| self.written_type(column), &self.key);
        if self.partition_keys.is_empty() {
            return table;
        }
        format!("{table} PARTITIONED BY ({})", identifiers(&self.partition_keys))
    }

    fn select(&self, shard: &Shard<'_>, branch: &Branch) -> String {
        let value =
            |column: &Column| match branch.outputs.iter().find(|output| output.column.name == column.name) {
                Some(output) if self.verbatim.declared_type(column).is_some() => output.value.sql.clone(),
                Some(output) => converted(output, &column.column_type),
                None => format!("CAST(NULL AS {})", self.written_type(column)),
            };
        let values = Vec::from_iter(self.columns.iter().map(value)).join(", ");
        let select = format!("SELECT {values} FROM {}", identifier(&self.source_name(shard)));

        let conditions = Vec::from_iter(branch.conditions.iter().map(|condition| condition.sql.as_str()));
        if conditions.is_empty() { select } else { format!("{select} WHERE {}", conditions.join(" AND ")) }
    }

    pub(super) fn insert(&self) -> String {
        let selects = self
            .shards
            .iter()
            .flat_map(|shard| shard.branches.iter().map(move |branch| self.select(shard, branch)));
        let on_conflict = if self.checks_collisions { "\n    ON CONFLICT DO ERROR" } else { "" };
        format!(
            "  INSERT INTO {} {}{on_conflict}",
            identifier(&self.sink_name()),
            Vec::from_iter(selects).join("\n    UNION ALL ")
        )
    }

    /// The SQL that determines the target's rows and the job's state, without connection options.
    pub(super) fn meaning(&self) -> Vec<String> {
        let sources = self
            .shards
            .iter()
            .map(|shard| format!("{} {}", self.source_table(shard), shard.table.lacks_old_rows));
        sources.chain([self.sink_table(), self.insert()]).collect()
    }
}
