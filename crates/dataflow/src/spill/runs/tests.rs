//! Tests of costs, limits and errors. `checkpoint::shared_files::run_simulation` compares reads with a model.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::*;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::shared_file::{FileContent, ListedFile, SharedFile, UploadQueue, Uploader};
use crate::base::time::Timestamp;
use crate::data::key_group::{hash_i64, range_of};
use crate::spill::limits::{DISK_LIMIT_KEY, StateLimits};
use crate::spill::memory::StateMemory;
use crate::spill::pool::MAX_THREADS;
use crate::spill::{SpilledRows, key_group_of, place};

const NEVER: Timestamp = Timestamp::MAX;
const VALUE: &[u8] = &[7; 200];

fn memory(bytes: usize) -> Arc<StateMemory> {
    Arc::new(StateMemory::new(bytes, std::env::temp_dir()))
}

fn new_store() -> RunStore {
    RunStore::stepped(memory(1 << 30), Uploader::default(), 16 << 10)
}

fn key(number: i64) -> Key<'static> {
    Key { position: place(hash_i64(number), 128), suffix: b"k" }
}

fn put(store: &mut RunStore, numbers: Range<i64>, value: &[u8], expires_at: Timestamp) {
    let mut batch = WriteBatch::default();
    numbers.for_each(|number| batch.put(key(number), value, expires_at));
    store.write(batch);
}

fn delete(store: &mut RunStore, numbers: Range<i64>) {
    let mut batch = WriteBatch::default();
    numbers.for_each(|number| batch.delete(key(number)));
    store.write(batch);
}

fn count_found(store: &RunStore, numbers: Range<i64>, value: &[u8]) -> OperatorResult<usize> {
    let mut count = 0;
    store.get(&Vec::from_iter(numbers.map(key)), |_, entry| {
        assert_eq!(entry.value, value);
        count += 1;
        Ok(())
    })?;
    Ok(count)
}

fn checkpoint(store: &mut RunStore) -> Vec<ListedFile> {
    store.snapshot().files().unwrap()
}

fn settle(store: &mut RunStore) {
    checkpoint(store);
    while store.step(Activity::Merge) {}
}

fn size_of_files(files: &[ListedFile]) -> u64 {
    files.iter().map(|listed| listed.file.size()).sum()
}

fn ids(files: &[ListedFile]) -> Vec<u64> {
    files.iter().map(|listed| listed.file.id()).collect()
}

fn content(listed: &ListedFile) -> Vec<u8> {
    let mut bytes = vec![0; listed.file.size() as usize];
    listed.file.read_at(0, &mut bytes).unwrap();
    bytes
}

#[derive(Debug)]
struct RemoteCopy {
    bytes: Bytes,
    read_bytes: Arc<AtomicU64>,
}

impl FileContent for RemoteCopy {
    fn size(&self) -> u64 {
        self.bytes.size()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.read_bytes.fetch_add(into.len() as u64, Ordering::Relaxed);
        self.bytes.read_at(offset, into)
    }
}

/// Restores remote copies of files after `edit` has changed them. Also returns a counter of the bytes read.
fn restore_remotely(files: &[ListedFile], edit: impl Fn(&mut [u8])) -> (RunStore, Arc<AtomicU64>) {
    let read_bytes = Arc::new(AtomicU64::new(0));
    let mut files = files.to_vec();
    for listed in &mut files {
        let mut bytes = content(listed);
        edit(&mut bytes);
        let copy = RemoteCopy { bytes: bytes.into(), read_bytes: read_bytes.clone() };
        listed.file = SharedFile::restored(Arc::new(copy), "s3://bucket/chk-1/file".to_owned());
    }
    let mut store = new_store();
    store.restore(&files).unwrap();
    (store, read_bytes)
}

/// Blocks all download threads of a job until the result is dropped.
fn occupy_download_threads(job: &StateMemory) -> Vec<mpsc::Sender<()>> {
    let mut releases = Vec::new();
    for _ in 0..*MAX_THREADS {
        let (release, hang) = mpsc::channel();
        job.pools.download.submit(Box::new(move || hang.recv().is_ok())).unwrap();
        releases.push(release);
    }
    releases
}

/// Uploads that last until the test ends them.
#[derive(Debug, Default)]
struct SlowUploads(Mutex<Vec<SharedFile>>);

impl UploadQueue for SlowUploads {
    fn push(&self, file: &SharedFile) {
        file.set_upload_pending(true);
        self.0.lock().push(file.clone());
    }
}

#[test]
fn encoding_of_version_1_is_pinned() {
    let mut batch = WriteBatch::default();
    batch.delete(key(0));
    batch.put(key(1), b"expiring", 77);
    for suffix in 0..20u16 {
        batch.put(Key { position: 5 << 48, suffix: &suffix.to_be_bytes() }, VALUE, NEVER);
    }
    let mut store = new_store();
    store.write(batch);

    let files = checkpoint(&mut store);
    assert_eq!(crc32fast::hash(&content(&files[0])), 1_429_092_893);
    assert_eq!(files[0].attributes, [1, 0, 4384, 4384, 22, 5 << 48, 0, 16_671_600_330_386_650, 0]);
}

#[test]
fn every_corrupt_byte_gives_an_error_that_names_the_file() {
    let mut store = new_store();
    put(&mut store, 0..7, VALUE, 5);
    let files = checkpoint(&mut store);

    for offset in 0..size_of_files(&files) as usize {
        let (store, _) = restore_remotely(&files, |bytes| bytes[offset] ^= 1 << (offset % 8));
        let result = match offset % 3 {
            0 => count_found(&store, 0..7, VALUE).map(drop),
            1 => store.scan(&mut KeyRange::all(), 1 << 20, |_| Ok(())),
            _ => {
                assert!(store.step(Activity::Download));
                store.wait_for_room(|| Ok(()))
            }
        };
        let error = result.unwrap_err();
        assert!(error.to_string().contains("s3://bucket/chk-1/file is corrupt"), "{error}");
        assert!(!error.is_recoverable());
    }
}

#[test]
fn file_of_a_newer_format_is_rejected() {
    let mut store = new_store();
    put(&mut store, 0..1, VALUE, NEVER);
    let mut files = checkpoint(&mut store);
    files[0].attributes[0] = 3;
    assert!(new_store().restore(&files).unwrap_err().to_string().contains("format version 3"));
}

#[test]
fn restore_reads_on_demand_and_a_rescale_writes_no_file() {
    let mut store = new_store();
    put(&mut store, 0..5_000, VALUE, NEVER);
    let files = checkpoint(&mut store);
    let (mut store, read_bytes) = restore_remotely(&files, |_| ());
    let restored_ids = ids(&checkpoint(&mut store));
    assert_eq!(read_bytes.load(Ordering::Relaxed), 0);

    assert_eq!(count_found(&store, 4_995..5_005, VALUE), Ok(5));
    assert!(read_bytes.swap(0, Ordering::Relaxed) < size_of_files(&files) / 20);

    while store.step(Activity::Download) {}
    assert_eq!(count_found(&store, 0..5_000, VALUE), Ok(5_000));
    assert!(read_bytes.load(Ordering::Relaxed) < size_of_files(&files) * 11 / 10);

    store.retain(&(40..80)).unwrap();
    settle(&mut store);
    let rescaled_ids = ids(&checkpoint(&mut store));
    assert!(rescaled_ids.len() < restored_ids.len() / 2);
    assert!(rescaled_ids.iter().all(|id| restored_ids.contains(id)));
}

/// Writes the keys among `numbers` that belong to `key_groups`, as one run. The values are large, because runs
/// that total less than a small file are merged in any case.
fn flush_owned(store: &mut RunStore, numbers: Range<i64>, key_groups: &Range<u16>) {
    let mut batch = WriteBatch::default();
    for key in numbers.map(key).filter(|key| key_groups.contains(&key_group_of(key.position))) {
        batch.put(key, &[7; 2_000], NEVER);
    }
    store.write(batch);
    checkpoint(store);
}

/// The files of two subtasks with different histories. Their merges may lag behind, or be unfinished.
fn files_of_random_subtasks(seed: i64) -> Vec<ListedFile> {
    let mut files = Vec::new();
    for subtask in 0..2 {
        let mut store = new_store();
        let mut first = 0;
        let draw = |salt: i64, bound: u64| (hash_i64(seed << 32 | subtask << 24 | salt) % bound) as i64;
        let lag_start = 12_000 - draw(1, 8_000);
        while first < 12_000 {
            while first < lag_start && store.step(Activity::Merge) {}
            let end = first + 200 + draw(first, 2_000);
            flush_owned(&mut store, first..end, &range_of(subtask as usize, 2, 128));
            first = end;
        }
        for _ in 0..draw(first, 30) {
            store.step(Activity::Merge);
        }
        files.extend(checkpoint(&mut store));
    }
    files
}

#[test]
fn rescaled_runs_are_merged_only_as_new_writes_pay_for_it() {
    let mut merged_count = 0;
    for seed in 0..streamkeeper_test_rounds::count(12, 300) as i64 {
        let files = files_of_random_subtasks(seed);
        let parallelism = [1, 3][seed as usize % 2];
        let key_groups = range_of(parallelism / 2, parallelism, 128);
        let mut store = new_store();
        store.restore(&files).unwrap();
        store.retain(&key_groups).unwrap();
        let restored_ids = ids(&files);
        let new_bytes = |store: &mut RunStore| {
            settle(store);
            let mut files = checkpoint(store);
            files.retain(|listed| !restored_ids.contains(&listed.file.id()));
            size_of_files(&files)
        };

        flush_owned(&mut store, -10..0, &key_groups);
        let restored_bytes = store.stored_bytes();
        assert!(new_bytes(&mut store) <= restored_bytes / 20, "seed {seed}");

        flush_owned(&mut store, -5_000..-10, &key_groups);
        let flushed_bytes = store.stored_bytes() - restored_bytes;
        merged_count += usize::from(new_bytes(&mut store) > 2 * flushed_bytes);
    }
    assert!(merged_count > 0, "restored runs are never merged");
}

#[test]
fn files_in_memory_do_not_count_as_downloading_while_they_await_the_disk() {
    let memory = memory(1 << 10);
    let _releases = occupy_download_threads(&memory);
    let mut original = new_store();
    put(&mut original, 0..10, VALUE, NEVER);

    let mut store = RunStore::new(memory, Uploader::default());
    store.restore(&checkpoint(&mut original)).unwrap();
    assert!(!store.is_downloading());
}

#[test]
fn few_keys_are_read_by_the_sparse_index_and_many_by_the_trailer() {
    let mut store = RunStore::stepped(memory(1 << 30), Uploader::default(), 64 << 20);
    put(&mut store, 0..40_000, VALUE, NEVER);
    let mut files = checkpoint(&mut store);
    let bytes = Bytes::from(content(&files[0]));
    let read_bytes = Arc::new(AtomicU64::new(0));
    let copy = Arc::new(RemoteCopy { bytes, read_bytes: read_bytes.clone() });
    files[0].file = SharedFile::restored(copy, "file".to_owned());

    for number in 39_900..40_020 {
        store.clear();
        store.restore(&files).unwrap();
        assert_eq!(count_found(&store, number..number + 1, VALUE), Ok(usize::from(number < 40_000)));
        assert!(read_bytes.swap(0, Ordering::Relaxed) < 40_000);
    }
    assert_eq!(count_found(&store, 39_999..40_100, VALUE), Ok(1));
    assert!(read_bytes.load(Ordering::Relaxed) < 300_000);

    let (store, _) = restore_remotely(&files, |bytes| bytes[bytes.len() - 100] ^= 1);
    assert!(count_found(&store, 0..1, VALUE).unwrap_err().to_string().contains("the sparse index"));
}

#[test]
fn restored_tombstones_are_merged_without_a_further_write() {
    let mut store = new_store();
    put(&mut store, 0..3_000, VALUE, NEVER);
    settle(&mut store);
    delete(&mut store, 0..2_700);
    let files = checkpoint(&mut store);

    let (mut store, _) = restore_remotely(&files, |_| ());
    settle(&mut store);
    assert!(size_of_files(&checkpoint(&mut store)) < size_of_files(&files) / 5);
}

#[test]
fn files_stay_within_twice_the_live_state_after_each_merge_step() {
    for workload in ["updates", "deletes", "expiry"] {
        let mut store = new_store();
        (0..10).for_each(|round| put(&mut store, round * 200..(round + 1) * 200, VALUE, round + 1));
        let live_bytes = size_of_files(&checkpoint(&mut store));

        let mut written = std::collections::BTreeMap::new();
        for round in 0..30 {
            let first = if workload == "updates" { round % 10 * 200 } else { (round + 10) * 200 };
            put(&mut store, first..first + 200, VALUE, round + 11);
            match workload {
                "deletes" => delete(&mut store, round * 200..(round + 1) * 200),
                "expiry" => store.expire(round + 1),
                _ => {}
            }
            loop {
                let files = checkpoint(&mut store);
                assert!(size_of_files(&files) <= 2 * live_bytes, "{workload}, round {round}");
                written.extend(files.iter().map(|listed| (listed.file.id(), listed.file.size())));
                if !store.step(Activity::Merge) {
                    break;
                }
            }
        }
        assert!(written.values().sum::<u64>() <= 4 * 4 * live_bytes, "{workload}: write amplification");
    }
}

#[test]
fn writes_that_outpace_a_merge_of_garbage_are_backpressured() {
    let mut store = RunStore::stepped(memory(1 << 30), Uploader::default(), 4 << 10);
    put(&mut store, 0..2_000, VALUE, NEVER);
    settle(&mut store);
    let live_bytes = store.stored_bytes();

    for round in 0..100 {
        let first = round * 100 % 2_000;
        put(&mut store, first..first + 100, VALUE, NEVER);
        checkpoint(&mut store);
        while store.step(Activity::Merge) && store.backpressure_cause().is_some() {}
        assert!(store.stored_bytes() <= 2 * live_bytes, "round {round}");
    }
}

#[test]
fn one_tombstone_frees_a_huge_value_and_an_emptied_store_has_no_files() {
    let mut store = new_store();
    put(&mut store, 0..1_000, VALUE, 10);
    put(&mut store, -1..0, &vec![0; 1 << 20], NEVER);
    settle(&mut store);
    delete(&mut store, -1..0);
    settle(&mut store);
    assert!(size_of_files(&checkpoint(&mut store)) < 300_000);

    store.expire(10);
    settle(&mut store);
    assert!(store.is_empty());
    assert_eq!(store.memory_bytes(), 0);
}

#[test]
fn small_state_is_one_file_in_memory_that_is_written_only_after_a_change() {
    let mut store = RunStore::new(memory(1 << 30), Uploader::default());
    for _ in 0..10 {
        put(&mut store, 0..50, VALUE, NEVER);
        let files = checkpoint(&mut store);
        assert_eq!((files.len(), store.disk_bytes()), (1, 0));
        assert_eq!(ids(&checkpoint(&mut store)), ids(&files));
    }
}

#[test]
fn slow_uploads_backpressure_the_task_but_no_checkpoint_lists_a_merge_in_flight() {
    let uploads = Arc::new(SlowUploads::default());
    let mut store = RunStore::new(memory(1 << 30), Uploader(Some(uploads.clone())));
    let cancelled = || Err(OperatorError::recoverable("cancelled"));
    let mut count = 0;
    while store.wait_for_room(cancelled).is_ok() {
        assert!(count < 1_000, "the number of runs is unbounded");
        put(&mut store, count..count + 1, VALUE, NEVER);
        assert!(checkpoint(&mut store).iter().all(|listed| !listed.file.is_upload_pending()));
        count += 1;
    }
    assert!(store.backpressure_cause().unwrap().contains("execution.checkpointing.dir"));

    store.set_uploader(Uploader::default());
    uploads.0.lock().drain(..).for_each(|file| file.set_upload_pending(false));
    store.wait_for_room(|| Ok(())).unwrap();
    assert_eq!(count_found(&store, 0..count, VALUE), Ok(count as usize));
}

#[test]
fn lagging_flushes_backpressure_the_task_and_name_the_disk() {
    let mut store = new_store();
    for _ in 0..3 {
        assert_eq!(store.backpressure_cause(), None);
        put(&mut store, 0..1, VALUE, NEVER);
        store.flush();
    }
    assert!(store.backpressure_cause().unwrap().contains("io.tmp.dirs"));
}

#[test]
fn unusable_directory_fails_no_write_merge_or_restore() {
    let memory = Arc::new(StateMemory::new(1 << 16, "/dev/null/spill"));
    let mut store = RunStore::stepped(memory, Uploader::default(), 16 << 10);
    for round in 0..12 {
        put(&mut store, 0..300, &[round; 100], NEVER);
        settle(&mut store);
    }
    assert_eq!((store.wait_for_room(|| Ok(())), store.entry_count()), (Ok(()), 300));
    assert!(store.check_disk().unwrap_err().is_spill_failure());

    let (mut remote, _) = restore_remotely(&checkpoint(&mut store), |_| ());
    store.clear();
    store.restore(&checkpoint(&mut remote)).unwrap();
    store.reader().download().unwrap();
    assert!(checkpoint(&mut store).iter().all(|listed| listed.file.is_local()));
    assert_eq!(count_found(&store, 0..300, &[11; 100]), Ok(300));
}

#[test]
fn disk_limit_covers_all_live_files_of_one_job() {
    let process = memory(1 << 16);
    let job = process.for_job(StateLimits { memory_bytes: None, disk_bytes: Some(150_000) });
    let fill = |memory: &Arc<StateMemory>| {
        let mut store = RunStore::stepped(memory.clone(), Uploader::default(), 16 << 10);
        put(&mut store, 0..400, VALUE, NEVER);
        checkpoint(&mut store);
        store.wait_for_room(|| Ok(())).map(|()| store)
    };
    drop(fill(&job).unwrap());
    let _first = fill(&job).unwrap();
    let error = fill(&job).unwrap_err();
    assert!(!error.is_recoverable() && error.to_string().contains(DISK_LIMIT_KEY), "{error}");
    fill(&process).unwrap();

    crate::spill::limits::DiskQuota::set_current(job.disk_quota());
    let scratch = SpilledRows::new(job.directory()).add(0, 1, 0, |out| out.push(0, &[0; 100_000]));
    crate::spill::limits::DiskQuota::set_current(None);
    assert_eq!(scratch, Err(error));
}

#[test]
fn job_whose_threads_all_hang_does_not_delay_the_download_of_another() {
    let process = memory(1 << 30);
    let hanging_job = process.for_job(StateLimits::default());
    let releases = occupy_download_threads(&hanging_job);

    let mut original = new_store();
    put(&mut original, 0..10, VALUE, NEVER);
    let (mut remote, _) = restore_remotely(&checkpoint(&mut original), |_| ());
    let files = checkpoint(&mut remote);
    let mut store = RunStore::new(process.for_job(StateLimits::default()), Uploader::default());
    store.restore(&files).unwrap();

    let deadline = Instant::now() + Duration::from_secs(120);
    while !files[0].file.is_local() {
        assert!(Instant::now() < deadline, "the download waits for the other job");
        std::thread::sleep(Duration::from_millis(1));
    }
    drop(releases);
}

#[test]
fn snapshots_and_reads_are_exact_while_background_threads_flush_and_merge() {
    let mut store = RunStore::new(memory(1 << 19), Uploader::default());
    let mut checks = Vec::new();
    for round in 0..streamkeeper_test_rounds::count(100, 5_000) as i64 {
        let value = round.to_le_bytes().repeat(40);
        let live = round * 20..round * 20 + 100;
        delete(&mut store, live.start - 20..live.start);
        put(&mut store, live.clone(), &value, NEVER);
        store.wait_for_room(|| Ok(())).unwrap();
        assert_eq!(count_found(&store, live.start - 200..live.end, &value), Ok(100));

        if round % 10 == 0 {
            let snapshot = store.snapshot();
            checks.push(std::thread::spawn(move || {
                let mut restored = new_store();
                restored.restore(&snapshot.files().unwrap()).unwrap();
                assert_eq!(count_found(&restored, live.start - 500..live.end + 500, &value), Ok(100));
            }));
        }
    }
    drop(store);
    checks.into_iter().for_each(|check| check.join().unwrap());
}

#[test]
fn appends_are_not_garbage_and_are_merged_sooner_once_the_store_is_read() {
    let mut store = RunStore::stepped(memory(8 << 20), Uploader::default(), 16 << 10);
    put(&mut store, 0..1_500, VALUE, NEVER);
    let mut written_ids = ids(&checkpoint(&mut store));
    for _ in 1..8 {
        let mut batch = WriteBatch::default();
        (0..1_500).for_each(|number| batch.append_with(key(number), |value| value.extend(VALUE)));
        store.write(batch);
        store.flush_if_large();
        written_ids.extend(ids(&checkpoint(&mut store)));
        settle(&mut store);
    }
    let listed_ids = ids(&checkpoint(&mut store));
    assert!(written_ids.iter().all(|id| listed_ids.contains(id)));

    assert_eq!(count_found(&store, 0..2_000, &VALUE.repeat(8)), Ok(1_500));
    settle(&mut store);
    assert_eq!(store.entry_count(), 1_500);
    assert_eq!(count_found(&store, 0..2_000, &VALUE.repeat(8)), Ok(1_500));
}

/// Checkpoint storage in a local directory.
#[cfg(target_os = "linux")]
#[derive(Debug)]
struct Staging(tempfile::TempDir);

#[cfg(target_os = "linux")]
impl UploadQueue for Staging {
    fn push(&self, _: &SharedFile) {}

    fn staging_directory(&self) -> Option<std::path::PathBuf> {
        Some(self.0.path().into())
    }
}

/// A fully cached store of 5,000 keys, and the path at which a checkpoint has linked its only file.
#[cfg(target_os = "linux")]
fn store_with_linked_file() -> (RunStore, std::path::PathBuf) {
    let staging = Arc::new(Staging(tempfile::tempdir().unwrap()));
    let path = staging.0.path().join("file");
    let mut store = RunStore::stepped(memory(1 << 30), Uploader(Some(staging)), 4 << 20);
    store.set_fully_cached(true);
    put(&mut store, 0..5_000, VALUE, NEVER);

    let [listed] = &checkpoint(&mut store)[..] else { panic!("one file") };
    assert_eq!(listed.file.content().link(&path).unwrap(), crc32fast::hash(&content(listed)));
    (store, path)
}

#[test]
#[cfg(target_os = "linux")]
fn staged_file_is_copied_to_the_spill_directory_once_entries_leave_memory() {
    let (mut store, path) = store_with_linked_file();
    assert!(!store.step(Activity::Download));
    store.set_fully_cached(false);
    assert!(store.step(Activity::Download));

    std::fs::write(path, "").unwrap();
    assert_eq!(count_found(&store, 0..5_000, VALUE).unwrap(), 5_000);
}

#[test]
#[cfg(target_os = "linux")]
fn corrupt_staged_file_asks_for_a_rewrite_instead_of_failing_the_task() {
    for is_truncated in [true, false] {
        let (mut store, path) = store_with_linked_file();
        assert!(!store.needs_rewrite());
        let size = std::fs::metadata(&path).unwrap().len() as usize;
        std::fs::write(path, vec![0; size - usize::from(is_truncated)]).unwrap();
        assert_eq!(store.needs_rewrite(), is_truncated);

        delete(&mut store, 0..4_000);
        settle(&mut store);
        store.wait_for_room(|| Ok(())).unwrap();
        assert!(store.needs_rewrite());
        store.clear();
        assert!(!store.needs_rewrite());
    }
}
