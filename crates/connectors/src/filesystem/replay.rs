//! Lets a backfill read monitored files in the order in which the job found them. Names and modification times do
//! not show that order, so each share [records it](super::shares::ArrivalOrder).
//!
//! The backfill starts with the job's shares, and with all files queued in them. So each watermark follows the same
//! files as before, and the order is still on record after the takeover.
//!
//! Invariant: if the recorded order is incomplete, and the result depends on it, [`find_gap`] reports that.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::file::files::InputFile;
use streamkeeper_formats::file::zip;

use super::relocation::root;
use super::shares::{FileNameHash, FileShare, name_hash};
use super::source::{FileEnumeratorState, FileRange, FileSource, Selection, encode_split};

/// Whether files are read as they arrive. A bounded read and a changelog follow the names of the files instead.
pub(super) fn has_arrival_order(selection: &Selection) -> bool {
    selection.interval.is_some() && !selection.is_changelog
}

type FilesByName<'a> = HashMap<FileNameHash, &'a InputFile>;

/// Whether the files of a share from another directory are among `files`. Equal names alone do not show that.
fn has_moved(share: &FileShare, files: &FilesByName<'_>) -> bool {
    let mut namesakes =
        share.tails.iter().filter_map(|(name, tail)| tail.version.as_ref().zip(files.get(name)));
    namesakes.next().is_some_and(|(version, file)| matches!(version.is_current(&file.path), Ok(true)))
}

/// When a job has read a file.
struct Arrival {
    path: PathBuf,
    found_ms: Timestamp,
    grown_ms: Option<Timestamp>,
}

/// A table's present files, by what one source of a job has recorded about them.
#[derive(Default)]
struct Recording {
    share_count: u32,
    /// Whether the source has read the table's present directory.
    has_same_root: bool,
    /// The files that an earlier release has found, in the order of their names. They precede the `ordered` ones.
    unordered: Vec<PathBuf>,
    /// The files that the source has found, in that order.
    ordered: Vec<Arrival>,
    /// The files that the source had not found at its checkpoint, in the order of their names.
    unknown: Vec<PathBuf>,
}

impl Recording {
    /// The recording of the source that has read these files. Its table may have had another name or directory.
    fn find(root: &Path, files: &[InputFile], sources: &[SourceProgress]) -> OperatorResult<Option<Self>> {
        let files: FilesByName<'_> = files.iter().map(|file| (name_hash(root, &file.path), file)).collect();
        let mut recordings = Vec::new();
        for source in sources {
            let shares = source.splits.iter().filter_map(|split| FileShare::of(split).transpose());
            let mut shares = shares.collect::<OperatorResult<Vec<FileShare>>>()?;
            shares.sort_by_key(|share| share.number);
            if shares.iter().any(|share| share.root == root || has_moved(share, &files)) {
                recordings.push(Self::new(root, files.clone(), &shares));
            }
        }
        Ok(recordings.into_iter().min_by_key(|recording| (!recording.has_same_root, recording.unknown.len())))
    }

    fn new(root: &Path, mut unmatched: FilesByName<'_>, shares: &[FileShare]) -> Self {
        let mut recording = Self::default();
        for share in shares {
            recording.share_count = share.of;
            recording.has_same_root = share.root == root;
            for (name, found_ms) in share.arrivals() {
                let Some(InputFile { path, .. }) = unmatched.remove(&name) else { continue };
                let grown_ms = share.order.grown_ms.get(&name).copied();
                match found_ms {
                    Some(found_ms) => {
                        recording.ordered.push(Arrival { path: path.clone(), found_ms, grown_ms })
                    }
                    None => recording.unordered.push(path.clone()),
                }
            }
        }

        recording.unknown.extend(unmatched.into_values().map(|file| file.path.clone()));
        recording.unknown.sort();
        recording.unordered.sort();
        // The sort is stable, so the files of one listing stay in the order of their share.
        recording.ordered.sort_by_key(|arrival| arrival.found_ms);
        recording
    }

    /// All files in the order in which a backfill reads them, each with a time that preserves this order.
    fn into_sequence(self, root: &Path) -> OperatorResult<Vec<(PathBuf, Timestamp)>> {
        let first_ms = self.ordered.first().map_or(Timestamp::MIN, |arrival| arrival.found_ms);
        let last_ms = self.ordered.last().map_or(0, |arrival| arrival.found_ms);

        // An unknown file has arrived since the checkpoint, unless it is old and the job's path has excluded it.
        let mut earlier = self.unordered;
        let mut later = Vec::new();
        for (times, path) in FileTimes::read(root, &self.unknown)?.into_iter().zip(self.unknown) {
            if times.changed_ms < first_ms {
                earlier.push(path);
            } else {
                later.push((path, times.changed_ms.max(last_ms + 1)));
            }
        }
        earlier.sort();
        later.sort_by_key(|(_, changed_ms)| *changed_ms);

        let mut sequence = Vec::from_iter(earlier.into_iter().zip(Timestamp::MIN..));
        sequence.extend(self.ordered.into_iter().map(|arrival| (arrival.path, arrival.found_ms)));
        sequence.extend(later);
        Ok(sequence)
    }
}

/// The times that the file system stores for a file.
struct FileTimes {
    modified_ms: Timestamp,
    /// The time of the inode's last change, which a rename updates too. An object has only one time.
    changed_ms: Timestamp,
}

impl FileTimes {
    fn read(root: &Path, files: &[PathBuf]) -> OperatorResult<Vec<Self>> {
        let failed = |error| OperatorError::io(format!("cannot list {}", root.display()), &error);
        // One listing is faster than a request for each of many objects.
        let objects: HashMap<_, _> = match is_remote(root) && files.len() > 1 {
            true => disk::all_below(root).map_err(failed)?.into_iter().collect(),
            false => HashMap::new(),
        };

        let mut times = Vec::new();
        for file in files {
            let path = zip::stored_at(file);
            if is_remote(path) {
                let modified = match objects.get(path) {
                    Some(object) => object.modified,
                    None => disk::about(path).map_err(failed)?.modified,
                };
                let age = modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
                let modified_ms = age.as_millis() as Timestamp;
                times.push(Self { modified_ms, changed_ms: modified_ms });
            } else {
                let metadata = std::fs::metadata(path).map_err(failed)?;
                times.push(Self {
                    modified_ms: metadata.mtime() * 1000 + metadata.mtime_nsec() / 1_000_000,
                    changed_ms: metadata.ctime() * 1000 + metadata.ctime_nsec() / 1_000_000,
                });
            }
        }
        Ok(times)
    }
}

/// The state of an enumerator whose shares hold all present files, in the order in which one of `sources` found them.
/// Returns `None` if none of them has monitored these files.
pub(super) fn enumerator_state(
    source: &FileSource,
    sources: &[SourceProgress],
) -> OperatorResult<Option<Vec<u8>>> {
    let root = root(&source.path);
    let Some(recording) = Recording::find(&root, &source.list()?, sources)? else { return Ok(None) };

    let of = recording.share_count;
    let mut shares = Vec::from_iter((0..of).map(|number| FileShare {
        number,
        of,
        root: root.clone(),
        ..FileShare::default()
    }));
    for (path, found_ms) in recording.into_sequence(&root)? {
        let name = name_hash(&root, &path);
        if let Some(share) = shares.iter_mut().find(|share| share.owns(&name)) {
            share.record(name, found_ms);
            share.open.push(encode_split(&FileRange::whole(path))?.payload);
        }
    }

    shares.iter_mut().for_each(|share| share.order.is_replaying = source.depends_on_arrival_order);
    let splits = shares.iter().map(FileShare::to_split).collect::<OperatorResult<_>>()?;
    let state = serde_json::to_vec(&FileEnumeratorState::Splits(splits));
    state.map(Some).map_err(|error| OperatorError::fatal(format!("cannot serialize the splits: {error}")))
}

/// Describes why a backfill cannot repeat the order in which the job has read the files at `path`, if it cannot.
pub(super) fn find_gap(
    path: &Path,
    selection: &Selection,
    sources: &[SourceProgress],
) -> OperatorResult<Option<String>> {
    if !has_arrival_order(selection) {
        return Ok(None);
    }
    let root = root(path);
    let files = selection.list(path).map_err(OperatorError::fatal)?;
    let Some(recording) = Recording::find(&root, &files, sources)? else { return Ok(None) };

    // Files that have arrived in the order of their names were read in that order, however they were listed.
    let times = FileTimes::read(&root, &recording.unordered)?;
    if !(times.is_sorted_by_key(|times| times.modified_ms)
        && times.is_sorted_by_key(|times| times.changed_ms))
    {
        return Ok(Some(format!(
            "the result depends on the order of the files in {}, which an earlier release has not recorded, and \
             their names are in another order than their times",
            root.display()
        )));
    }

    // A backfill reads each file as a whole. Within one interval, the order of a job's reads is a matter of chance.
    let interval_ms = selection.interval.unwrap_or_default().as_millis() as Timestamp;
    for (file, next) in recording.ordered.iter().zip(recording.ordered.iter().skip(1)) {
        if file.grown_ms > Some(next.found_ms.saturating_add(interval_ms)) {
            return Ok(Some(format!(
                "the result depends on the order of its rows, which cannot be repeated, because {} has grown \
                 after the job had read {}",
                file.path.display(),
                next.path.display()
            )));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use arrow::array::RecordBatch;
    use streamkeeper_dataflow::api::operator::OperatorContext;
    use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, SplitEnumerator};
    use streamkeeper_formats::csv::CsvOptions;
    use streamkeeper_test_rounds::{Random, seeds};

    use super::super::tests::{read_available, source};
    use super::*;

    const INTERVAL_MS: Timestamp = 1_000;

    /// The readers of a monitored table.
    struct Job {
        enumerator: Box<dyn SplitEnumerator>,
        readers: Vec<Box<dyn SourceReader<RecordBatch>>>,
    }

    impl Job {
        fn start(table: &FileSource, parallelism: usize, state: Option<&[u8]>) -> Self {
            let reader =
                |subtask| table.reader(&OperatorContext::detached("files", subtask, parallelism)).unwrap();
            let enumerator = table.enumerator(parallelism, state).unwrap();
            Self { enumerator, readers: (0..parallelism).map(reader).collect() }
        }

        fn backfill(table: &FileSource, parallelism: usize, progress: SourceProgress) -> Self {
            Self::start(table, parallelism, enumerator_state(table, &[progress]).unwrap().as_deref())
        }

        fn restore(table: &FileSource, parallelism: usize, progress: SourceProgress) -> Self {
            let mut job = Self::start(table, parallelism, progress.enumerator.as_deref());
            job.enumerator.add_splits_back(progress.splits);
            job
        }

        fn read(&mut self, now_ms: Timestamp) -> Vec<String> {
            let mut rows = Vec::new();
            for (subtask, reader) in self.readers.iter_mut().enumerate() {
                rows.extend(read_available(&mut **reader, &mut *self.enumerator, subtask, now_ms));
            }
            rows
        }

        /// Reads `count` batches in the first subtask.
        fn skip(&mut self, count: usize, now_ms: Timestamp) {
            let reader = &mut self.readers[0];
            let Assignment::Split(bundle) = self.enumerator.next_split(0) else { panic!("expected a split") };
            reader.add_split(bundle).unwrap();
            while let Some(split) = reader.found() {
                reader.add_split(split).unwrap();
            }
            let polls = std::iter::repeat_with(|| reader.poll(now_ms).unwrap());
            polls.filter(|poll| !matches!(poll, Poll::SplitEnd(_))).take(count).for_each(drop);
        }

        fn progress(&mut self) -> SourceProgress {
            let splits = self.readers.iter_mut().flat_map(|reader| reader.snapshot().unwrap()).collect();
            SourceProgress { table: None, enumerator: Some(self.enumerator.snapshot().unwrap()), splits }
        }
    }

    fn monitored(directory: &Path) -> FileSource {
        let mut table = source(directory, CsvOptions::default());
        table.selection.interval = Some(Duration::from_millis(INTERVAL_MS as u64));
        table
    }

    /// Writes a file with one row, and sets its modification time.
    fn write(path: &Path, row: &str, age: Duration) {
        std::fs::write(path, format!("x,{row}\n")).unwrap();
        let file = std::fs::File::options().append(true).open(path).unwrap();
        file.set_modified(SystemTime::now() - age).unwrap();
    }

    #[test]
    fn successive_backfills_read_files_in_their_original_order() {
        for seed in seeds(20, 2_000) {
            let mut random = Random(seed);
            let directory = tempfile::tempdir().unwrap();
            let mut path = directory.path().join("0");
            std::fs::create_dir(&path).unwrap();
            let mut job = Job::start(&monitored(&path), random.between(1, 4), None);
            let mut now_ms = 0;
            let mut expected = job.read(now_ms);

            for round in 1..4 {
                for _ in 0..random.between(1, 8) {
                    let name = match random.below(3) {
                        0 => format!("part-{}", expected.len()),
                        1 => format!("part-{}", 1_000 - expected.len()),
                        _ => format!("{:x}", random.bits()),
                    };
                    write(&path.join(&name), &name, Duration::from_secs(random.below(100_000) as u64));
                    now_ms += INTERVAL_MS;
                    assert_eq!(job.read(now_ms), [name.as_str()], "seed {seed}");
                    expected.push(name);
                }
                let progress = job.progress();

                // The last file arrives after the checkpoint, and the directory may move.
                expected.push(format!("-{round}"));
                write(&path.join(format!("-{round}")), &format!("-{round}"), Duration::from_secs(200_000));
                if random.one_in(3) {
                    let moved = directory.path().join(round.to_string());
                    std::fs::rename(std::mem::replace(&mut path, moved), &path).unwrap();
                }
                let table = monitored(&path);
                assert_eq!(find_gap(&path, &table.selection, std::slice::from_ref(&progress)).unwrap(), None);

                // The shadow job restarts in the middle, at another parallelism.
                now_ms = now_ms
                    .max(FileTimes::read(&path, &[path.join(format!("-{round}"))]).unwrap()[0].changed_ms);
                now_ms += INTERVAL_MS;
                let mut shadow = Job::backfill(&table, random.between(1, 4), progress);
                let skipped = random.below(expected.len());
                shadow.skip(skipped, now_ms);
                let mut shadow = Job::restore(&table, random.between(1, 4), shadow.progress());
                assert_eq!(shadow.read(now_ms), expected[skipped..], "seed {seed}");

                job = Job::restore(&table, random.between(1, 4), shadow.progress());
                assert!(job.read(now_ms).is_empty(), "seed {seed}");
            }
        }
    }

    #[test]
    fn file_that_grows_after_a_later_one_is_a_gap() {
        let directory = tempfile::tempdir().unwrap();
        let table = monitored(directory.path());
        let mut job = Job::start(&table, 1, None);
        let mut now_ms = 0;
        let mut gap_after = |name: &str, text: &str| {
            std::fs::write(directory.path().join(name), text).unwrap();
            now_ms += 2 * INTERVAL_MS;
            assert_eq!(job.read(now_ms).len(), 1);
            find_gap(&table.path, &table.selection, &[job.progress()]).unwrap()
        };

        assert_eq!(gap_after("b", "x,1\n"), None);
        assert_eq!(gap_after("b", "x,1\nx,2\n"), None);
        assert_eq!(gap_after("a", "x,3\n"), None);
        assert!(gap_after("b", "x,1\nx,2\nx,4\n").unwrap().contains("b has grown after"));
    }

    #[test]
    fn unrecorded_order_is_a_gap_unless_names_and_times_agree() {
        for (names, is_gap) in
            [(["part-08", "part-09", "part-10"], false), (["part-8", "part-9", "part-10"], true)]
        {
            let directory = tempfile::tempdir().unwrap();
            let table = monitored(directory.path());
            let mut share = FileShare { of: 1, root: table.path.clone(), ..FileShare::default() };
            for (name, age) in names.into_iter().zip([30, 20, 10]) {
                write(&table.path.join(name), name, Duration::from_secs(age));
                share.known.insert(0, name_hash(&table.path, &table.path.join(name)));
            }
            let progress =
                SourceProgress { table: None, enumerator: None, splits: vec![share.to_split().unwrap()] };

            let gap = find_gap(&table.path, &table.selection, std::slice::from_ref(&progress)).unwrap();
            assert_eq!(gap.is_some(), is_gap, "{gap:?}");
            if !is_gap {
                assert_eq!(Job::backfill(&table, 2, progress).read(0), names);
            }
        }
    }
}
