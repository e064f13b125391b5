//! Backups. A backup is a data directory from which any ZooKeeper server can start, plus the manifest
//! `backup.json`, which is written last. It contains a snapshot of all znodes. Often it also has an older
//! snapshot and the log after it, which allow point-in-time recovery between the two.
//!
//! The source files are never modified, and may be in use by a server.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Value, json};

use super::dirs::create_private_dir;
use super::disk::Disk;
use super::error::Context;
use super::log::{LogOptions, TxnLog};
use super::recover::{RecoverOptions, RecoveredState, load};
use super::snapshot::{self, Compression};
use super::{DataDirs, LogRange, RealDisk, StorageError, names};

/// The file name of a backup's manifest.
const MANIFEST_FILE: &str = "backup.json";
const MAX_MANIFEST_BYTES: u64 = 64 << 10;
/// The byte range of the time in a logged transaction, after the zxid.
const TIME_FIELD_RANGE: std::ops::Range<usize> = 20..28;
/// Number of log bytes that are written per sync.
const BYTES_PER_SYNC: usize = 16 << 20;
const MAX_LOG_BYTES: u64 = 1 << 30;
/// Maximum number of attempts to read a directory that a running server modifies concurrently.
const MAX_READ_ATTEMPTS: u32 = 5;

/// Why a backup or a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{} is not empty; specify another directory", .0.display())]
    NotEmpty(PathBuf),
    #[error("{} contains no ZooKeeper data: {what}", .path.display())]
    NoData { path: PathBuf, what: &'static str },
    #[error("{} is not a complete backup: {what}", .path.display())]
    Damaged { path: PathBuf, what: String },
    #[error("the requested state is not in the backup: {0}")]
    OutOfReach(String),
}

type Result<T> = std::result::Result<T, BackupError>;

/// The manifest of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupManifest {
    /// The zxid of the last transaction in the backup.
    pub zxid: i64,
    /// The tree's digest as of `zxid`.
    pub digest: i64,
    /// When the backup was made, in ms since 1970.
    pub made_ms: i64,
    /// The zxid of the earliest state that can be restored.
    pub since: i64,
    /// The time of the first transaction after `since`, if there is one.
    pub since_ms: Option<i64>,
    /// The number of digest mismatches that the log already had when the backup was made.
    pub mismatches: usize,
}

/// The point in a backup's history to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePoint {
    /// The latest state.
    End,
    /// The state as of the transaction with this zxid.
    Zxid(i64),
    /// The state before the first transaction later than this time, in ms since 1970.
    TimeMs(i64),
}

/// A backup directory with its manifest.
#[derive(Debug)]
pub struct Backup {
    path: PathBuf,
    dirs: DataDirs,
    contents: BackupManifest,
}

/// Backs up a server's `dataDir`, and its `dataLogDir` if that is separate, into the new directory `to`.
pub fn of_directory(
    data_dir: &Path,
    data_log_dir: Option<&Path>,
    to: &Path,
    now_ms: i64,
) -> Result<BackupManifest> {
    let source = existing_dirs(data_dir, data_log_dir)?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let snapshots = names::snapshots(&*disk, &source.snapshots)?;
    let Some((newest, _)) = snapshots.first() else {
        return Err(BackupError::NoData { path: source.snapshots, what: "there is no snapshot" });
    };

    let files = disk.list(&source.snapshots).context("list the directory", &source.snapshots)?;
    if files.iter().any(|name| name.starts_with(names::INSTALLED_PREFIX)) {
        let what = "a snapshot is being installed to replace all other files; retry when the server is up";
        return Err(BackupError::NoData { path: source.snapshots, what });
    }
    if data_log_dir.is_none() && *newest > 0 && names::logs(&*disk, &source.logs)?.is_empty() {
        let what = "there are snapshots but no logs: specify dataLogDir too, or the same directory again if \
         there are none";
        return Err(BackupError::NoData { path: source.logs, what });
    }

    let options = RecoverOptions::default();
    let state = read_with_retries(|| load(disk.clone(), &source, &options, i64::MAX))?.recovered;
    let zxid = state.tree.last_zxid();
    let digest = state.tree.digest();

    create_backup(to, |dirs| {
        // Try the oldest snapshot first, to include as much of the log as possible.
        for (since, path) in snapshots.iter().rev().filter(|(since, _)| *since < zxid) {
            let since_ms = match copy_snapshot_and_log(&disk, &source, dirs, (*since, path), zxid) {
                Ok(since_ms) => since_ms,
                Err(StorageError::MissingTxns { .. } | StorageError::DamagedLog { .. }) => {
                    remove_data_files(dirs)?;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            match load(disk.clone(), dirs, &options, i64::MAX) {
                Ok(copied)
                    if has_zxid_and_digest(&copied.recovered, zxid, digest)
                        && copied.recovered.digest_mismatches == 0 =>
                {
                    write_state(dirs, &state)?;
                    return Ok(BackupManifest {
                        zxid,
                        digest,
                        made_ms: now_ms,
                        since: *since,
                        since_ms,
                        mismatches: 0,
                    });
                }
                Ok(_) | Err(StorageError::DamagedSnapshot { .. }) => remove_data_files(dirs)?,
                Err(error) => return Err(error.into()),
            }
        }
        write_state(dirs, &state)?;
        let mismatches = state.digest_mismatches;
        Ok(BackupManifest { zxid, digest, made_ms: now_ms, since: zxid, since_ms: None, mismatches })
    })
}

/// Creates a backup in the new directory `to` from the stream of a snapshot as of `zxid`.
pub fn of_snapshot(mut stream: impl Read, zxid: i64, to: &Path, now_ms: i64) -> Result<BackupManifest> {
    create_backup(to, |dirs| {
        let receive = |source| StorageError::Io { action: "receive a snapshot for", path: to.into(), source };
        let mut prefix = Vec::new();
        (&mut stream).take(8).read_to_end(&mut prefix).map_err(receive)?;
        let all = [Compression::Gzip, Compression::Snappy];
        let compression = all.into_iter().find(|compression| prefix.starts_with(compression.magic()));
        let name = names::snapshot_name(zxid, compression.unwrap_or_default());
        let path = dirs.snapshots.join(name);
        snapshot::copy(&RealDisk, &mut prefix.chain(stream), &path).map_err(receive)?;
        let state = match load(Arc::new(RealDisk), dirs, &RecoverOptions::default(), i64::MAX) {
            Err(StorageError::UnfinishedSnapshot { .. }) => {
                let what =
                    "the server changed while it wrote the snapshot; use --data-dir on its host".to_owned();
                return Err(BackupError::Damaged { path, what });
            }
            loaded => loaded?.recovered,
        };
        if state.digest_mismatches > 0 {
            let what = "its znodes do not match its recorded digest".to_owned();
            return Err(BackupError::Damaged { path, what });
        }
        let digest = state.tree.digest();
        Ok(BackupManifest { zxid, digest, made_ms: now_ms, since: zxid, since_ms: None, mismatches: 0 })
    })
}

impl Backup {
    /// Opens a backup.
    pub fn open(path: &Path) -> Result<Backup> {
        let manifest_path = path.join(MANIFEST_FILE);
        let corrupt = |what: String| BackupError::Damaged { path: path.into(), what };
        let text =
            streamkeeper_text::read_file(&manifest_path, MAX_MANIFEST_BYTES).map_err(|error| match error
                .kind()
            {
                io::ErrorKind::NotFound => corrupt(format!(
                    "it has no {MANIFEST_FILE}, which is written last; to use a copied dataDir, first make a \
                 backup of it with --data-dir"
                )),
                _ => corrupt(format!("cannot read {MANIFEST_FILE}: {error}")),
            })?;
        let contents = serde_json::from_str(&text).ok().as_ref().and_then(BackupManifest::from_json);
        let contents = contents.ok_or_else(|| corrupt(format!("{MANIFEST_FILE} is malformed")))?;
        Ok(Backup { path: path.into(), dirs: existing_dirs(path, None)?, contents })
    }

    /// Reads the database state at a restore point, and verifies it.
    pub fn state(&self, restore_point: RestorePoint) -> Result<RecoveredState> {
        let BackupManifest { zxid, digest, since, .. } = self.contents;
        let up_to = match restore_point {
            RestorePoint::End => zxid,
            RestorePoint::Zxid(requested_zxid) if (since..=zxid).contains(&requested_zxid) => requested_zxid,
            RestorePoint::Zxid(_) => {
                return Err(BackupError::OutOfReach(match since == zxid {
                    true => format!("it has only the state as of transaction 0x{zxid:x}"),
                    false => format!("it covers transactions 0x{since:x} to 0x{zxid:x}"),
                }));
            }
            RestorePoint::TimeMs(time_ms) => self.last_zxid_before(time_ms)?,
        };
        let state = load(Arc::new(RealDisk), &self.dirs, &RecoverOptions::default(), up_to)?.recovered;
        let differs = up_to == zxid && !has_zxid_and_digest(&state, zxid, digest);
        if differs || state.digest_mismatches > self.contents.mismatches {
            let what =
                format!("its znodes as of transaction 0x{up_to:x} differ from those that were backed up");
            return Err(BackupError::Damaged { path: self.path.clone(), what });
        }
        Ok(state)
    }

    /// The zxid that precedes the first transaction later than `time_ms`.
    fn last_zxid_before(&self, time_ms: i64) -> Result<i64> {
        let BackupManifest { zxid, made_ms, since, since_ms, .. } = self.contents;
        let format_time = |ms: i64| crate::time::second(ms.div_euclid(1000));
        let Some(since_ms) = since_ms else {
            let what = format!("it has no log, only the state as of transaction 0x{zxid:x}");
            return Err(BackupError::OutOfReach(what));
        };
        if !(since_ms..=made_ms).contains(&time_ms) {
            let what =
                format!("it covers the time from {} to {}", format_time(since_ms), format_time(made_ms));
            return Err(BackupError::OutOfReach(what));
        }
        let mut last = since;
        for batch in LogRange::open(Arc::new(RealDisk), &self.dirs, since, zxid)? {
            for (zxid, txn) in batch?.iter() {
                if parse_txn_time_ms(txn).is_some_and(|txn_time_ms| txn_time_ms > time_ms) {
                    return Ok(last);
                }
                last = zxid;
            }
        }
        Ok(last)
    }
}

/// Writes `state` as a new server's only snapshot. The server's directories must be empty or absent.
pub fn install(state: &RecoveredState, data_dir: &Path, data_log_dir: Option<&Path>) -> Result<()> {
    let dirs = DataDirs::open(data_dir, data_log_dir, true)?;
    for dir in [&dirs.snapshots, &dirs.logs] {
        if !RealDisk.list(dir).context("list the directory", dir)?.is_empty() {
            return Err(BackupError::NotEmpty(dir.clone()));
        }
    }
    write_state(&dirs, state)
}

impl BackupManifest {
    fn to_json(self) -> Value {
        let BackupManifest { zxid, digest, made_ms, since, since_ms, mismatches } = self;
        let hex = |zxid| format!("0x{zxid:x}");
        json!({
            "zxid": hex(zxid), "digest": digest, "made_ms": made_ms, "since": hex(since), "since_ms": since_ms,
            "digest_mismatches": mismatches,
        })
    }

    fn from_json(value: &Value) -> Option<Self> {
        let number = |name: &str| value.get(name)?.as_i64();
        let zxid = |name: &str| i64::from_str_radix(value.get(name)?.as_str()?.strip_prefix("0x")?, 16).ok();
        Some(BackupManifest {
            zxid: zxid("zxid")?,
            digest: number("digest")?,
            made_ms: number("made_ms")?,
            since: zxid("since")?,
            since_ms: number("since_ms"),
            mismatches: usize::try_from(number("digest_mismatches")?).ok()?,
        })
    }
}

/// Returns the data directories of a backup or a possibly running server, without locking them. Fails if they
/// do not exist.
fn existing_dirs(data_dir: &Path, data_log_dir: Option<&Path>) -> Result<DataDirs> {
    let dirs = DataDirs::unlocked_in(data_dir, data_log_dir);
    for path in [&dirs.snapshots, &dirs.logs] {
        if !path.is_dir() {
            return Err(BackupError::NoData { path: path.clone(), what: "there is no such directory" });
        }
    }
    Ok(dirs)
}

/// Fills a new backup directory, and writes the manifest last. Removes the data on failure.
fn create_backup(
    to: &Path,
    fill: impl FnOnce(&DataDirs) -> Result<BackupManifest>,
) -> Result<BackupManifest> {
    let io = |action| move |source| StorageError::Io { action, path: to.into(), source };
    create_private_dir(to).map_err(io("create the directory"))?;
    if fs::read_dir(to).map_err(io("list the directory"))?.next().is_some() {
        return Err(BackupError::NotEmpty(to.into()));
    }

    let dirs = DataDirs::unlocked_in(to, None);
    fs::create_dir(&dirs.snapshots).map_err(io("create a directory in"))?;

    let result = fill(&dirs).and_then(|contents| {
        let text = format!("{:#}\n", contents.to_json());
        let path = to.join(MANIFEST_FILE);
        snapshot::copy(&RealDisk, &mut text.as_bytes(), &path).context("write", &path)?;
        RealDisk.sync_dir(&dirs.snapshots).context("sync the directory", &dirs.snapshots)?;
        RealDisk.sync_dir(to).context("sync the directory", to)?;
        Ok(contents)
    });

    if result.is_err() {
        // Remove the partial backup: the directory was empty before. If that fails, the leftovers have no
        // manifest and cannot be mistaken for a backup.
        let _ = fs::remove_dir_all(&dirs.snapshots);
    }
    result
}

/// Copies a snapshot and the log after it, up to `zxid`. Returns the first transaction's time.
fn copy_snapshot_and_log(
    disk: &Arc<dyn Disk>,
    from: &DataDirs,
    to: &DataDirs,
    (since, path): (i64, &PathBuf),
    zxid: i64,
) -> std::result::Result<Option<i64>, StorageError> {
    let mut file = disk.read(path, 0).context("open the snapshot", path)?;
    let name = path.file_name().unwrap_or_default();
    snapshot::copy(&**disk, &mut file, &to.snapshots.join(name)).context("copy the snapshot", path)?;

    let options =
        LogOptions { preallocate_bytes: 0, size_limit_bytes: Some(MAX_LOG_BYTES), ..LogOptions::default() };
    let mut log = TxnLog::new(disk.clone(), &to.logs, since, options);
    let mut since_ms = None;

    for batch in LogRange::open(disk.clone(), from, since, zxid)? {
        for (zxid, txn) in batch?.iter() {
            since_ms = since_ms.or_else(|| parse_txn_time_ms(txn));
            log.append(zxid, txn)?;
        }
        if log.buffered_bytes() > BYTES_PER_SYNC {
            log.commit()?;
        }
    }
    log.commit()?;
    Ok(since_ms)
}

fn remove_data_files(dirs: &DataDirs) -> std::result::Result<(), StorageError> {
    let names = RealDisk.list(&dirs.snapshots).context("list the directory", &dirs.snapshots)?;
    names
        .iter()
        .map(|name| dirs.snapshots.join(name))
        .try_for_each(|path| fs::remove_file(&path).context("remove", &path))
}

fn write_state(dirs: &DataDirs, state: &RecoveredState) -> Result<()> {
    let sessions: Vec<(i64, i32)> =
        state.sessions.iter().map(|(id, timeout_ms)| (*id, *timeout_ms)).collect();
    snapshot::write(&RealDisk, &dirs.snapshots, &state.tree.freeze(), &sessions, Compression::None)?;
    Ok(())
}

fn has_zxid_and_digest(state: &RecoveredState, zxid: i64, digest: i64) -> bool {
    (state.tree.last_zxid(), state.tree.digest()) == (zxid, digest)
}

fn parse_txn_time_ms(txn: &[u8]) -> Option<i64> {
    Some(i64::from_be_bytes(txn.get(TIME_FIELD_RANGE)?.try_into().ok()?))
}

/// Retries a read that can fail because a running server writes or removes the files.
fn read_with_retries<T>(
    read: impl Fn() -> std::result::Result<T, StorageError>,
) -> std::result::Result<T, StorageError> {
    for _ in 1..MAX_READ_ATTEMPTS {
        match read() {
            Err(StorageError::DamagedLog { .. }) => {}
            Err(StorageError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
            read => return read,
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    read()
}
