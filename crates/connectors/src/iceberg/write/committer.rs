//! The Iceberg committer: turns each pending commit into a snapshot, exactly once.
//!
//! Invariant: a snapshot's summary records its commit id. The committer checks for that id in the same
//! metadata on which it bases its commit, and the catalog accepts only one successor of that metadata. So a
//! commit is never applied twice, whichever process retries it and whenever.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::sink::{Committable, Committer};
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{Limit, WarningKind, warn};

use super::super::catalog::{History, IcebergTableRef};
use super::super::format::manifest::{Content, ContentFile};
use super::super::format::partition::PartitionSpec;
use super::super::format::update::Update;
use super::super::read::PositionsByFile;
use super::super::table::Table;
use super::commit::{Commit, CommitStatus, sink_id};
use super::compaction::{self, BackgroundCompactor};
use super::expire::{self, expire_snapshots};
use super::growth::GrowthWarnings;
use super::initial_load::InitialLoad;
use super::resolve::{self, DeleteResolver, rebuild_commit};
use super::snapshot::{FileChanges, PendingSnapshot, check_overwritable, has_other_spec};
use super::{IcebergWriteTarget, UNKNOWN_COMMIT, UnknownCommit, check_writable, isolation, retry_delay};

/// Maximum retries of a commit after conflicts. [`MAX_FAILURES`] limits the retries after transient catalog
/// or storage failures. The job restarts when either limit is exceeded.
const MAX_CONFLICTS: u32 = 50;
const MAX_FAILURES: u32 = 4;

/// How long a prepared commit, or an observed sequence number, counts as recent. Within this time, a commit
/// cannot have been applied elsewhere, compacted and expired.
const MAX_RECENT_AGE: Duration = Duration::from_secs(60);

/// This lock has poisoning, because a panic can leave the resolver's key index incomplete.
pub(super) type ResolverLock = std::sync::Mutex<DeleteResolver>;

pub(super) struct IcebergCommitter {
    pub(super) target: Arc<IcebergWriteTarget>,
    state: Mutex<CommitterState>,
    initial_load: Mutex<InitialLoad>,
    /// Serializes the commits of the sink and the compactor.
    commit_lock: Arc<Mutex<()>>,
}

/// This process's cached state of the target table. It is not checkpointed.
#[derive(Default)]
struct CommitterState {
    /// The ids of the commits that were recently prepared here, and when.
    prepared_at: HashMap<String, Instant>,
    /// The table's last sequence number, and when it was observed.
    sequence: Option<(i64, Instant)>,
    /// The id and sequence number of the last snapshot that was committed here.
    last_snapshot: Option<(i64, i64)>,
    warnings: GrowthWarnings,
    compactor: Weak<BackgroundCompactor>,
    resolver: Weak<ResolverLock>,
}

impl IcebergCommitter {
    pub(super) fn new(target: Arc<IcebergWriteTarget>) -> Self {
        Self { target, state: Mutex::default(), initial_load: Mutex::default(), commit_lock: Arc::default() }
    }

    /// Creates the compactor of a sink task. The committer notifies the compactor of each commit, until the
    /// task drops the compactor.
    pub(super) fn start_compactor(&self) -> Arc<BackgroundCompactor> {
        let IcebergWriteTarget { table_ref, branch, declared, .. } = &*self.target;
        let compactor =
            Arc::new(BackgroundCompactor::new(table_ref.clone(), branch.clone(), self.commit_lock.clone()));
        compactor.configure(&declared.options);
        self.state().compactor = Arc::downgrade(&compactor);
        compactor
    }

    /// Creates the resolver of a sink task. The committer uses it until the task drops it.
    pub(super) fn start_resolver(&self, memory: Arc<StateMemory>) -> Arc<ResolverLock> {
        let resolver = Arc::new(ResolverLock::new(DeleteResolver::new(memory)));
        self.state().resolver = Arc::downgrade(&resolver);
        resolver
    }

    fn state(&self) -> MutexGuard<'_, CommitterState> {
        let mut state = self.state.lock();
        state.prepared_at.retain(|_, prepared| prepared.elapsed() < MAX_RECENT_AGE);
        state
    }

    /// Registers a new commit, and returns its base sequence number. If the catalog is unreachable, an older
    /// sequence number is used instead of failing the checkpoint. That is still correct, but makes an unknown
    /// commit status more likely.
    pub(super) fn prepare(&self, id: &str) -> i64 {
        let is_stale = self.state().sequence.is_none_or(|(_, observed)| observed.elapsed() >= MAX_RECENT_AGE);
        if is_stale {
            match self.target.table_ref.load(History::Heads) {
                Ok(table) => self.state().sequence = Some((table.metadata.last_sequence, Instant::now())),
                Err(error) => warn!(Retry, "cannot load the table before a checkpoint: {error}"),
            }
        }
        let mut state = self.state();
        state.prepared_at.insert(id.to_owned(), Instant::now());
        state.sequence.map_or(0, |(sequence, _)| sequence)
    }

    /// Returns whether the commit is applied. `attempt` is the snapshot of the previous attempt.
    fn try_commit(
        &self,
        commit: &Commit,
        resolver: &mut DeleteResolver,
        attempt: &mut Option<PendingSnapshot>,
    ) -> OperatorResult<bool> {
        let table_ref = self.target.table_ref.sibling(&commit.table_name.0, &commit.table_name.1);
        let is_recent = self.state().prepared_at.contains_key(&commit.id);
        let is_serializable = commit.overwrites && self.target.is_serializable();
        let _guard = self.commit_lock.lock();
        let table =
            load_table_for_commit(&table_ref, commit, is_recent && attempt.is_none() && !is_serializable)?;
        let status = commit.status(&table, is_recent)?;
        if status == CommitStatus::Applied {
            return Ok(true);
        }

        let rolled_back = table.metadata.snapshots.iter().rfind(|snapshot| commit.has_created(snapshot));
        let rebuilt = match rolled_back {
            Some(snapshot) if commit.missing_file(&table)?.is_some() => {
                Some(rebuild_commit(&table, commit, snapshot)?)
            }
            _ => None,
        };
        let commit = rebuilt.as_ref().unwrap_or(commit);
        if !is_recent && !self.must_apply(&table, commit, status)? {
            return Ok(true);
        }

        // Discard the previous attempt once another snapshot has its sequence number: not even a delayed
        // request can commit it then.
        if let Some(draft) = attempt.take()
            && draft.snapshot.sequence <= table.metadata.last_sequence
            && table.metadata.find(draft.snapshot.id).is_none()
        {
            draft.discard(&table);
        }
        check_writable(&table, &commit.branch)?;
        if commit.overwrites {
            let spec = commit.files.first().map_or(table.metadata.spec.id, |file| file.spec);
            check_overwritable(&table, &commit.branch, spec)?;
        }

        if is_serializable {
            isolation::check_no_conflict(&table, commit)?;
        }

        let changes = match self.file_changes(&table_ref, &table, commit, resolver) {
            Ok(Some(changes)) => changes,
            Ok(None) => return Ok(false),
            // Another process may have expired the parent snapshot, or applied this commit and removed its keys.
            Err(error)
                if !error.is_recoverable()
                    && interrupt::check().is_ok()
                    && table_ref.load(History::Heads)?.metadata.last_sequence
                        > table.metadata.last_sequence =>
            {
                return Err(OperatorError::recoverable(error));
            }
            Err(error) => return Err(error),
        };
        let files: Vec<ContentFile> = changes.added.iter().map(|entry| entry.file.clone()).collect();

        let options = self.target.declared.options.iter();
        let mut summary: OptionMap = options
            .filter_map(|(key, value)| Some((key.strip_prefix("snapshot-property.")?.into(), value.clone())))
            .collect();
        summary.extend(commit.summary());

        let draft = attempt.insert(if commit.replacement_rounds.is_some() {
            PendingSnapshot::write_replacement(&table, &commit.branch, &changes.added, summary)?
        } else {
            PendingSnapshot::write(
                &table,
                &commit.branch,
                &resolver.listing,
                &changes,
                commit.overwrites,
                summary,
            )?
        });
        draft.written_files.extend(paths_only_in(&files, &commit.files));
        let Some(metadata_bytes) = table_ref.commit(&table, draft.update(&commit.branch))? else {
            return Ok(false);
        };

        // A rolled-back snapshot may still refer to the files that this one omits.
        let mut unused =
            if rolled_back.is_some() { Vec::new() } else { paths_only_in(&commit.files, &files) };
        if is_serializable {
            unused.push(isolation::base_file(&table, &commit.sink));
        }
        table.remove_unused(&unused);
        let IcebergWriteTarget { table_ref: target_ref, branch, .. } = &*self.target;
        if (&target_ref.database, &target_ref.name, branch)
            == (&table_ref.database, &table_ref.name, &commit.branch)
        {
            self.after_commit(table, draft, &files, metadata_bytes);
        }
        Ok(true)
    }

    /// The files that a commit adds to this state of the table, and removes. Returns `None` if the table has
    /// changed, so that the caller must retry.
    fn file_changes(
        &self,
        table_ref: &IcebergTableRef,
        table: &Table,
        commit: &Commit,
        resolver: &mut DeleteResolver,
    ) -> OperatorResult<Option<FileChanges>> {
        let setting = |name| self.target.setting(table, name);
        let codec = setting("compression-codec").or(setting("write.parquet.compression-codec")).unwrap_or("");
        let resolves = setting(resolve::ENABLED).is_none_or(|value| !value.eq_ignore_ascii_case("false"));
        if resolves && let Some(changes) = resolver.resolve(table, commit, codec)? {
            return Ok(Some(changes));
        }

        let Some(mut files) = scoped_files(table_ref, table, commit)? else { return Ok(None) };
        if commit.replacement_rounds.is_none()
            && let Some(pruned) = self.initial_load.lock().prune(table, &commit.branch, &files)
        {
            files = Cow::Owned(pruned);
        }
        resolver.with_position_deletes(table, commit.entries(&files), PositionsByFile::new(), codec).map(Some)
    }

    /// Whether a restored commit that was not found in the branch has to be applied.
    fn must_apply(&self, table: &Table, commit: &Commit, status: CommitStatus) -> OperatorResult<bool> {
        let checkpoint = commit.checkpoint;
        let unknown = format!(
            "cannot tell whether checkpoint {checkpoint} was committed, because the snapshots of that time have \
             expired and the table does not list its files"
        );
        match (status, commit.missing_file(table)?, self.target.unknown_commit) {
            (CommitStatus::Unknown, _, Some(UnknownCommit::Skip)) => Ok(false),
            (CommitStatus::Unknown, None, Some(UnknownCommit::Commit)) => Ok(true),
            (CommitStatus::Unknown, Some(path), _) => Err(table.fatal_error(format!(
                "{unknown}, and {path} is missing. If it was compacted, restore the job with the sink option \
                 '{UNKNOWN_COMMIT}' = 'skip'. If it was removed as an orphan, restore an earlier checkpoint"
            ))),
            (CommitStatus::Unknown, None, None) => Err(table.fatal_error(format!(
                "{unknown}. Check whether the table has the rows of {}, and restore the job with the sink option \
                 '{UNKNOWN_COMMIT}' = 'skip' if it does, or 'commit' if not",
                commit.files.first().map_or("that checkpoint", |file| file.path.as_str())
            ))),
            (_, Some(path), _) => Err(table.fatal_error(format!(
                "{path} of checkpoint {checkpoint} is missing, and its rows are not in the table: it was removed \
                 as an orphan, or its snapshot was rolled back and has expired. Restore an earlier checkpoint"
            ))),
            (_, None, _) => {
                if table.metadata.snapshots.iter().any(|snapshot| commit.has_created(snapshot)) {
                    notice::warn(
                        WarningKind::Limit(Limit::ExternalChange),
                        format_args!(
                            "Iceberg table `{}`: the table was rolled back, so checkpoint {checkpoint} is committed \
                             again. The rows of earlier checkpoints that were rolled back are not written again",
                            table.name
                        ),
                    );
                }
                Ok(true)
            }
        }
    }

    /// Records a commit that was based on `base`, and maintains the table. A failure here is only a warning.
    fn after_commit(
        &self,
        base: Table,
        draft: &PendingSnapshot,
        files: &[ContentFile],
        metadata_bytes: usize,
    ) {
        let snapshot = &draft.snapshot;
        let name = base.name.clone();

        let options = &self.target.expiry;
        let is_enabled_by_table =
            base.metadata.property(expire::ENABLED).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let expires = options.is_enabled.unwrap_or(is_enabled_by_table);

        let mut state = self.state();
        state.sequence = Some((snapshot.sequence, Instant::now()));
        if let Some((id, sequence)) = state.last_snapshot.replace((snapshot.id, snapshot.sequence))
            && base
                .metadata
                .ancestors(snapshot.parent)
                .find(|s| s.sequence <= sequence)
                .is_some_and(|s| s.id != id)
        {
            notice::warn(
                WarningKind::Limit(Limit::ExternalChange),
                format_args!(
                    "Iceberg table `{name}` was rolled back while the job was running. The rows that the rollback \
                 removed are not written again"
                ),
            );
        }

        state.warnings.warn_of_metadata_size(&name, metadata_bytes, expires);
        let mut settings = base.metadata.properties.clone();
        settings.extend(self.target.declared.options.clone());
        state.warnings.warn_of_file_growth(&base, draft, compaction::is_enabled(&settings));
        if let Some(compactor) = state.compactor.upgrade() {
            compactor.configure(&settings);
            compactor.on_commit(snapshot.sequence, files);
        }

        let may_expire = expires && options.may_be_due(&base);
        // Free the table metadata first: it may be large, and snapshot expiry loads it again.
        drop((state, base));
        if may_expire && let Err(error) = expire_snapshots(&self.target.table_ref, options) {
            notice::warn(
                WarningKind::Growth,
                format_args!("the commit succeeded, but the snapshot expiry after it failed: {error}"),
            );
        }
    }
}

fn paths_only_in(files: &[ContentFile], others: &[ContentFile]) -> Vec<String> {
    let others: HashSet<&String> = others.iter().map(|file| &file.path).collect();
    files.iter().map(|file| &file.path).filter(|path| !others.contains(path)).cloned().collect()
}

/// Loads as much of the table's history as the search for a commit needs: usually only the branch's head.
fn load_table_for_commit(
    table_ref: &IcebergTableRef,
    commit: &Commit,
    is_first_attempt: bool,
) -> OperatorResult<Table> {
    let mut table = table_ref.load(if is_first_attempt { History::Heads } else { History::All })?;
    if table.is_partial
        && table.branch_head(&commit.branch)?.is_some_and(|head| Some(head.sequence) > commit.base_sequence)
    {
        table = table_ref.load(History::All)?;
    }
    table.check_uuid(&commit.table_uuid)?;
    Ok(table)
}

/// The commit's files, with equality deletes scoped so that they apply to all rows of their keys.
///
/// A partition's deletes apply only to files of the same partition spec. If the table uses another spec too,
/// they become global deletes, which need an unpartitioned spec. Returns `None` if that spec had to be added
/// first; the caller then retries.
fn scoped_files<'a>(
    table_ref: &IcebergTableRef,
    table: &Table,
    commit: &'a Commit,
) -> OperatorResult<Option<Cow<'a, [ContentFile]>>> {
    let metadata = &table.metadata;
    let is_partition_scoped = |file: &ContentFile| {
        file.content == Content::EqualityDeletes
            && metadata.spec_of(file.spec).is_ok_and(PartitionSpec::is_partitioned)
    };
    let mut specs: Vec<i32> =
        commit.files.iter().filter(|file| is_partition_scoped(file)).map(|file| file.spec).collect();
    specs.dedup();

    // Only deletes of the default spec may stay partitioned, because a running compaction may move older rows
    // to that spec.
    if specs.is_empty()
        || specs == [metadata.spec.id] && !has_other_spec(table, &commit.branch, metadata.spec.id)?
    {
        return Ok(Some(Cow::Borrowed(&commit.files)));
    }

    let Some(global) = metadata.specs.iter().find(|spec| spec.fields.is_empty()) else {
        let id = metadata.specs.iter().map(|spec| spec.id).max().unwrap_or(0).saturating_add(1);
        table_ref.commit(table, Update::AddSpec(&PartitionSpec { id, fields: Vec::new() }))?;
        return Ok(None);
    };
    notice::warn(
        WarningKind::Speed,
        format_args!(
            "Iceberg table `{}` uses several partition specs, so deletes apply to all partitions, which slows \
         queries down. To end that, rewrite the older files (rewrite_data_files) and restart the job",
            table.name
        ),
    );

    let globalize = |file: &ContentFile| match is_partition_scoped(file) {
        true => ContentFile { spec: global.id, partition: Vec::new(), ..file.clone() },
        false => file.clone(),
    };
    Ok(Some(commit.files.iter().map(globalize).collect()))
}

impl Committer for IcebergCommitter {
    fn on_fresh_start(&self, chain_id: &str, uid: &str) -> OperatorResult<()> {
        if !self.target.is_serializable() {
            return Ok(());
        }
        isolation::record_base(&self.target.open()?, &self.target.branch, &sink_id(chain_id, uid))
    }

    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        // Recovery and TRUNCATE run without a sink task.
        let task_resolver = self.state().resolver.upgrade().filter(|resolver| !resolver.is_poisoned());
        let resolver = task_resolver
            .unwrap_or_else(|| Arc::new(ResolverLock::new(DeleteResolver::new(StateMemory::of_process()))));
        let mut resolver = resolver.lock().map_err(|_| {
            OperatorError::recoverable("a concurrent commit to the Iceberg table has panicked")
        })?;

        for committable in committables {
            let commit = Commit::decode(committable)?;
            let mut conflicts = 0;
            let mut failures = 0;
            let mut last_attempt = None;
            loop {
                match self.try_commit(&commit, &mut resolver, &mut last_attempt) {
                    Ok(true) => break,
                    Ok(false) if conflicts < MAX_CONFLICTS => conflicts += 1,
                    Ok(false) => {
                        return Err(OperatorError::recoverable(format!(
                            "{}: the commit conflicted with concurrent commits {MAX_CONFLICTS} times \
                             in a row",
                            self.target.table_ref.description()
                        )));
                    }
                    Err(error) if error.is_recoverable() && failures < MAX_FAILURES => {
                        notice::warn(WarningKind::Retry, format_args!("{error}; retrying the commit"));
                        failures += 1;
                    }
                    Err(error) => return Err(error),
                }
                interrupt::sleep(retry_delay(conflicts + 2 * failures)?)?;
            }
        }
        Ok(())
    }

    /// Commits the restored committables. Files that are in no checkpoint remain as orphans until
    /// `remove_orphan_files` deletes them.
    fn recover(&self, _: &str, _: Option<u32>, committables: &[Committable]) -> OperatorResult<()> {
        let committed = self.commit(committables);
        // Recovery runs on the job master, which would otherwise hold the key index for the rest of the job.
        *self.initial_load.lock() = InitialLoad::default();
        committed
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use streamkeeper_connector_api::catalog::ExternalTable;
    use streamkeeper_types::schema::{Field, TypeKind};

    use super::super::expire::ExpiryOptions;
    use super::*;
    use crate::iceberg::random_uuid;

    /// This thread's I/O so far: the bytes read and written, and the number of read and write calls.
    fn io_counters() -> [u64; 2] {
        let text = std::fs::read_to_string("/proc/thread-self/io").expect("the I/O counters");
        let values: Vec<u64> = text.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        [values[0] + values[1], values[2] + values[3]]
    }

    /// To save time, a few large commits add the files of 100,000 small ones. The tests in `merge` cover the
    /// cost of the manifest merges in between. Set `STREAMKEEPER_ALL_COMMITS=1` to run all 100,000 commits.
    #[test]
    fn commit_cost_at_most_doubles_over_100_000_commits_if_snapshots_expire() {
        let directory = tempfile::tempdir().expect("a directory");
        let options = [
            ("catalog-type", "hadoop"),
            ("warehouse", directory.path().to_str().expect("a path")),
            (expire::ENABLED, "true"),
            ("history.expire.max-snapshot-age-ms", "0"),
            ("history.expire.min-snapshots-to-keep", "40"),
            ("commit.manifest.min-count-to-merge", "20"),
            ("write.metadata.delete-after-commit.enabled", "true"),
        ];

        let options: OptionMap = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let table_ref = IcebergTableRef::in_catalog(&options, "db", "t");
        let columns = vec![(Field::new("n", TypeKind::BigInt.into()), None)];
        let target = IcebergWriteTarget {
            table_ref: table_ref.clone(),
            declared: ExternalTable { columns, options: options.clone(), ..ExternalTable::default() },
            unnamed: Vec::new(),
            changelog: false,
            overwrites: false,
            branch: "main".to_owned(),
            expiry: ExpiryOptions::default(),
            unknown_commit: None,
        };

        let table = target.open().expect("a table");
        table_ref.commit(&table, Update::Properties(&options, &[])).expect("properties");
        let committer = IcebergCommitter::new(Arc::new(target));
        let mut checkpoint = 0;

        let mut cost_per_commit = |commits: usize, files: usize| {
            let before = io_counters();
            for _ in 0..commits {
                checkpoint += 1;
                let id = format!("{:032x}", random_uuid().expect("an id"));
                let file = |at| ContentFile { path: format!("/{id}-{at}"), ..ContentFile::default() };
                let commit = Commit {
                    files: (0..files).map(file).collect(),
                    base_sequence: Some(committer.prepare(&id)),
                    id,
                    sink: "sink".to_owned(),
                    checkpoint,
                    table_name: ("db".to_owned(), "t".to_owned()),
                    table_uuid: String::new(),
                    branch: "main".to_owned(),
                    overwrites: false,
                    replacement_rounds: None,
                };
                committer.commit(&[commit.encode().expect("bytes")]).expect("a commit");
            }
            let after = io_counters();
            [0, 1].map(|at| (after[at] - before[at]) / commits as u64)
        };

        cost_per_commit(80, 1);
        let early = cost_per_commit(40, 1);
        match std::env::var_os("STREAMKEEPER_ALL_COMMITS") {
            Some(_) => cost_per_commit(99_840, 1),
            None => cost_per_commit(3, 33_280),
        };
        let late = cost_per_commit(40, 1);

        println!("bytes and calls per commit: {early:?} at commit 100, {late:?} at commit 100,000");
        assert!(late[0] <= 2 * early[0] && late[1] <= 2 * early[1], "{early:?} {late:?}");

        let metadata_files =
            std::fs::read_dir(directory.path().join("db/t/metadata")).expect("files").count();
        assert!(metadata_files < 250, "{metadata_files} metadata files");
    }
}
