//! The planner's view of a table whose connector runs in a JVM: what it supports, and its source, sink and
//! lookup table. Flink's factories validate the options.
//!
//! Invariant: whatever a connector cannot do here is rejected during planning, before a job starts.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_connector_api::jar::{
    CATALOG_DATABASE_OPTION, CATALOG_TABLE_OPTION, HostedSink, HostedSinkRequest, HostedTable,
};
use streamkeeper_connector_api::lookup::LookupSource;
use streamkeeper_connector_api::table::{ChangelogSupport, ScanTable, SinkTable, TableDescriptor};
use streamkeeper_connectors::upsert::merging_updates;
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::{Field, MetadataColumn, TypeKind, to_arrow_schema};

use crate::lookup::JarLookup;
use crate::protocol::{Frame, Payload, PayloadReader, tag};
use crate::runtime::JarConnectors;
use crate::secrets::Secrets;
use crate::sink::{JarSink, SinkSettings};
use crate::source::JarSource;
use crate::worker::Worker;

/// The options that identify a [lake table](HostedTable::is_lake_table) in its storage.
pub const LAKE_TARGET_OPTIONS: &[&str] = &[
    "path",
    "branch",
    "flink-catalog.warehouse",
    "flink-catalog.uri",
    CATALOG_DATABASE_OPTION,
    CATALOG_TABLE_OPTION,
];

/// A table as its DDL declares it.
#[derive(Debug, Clone, Default)]
pub struct TableDefinition {
    /// Catalog, database and name.
    pub path: [String; 3],
    /// The physical columns.
    pub columns: Vec<Field>,
    /// The metadata columns, with their declared types and whether they are virtual.
    pub metadata: Vec<(MetadataColumn, bool)>,
    /// The names of the primary key's columns.
    pub primary_key: Vec<String>,
    /// The names in `PARTITIONED BY`.
    pub partition_keys: Vec<String>,
    /// The `WITH` clause and the hints.
    pub options: BTreeMap<String, String>,
}

impl TableDefinition {
    /// Encodes the definition for `TableDefinition.java`.
    fn encode(&self, configuration: &BTreeMap<String, String>) -> Payload {
        Payload::default()
            .list(self.path.iter(), Payload::bytes)
            .list(self.columns.iter(), Payload::field)
            .list(self.metadata.iter(), |out, (column, is_virtual)| {
                out.bytes(&column.name)
                    .bytes(column.data_type.to_string())
                    .bytes(&column.key)
                    .flag(*is_virtual)
            })
            .list(self.primary_key.iter(), Payload::bytes)
            .list(self.partition_keys.iter(), Payload::bytes)
            .map(self.options.iter())
            .map(configuration.iter())
    }
}

/// Which row kinds a changelog contains besides inserts.
#[derive(Debug, Clone, Copy, Default)]
struct ChangelogMode {
    /// Whether the changelog has updates or deletes.
    has_changes: bool,
    /// Whether the changelog has updates, but not their old rows.
    is_upsert: bool,
}

impl ChangelogMode {
    fn read(fields: &mut PayloadReader<'_>) -> OperatorResult<Self> {
        Ok(Self { has_changes: fields.flag()?, is_upsert: fields.flag()? })
    }
}

/// How a sink applies changes.
#[derive(Debug, Clone, Copy)]
struct SinkDescription {
    changes: ChangelogMode,
    is_lake_table: bool,
    merges_rows: bool,
}

impl SinkDescription {
    fn read(fields: &mut PayloadReader<'_>) -> OperatorResult<Self> {
        Ok(Self {
            changes: ChangelogMode::read(fields)?,
            is_lake_table: fields.flag()?,
            merges_rows: fields.flag()?,
        })
    }
}

/// The definition and request from which a JVM creates a table's source, sink or lookup function.
#[derive(Clone)]
pub(crate) struct ConnectorSpec {
    pub(crate) connectors: Arc<JarConnectors>,
    options: BTreeMap<String, String>,
    /// The table's definition, followed by the statement's arguments, such as its projection.
    request: Payload,
}

impl ConnectorSpec {
    fn with_extended_request(&self, extend: impl FnOnce(Payload) -> Payload) -> Self {
        Self { request: extend(self.request.clone()), ..self.clone() }
    }

    /// Sends a new JVM its first frame, without waiting for the response.
    pub(crate) fn open(
        &self,
        mut worker: Worker,
        tag: u8,
        extend: impl FnOnce(Payload) -> Payload,
    ) -> OperatorResult<Worker> {
        worker.secrets.add(&self.options);
        worker.send(tag, &extend(self.request.clone()))?;
        Ok(worker)
    }

    /// Commits restored committables in the planning JVM.
    pub(crate) fn recover(&self, commits: &Payload) -> OperatorResult<()> {
        let request = Payload([self.request.0.as_slice(), &commits.0].concat());
        self.connectors.call_uncached(&self.options, tag::RECOVER, &request).map(drop)
    }

    fn call_planner(&self, tag: u8) -> OperatorResult<Frame> {
        self.connectors.call_planner(&self.options, tag, &self.request)
    }
}

/// A table whose connector runs in a JVM.
pub struct JarTable {
    definition: TableDefinition,
    spec: ConnectorSpec,
    /// A human-readable description of the table, with the reason why it needs a JVM.
    subject: String,
    /// The positions of the primary key among the physical columns.
    primary_key: Vec<usize>,
    /// The keys and SQL types of the readable metadata. `None` if the table cannot be read; creating its
    /// source reports why.
    readable_metadata: Option<Vec<(String, String)>>,
    source_changelog_mode: ChangelogMode,
    /// The sink, or the reason why the table cannot be written.
    sink: Result<SinkDescription, String>,
}

impl std::fmt::Debug for JarTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("JarTable").field(&self.subject).finish()
    }
}

impl JarTable {
    /// Describes a table by calling Flink's factories. Returns `None` if the table needs no JVM. Some
    /// connectors, such as Paimon's, are bounded only in batch mode.
    ///
    /// # Errors
    /// When Java or Flink is missing, or no JAR has the connector.
    pub fn describe(
        connectors: &Arc<JarConnectors>,
        definition: TableDefinition,
        is_batch: bool,
    ) -> Result<Option<Self>, ConnectorError> {
        let Some(reason) = connectors.reason(&definition.options) else { return Ok(None) };
        let subject = format!("table `{}` from Flink's JARs ({reason})", definition.path.join("."));
        Self::load(connectors, definition, subject, is_batch).map(Some)
    }

    fn load(
        connectors: &Arc<JarConnectors>,
        definition: TableDefinition,
        subject: String,
        is_batch: bool,
    ) -> Result<Self, ConnectorError> {
        let mut configuration = connectors.settings().configuration.clone();
        let mode = if is_batch { "BATCH" } else { "STREAMING" };
        configuration.insert("execution.runtime-mode".to_owned(), mode.to_owned());
        let request = definition.encode(&configuration);
        let spec =
            ConnectorSpec { connectors: connectors.clone(), options: definition.options.clone(), request };

        let describe = || {
            let response = spec.call_planner(tag::DESCRIBE)?;
            let mut fields = response.fields();
            let mut readable_metadata = None;
            let mut source_mode = ChangelogMode::default();
            if fields.flag()? {
                source_mode = ChangelogMode::read(&mut fields)?;
                readable_metadata = Some(fields.list(|fields| Ok((fields.text()?, fields.text()?)))?);
            }
            let sink =
                if fields.flag()? { Ok(SinkDescription::read(&mut fields)?) } else { Err(fields.text()?) };
            Ok((readable_metadata, source_mode, sink))
        };
        let (readable_metadata, source_mode, sink) = describe().map_err(|error: OperatorError| {
            connectors.table_error(&definition.options, format!("cannot load {subject}: {error}"))
        })?;

        let position = |name: &String| definition.columns.iter().position(|column| column.name == *name);
        let primary_key = definition.primary_key.iter().filter_map(position).collect();
        Ok(Self {
            definition,
            spec,
            subject,
            primary_key,
            readable_metadata,
            source_changelog_mode: source_mode,
            sink,
        })
    }

    fn error(&self, action: &str, cause: impl std::fmt::Display) -> ConnectorError {
        let secrets = Secrets::default();
        secrets.add(&self.spec.options);
        let cause = secrets.redact(&cause.to_string());
        ConnectorError::invalid(format!(
            "cannot {action} {}: {cause}{}",
            self.subject,
            self.encryption_remedy()
        ))
    }

    /// A cluster's client passes encrypted options to the factory, which may need their values.
    fn encryption_remedy(&self) -> String {
        let encrypted = self.spec.options.iter().filter(|(_, value)| value.starts_with(CIPHERTEXT_PREFIX));
        let names = Vec::from_iter(encrypted.map(|(name, _)| name.as_str()));
        if names.is_empty() {
            return String::new();
        }
        format!(
            "\nThis client has only encrypted values for {}. If the connector needs them for planning, repeat the \
             CREATE TABLE in the script.",
            names.join(", ")
        )
    }

    /// The keys and SQL types of the metadata that can be read; `None` if the table cannot be read.
    pub fn readable_metadata(&self) -> Option<&[(String, String)]> {
        self.readable_metadata.as_deref()
    }

    /// Whether the source updates or deletes rows.
    pub(crate) fn gives_changes(&self) -> bool {
        self.source_changelog_mode.has_changes
    }

    /// Whether the source emits only the new row of each update.
    pub(crate) fn gives_upserts(&self) -> bool {
        self.source_changelog_mode.is_upsert
    }

    /// Whether the sink uses the old row of each update.
    pub(crate) fn needs_update_before(&self) -> bool {
        self.sink.as_ref().is_ok_and(|sink| sink.changes.has_changes && !sink.changes.is_upsert)
    }

    /// The changes that the sink accepts.
    ///
    /// # Errors
    /// When the table cannot be written.
    pub(crate) fn sink_accepts(&self) -> Result<ChangelogSupport, ConnectorError> {
        let sink = self.sink.as_ref().map_err(|cause| self.error("write", cause))?;
        Ok(match sink.changes {
            ChangelogMode { has_changes: false, .. } => ChangelogSupport::InsertOnly,
            ChangelogMode { is_upsert: true, .. } if !self.primary_key.is_empty() && !sink.merges_rows => {
                ChangelogSupport::Upsert
            }
            _ => ChangelogSupport::All,
        })
    }

    /// The columns by which rows must be partitioned for the sink, so that the changes of a key stay in order.
    pub(crate) fn sink_keys(&self, table: &TableDescriptor) -> Option<Vec<usize>> {
        let takes_changes = self.sink.as_ref().is_ok_and(|sink| sink.changes.has_changes);
        (takes_changes && !table.primary_key.is_empty()).then(|| table.primary_key.clone())
    }

    /// Creates the source. It needs only one subtask, because its JVM runs `readers` readers. If
    /// `tags_splits` is set, each batch ends with an extra column that identifies the split. Partitioning by
    /// that column preserves the order within each split.
    ///
    /// # Errors
    /// When the connector rejects the table, or needs a part of Flink's runtime that is not supported.
    pub(crate) fn create_source(
        &self,
        table: &TableDescriptor,
        projection: &[usize],
        readers: usize,
        tags_splits: bool,
    ) -> Result<ScanTable, ConnectorError> {
        let schema =
            projected_schema(table, projection, self.source_changelog_mode.has_changes.then(row_kind_field))?;
        let spec = self
            .spec
            .with_extended_request(|request| request.list(projection.iter().copied(), Payload::count));
        let is_bounded = spec.call_planner(tag::CHECK_SOURCE).and_then(|response| response.fields().flag());
        let is_bounded = is_bounded.map_err(|cause| self.error("read", cause))?;
        let source = JarSource { spec, schema, is_bounded, readers, tags_splits };
        Ok(ScanTable { source: Arc::new(source), description: self.subject.clone() })
    }

    /// Creates the lookup table. `keys` are indices into `projection`.
    ///
    /// # Errors
    /// As for [`JarTable::create_source`], and when the join has no keys that are plain columns.
    pub(crate) fn create_lookup(
        &self,
        table: &TableDescriptor,
        projection: &[usize],
        keys: Option<&[usize]>,
    ) -> Result<Arc<dyn LookupSource>, ConnectorError> {
        let keys = keys.filter(|keys| !keys.is_empty()).ok_or_else(|| {
            self.error(
                "look up rows in",
                "the join's keys must be columns of the table, without casts; cast the other side instead",
            )
        })?;
        let spec = self.spec.with_extended_request(|request| {
            request
                .list(projection.iter().copied(), Payload::count)
                .list(keys.iter().copied(), Payload::count)
        });
        spec.call_planner(tag::CHECK_LOOKUP).map_err(|cause| self.error("look up rows in", cause))?;
        let schema = projected_schema(table, projection, Some(Field::new("$key", TypeKind::Int.into())))?;
        Ok(Arc::new(JarLookup { spec, schema }))
    }

    /// Has the connector validate an INSERT, and returns how its sink must run.
    fn check_sink(&self, spec: &ConnectorSpec, request: &HostedSinkRequest) -> OperatorResult<SinkSettings> {
        let response = spec.call_planner(tag::CHECK_SINK)?;
        let mut fields = response.fields();
        let needs_commits = fields.flag()?;
        let is_gathered = fields.flag()?;
        let configured_writers = fields.count()?;

        Ok(SinkSettings {
            needs_commits,
            is_gathered,
            configured_writers: NonZeroUsize::new(configured_writers),
            job_parallelism: request.parallelism,
            hosted_sink_count: request.hosted_sink_count.max(1),
            is_lake_table: self.is_lake_table(),
            commits_only_at_end: self.is_lake_table() && request.insert.overwrites,
            replaces_contents: request.replaces_contents,
        })
    }
}

impl HostedTable for JarTable {
    fn gives_changes(&self) -> bool {
        Self::gives_changes(self)
    }

    fn gives_upserts(&self) -> bool {
        Self::gives_upserts(self)
    }

    fn needs_update_before(&self) -> bool {
        Self::needs_update_before(self)
    }

    fn sink_accepts(&self) -> Result<ChangelogSupport, ConnectorError> {
        Self::sink_accepts(self)
    }

    fn is_lake_table(&self) -> bool {
        self.sink.as_ref().is_ok_and(|sink| sink.is_lake_table)
    }

    fn merges_rows(&self) -> bool {
        self.sink.as_ref().is_ok_and(|sink| sink.merges_rows)
    }

    fn in_batch_mode(&self) -> Result<Arc<dyn HostedTable>, ConnectorError> {
        Ok(Arc::new(Self::load(&self.spec.connectors, self.definition.clone(), self.subject.clone(), true)?))
    }

    fn sink_keys(&self, table: &TableDescriptor) -> Option<Vec<usize>> {
        Self::sink_keys(self, table)
    }

    fn create_source(
        &self,
        table: &TableDescriptor,
        projection: &[usize],
        readers: usize,
        tags_splits: bool,
    ) -> Result<ScanTable, ConnectorError> {
        Self::create_source(self, table, projection, readers, tags_splits)
    }

    fn create_lookup(
        &self,
        table: &TableDescriptor,
        projection: &[usize],
        keys: Option<&[usize]>,
    ) -> Result<Arc<dyn LookupSource>, ConnectorError> {
        Self::create_lookup(self, table, projection, keys)
    }

    fn create_sink(&self, request: &HostedSinkRequest) -> Result<HostedSink, ConnectorError> {
        let accepts = self.sink_accepts()?;
        let insert = &request.insert;
        let spec = self.spec.with_extended_request(|payload| {
            let payload = payload.flag(insert.changelog).flag(insert.overwrites).flag(request.is_batch);
            let payload = payload.list(insert.unnamed.iter().copied(), Payload::count);
            payload.map(request.static_partition.iter().map(|(column, value)| (column, value)))
        });
        let settings = self.check_sink(&spec, request).map_err(|cause| self.error("write", cause))?;

        let key: &[usize] = if accepts == ChangelogSupport::Upsert { &self.primary_key } else { &[] };
        let screen = RowScreen::new(&self.definition.columns, key, insert.changelog);
        let mut sink: Arc<dyn Sink<RecordBatch>> = Arc::new(JarSink::new(spec, settings, screen));
        if accepts == ChangelogSupport::Upsert && !settings.commits_only_at_end {
            sink = merging_updates(sink, &self.primary_key, insert);
        }
        let table = SinkTable {
            sink,
            fencing: Fencing::Lease,
            writers: None,
            accepts,
            description: self.subject.clone(),
        };
        Ok(HostedSink { table, is_gathered: settings.is_gathered })
    }
}

fn row_kind_field() -> Field {
    Field::new(ROW_KIND_COLUMN, TypeKind::TinyInt.into())
}

/// The schema of the projected physical and metadata columns, followed by `last`.
fn projected_schema(
    table: &TableDescriptor,
    projection: &[usize],
    last: Option<Field>,
) -> Result<SchemaRef, ConnectorError> {
    let metadata =
        table.metadata_columns.iter().map(|column| Field::new(&column.name, column.data_type.clone()));
    let all_columns: Vec<Field> = table.columns.iter().cloned().chain(metadata).collect();
    let field = |index: &usize| {
        let missing = || ConnectorError::invalid(format!("table `{}` has no column {index}", table.name));
        all_columns.get(*index).cloned().ok_or_else(missing)
    };
    let fields: Vec<Field> = projection.iter().map(field).chain(last.map(Ok)).collect::<Result<_, _>>()?;
    Ok(to_arrow_schema(&fields))
}
