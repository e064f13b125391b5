//! Scan planning: selects the files that a query reads.
//!
//! Invariant: a snapshot always yields the same files in the same order, minus those pruned by the query's
//! predicate.

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::Field;

use super::super::catalog::History;
use super::super::format::literal::Partition;
use super::super::format::manifest::{ContentFile, Manifest, ManifestEntry, Status};
use super::super::format::metadata::Snapshot;
use super::super::format::prune::Pruner;
use super::super::format::schema::Column;
use super::super::table::Table;
use super::IcebergScanConfig;
use super::incremental::{is_append, snapshots_after};
use super::lineage::lineage_column;
use super::snapshot_selection::SnapshotRange;

/// Maximum number of files per query. Each file stays in the checkpoints until it has been read.
const MAX_FILES: usize = 1_000_000;
/// Maximum number of parts into which one file is split.
const MAX_PARTS: u64 = 1_000;

/// A data file, or part of one, to read. It is stored in checkpoints, so the field order must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileScanTask {
    pub(super) path: String,
    bytes: u64,
    pub(super) spec: i32,
    pub(super) partition: Partition,
    pub(super) sequence: i64,
    /// The snapshot whose delete files apply, if it has any.
    pub(super) deletes: Option<i64>,
    /// The index and the total number of the equal parts into which the file's row groups are divided.
    pub(super) part: (usize, usize),
    /// The row id of the file's first row. A split stores it after its other fields.
    #[serde(skip)]
    pub(super) first_row_id: Option<i64>,
}

/// A table, with the query's columns resolved against its schema.
pub(super) struct Scan {
    pub(super) table: Table,
    /// The projected columns, each as its SQL field and its Iceberg column.
    pub(super) columns: Vec<(Field, Column)>,
    /// The filter and the nested fields that the query needs. Its column indices refer to `columns`.
    pub(super) pushdown: Pushdown,
    pruner: Pruner,
}

impl FileScanTask {
    /// The task that reads a whole data file, without deletes.
    pub(super) fn from_entry(entry: &ManifestEntry) -> Self {
        Self {
            path: entry.file.path.clone(),
            bytes: entry.file.bytes.unsigned_abs(),
            spec: entry.file.spec,
            partition: entry.file.partition.clone(),
            sequence: entry.sequence,
            deletes: None,
            part: (0, 1),
            first_row_id: entry.first_row_id,
        }
    }

    pub(super) fn split_into_parts(self, max_bytes: u64) -> impl Iterator<Item = Self> {
        let count = self.bytes.div_ceil(max_bytes).clamp(1, MAX_PARTS) as usize;
        (0..count).map(move |at| Self { part: (at, count), ..self.clone() })
    }

    /// The task's sort key within a snapshot. With deletes, tasks are grouped by partition, because only one
    /// partition's deletes are loaded at a time.
    pub(super) fn sort_key(&self) -> (Option<(i32, &Partition)>, i64, &str) {
        (self.deletes.map(|_| (self.spec, &self.partition)), self.sequence, &self.path)
    }
}

/// Rejects a file that is encrypted or in an unsupported format.
pub(in crate::iceberg) fn check_readable(table: &Table, file: &ContentFile) -> OperatorResult<()> {
    let reason = match file.format.to_ascii_uppercase().as_str() {
        "PARQUET" | "PUFFIN" if file.key_metadata.is_none() => return Ok(()),
        "PARQUET" | "PUFFIN" => "is encrypted, which is not supported".to_owned(),
        other => format!(
            "is {other}, but only Parquet is supported: set the table's 'write.format.default' to \
             'parquet' and rewrite it (rewrite_data_files in Spark)"
        ),
    };
    Err(table.fatal_error(format!("{} {reason}", file.path)))
}

impl Scan {
    /// Loads the table, and resolves the projected columns against its schema.
    pub(super) fn new(config: &IcebergScanConfig) -> OperatorResult<Self> {
        let table = config.table_ref.load(History::All)?;
        let schema = table.schema(config.table_ref.schema);
        let mut pushdown = config.pushdown.clone();
        let mut columns = Vec::new();
        for &index in &config.projection {
            let field = config.field(index);
            let column = match lineage_column(&field.name) {
                Some(column) if index >= config.columns.len() => {
                    // Inherited values are in no statistics, and depend on the row's position.
                    pushdown.predicate =
                        pushdown.predicate.remap_columns(|at| (at != columns.len()).then_some(at));
                    pushdown.filters_rows = false;
                    column
                }
                _ => table.declared_column(schema, &field)?.clone(),
            };
            columns.push((field, column));
        }

        let types = columns.iter().map(|(field, column)| (column.clone(), field.data_type.to_arrow()));
        let pruner = Pruner::new(pushdown.predicate.clone(), types.collect());
        Ok(Self { table, columns, pushdown, pruner })
    }

    pub(super) fn plan_range(&self, span: SnapshotRange) -> OperatorResult<Vec<FileScanTask>> {
        let mut tasks = Vec::new();
        match span {
            SnapshotRange::Whole(None) => {}
            SnapshotRange::Whole(Some(id)) => tasks = self.plan_snapshot(self.table.snapshot(id)?, true)?,
            SnapshotRange::Between(from, to) => {
                for snapshot in snapshots_after(&self.table, from, to, |_| ())? {
                    tasks.extend(self.plan_snapshot(snapshot, false)?);
                    self.check_file_count(&tasks)?;
                }
            }
        }
        Ok(tasks)
    }

    /// Plans all files of a snapshot if `is_whole` is set, and otherwise only those that it appended.
    pub(super) fn plan_snapshot(
        &self,
        snapshot: &Snapshot,
        is_whole: bool,
    ) -> OperatorResult<Vec<FileScanTask>> {
        let table = &self.table;
        if !is_whole && !is_append(table, snapshot) {
            return Ok(Vec::new());
        }

        let manifests = table.manifests(snapshot)?;
        let has_deletes = is_whole && manifests.iter().any(|m| m.has_deletes && m.has_live_files());
        let mut tasks = Vec::new();
        let is_read =
            |m: &&Manifest| !m.has_deletes && (is_whole || m.snapshot == snapshot.id && m.has_added_files());
        for manifest in manifests.iter().filter(is_read) {
            let spec = table.metadata.spec_of(manifest.spec).map_err(|reason| table.fatal_error(reason))?;
            if !self.pruner.may_be_listed(manifest, spec) {
                continue;
            }
            let mut readable = Ok(());
            table.for_each_live_entry(manifest, |entry| {
                let is_selected = is_whole || entry.status == Status::Added && entry.snapshot == snapshot.id;
                if is_selected && readable.is_ok() && self.pruner.may_be_in(&entry.file, spec) {
                    readable = check_readable(table, &entry.file);
                    tasks.push(FileScanTask {
                        deletes: has_deletes.then_some(snapshot.id),
                        ..FileScanTask::from_entry(&entry)
                    });
                }
            })?;
            readable.and_then(|()| self.check_file_count(&tasks))?;
        }
        tasks.sort_by(|one, other| one.sort_key().cmp(&other.sort_key()));
        Ok(tasks)
    }

    fn check_file_count(&self, tasks: &[FileScanTask]) -> OperatorResult<()> {
        match tasks.len() {
            ..=MAX_FILES => Ok(()),
            _ => Err(self.table.fatal_error(format!(
                "the scan would read more than {MAX_FILES} files: select fewer partitions, or \
                 compact the table (rewrite_data_files in Spark)"
            ))),
        }
    }
}
