use super::*;
use crate::backend::store::captured;
use crate::base::error::OperatorResult;
use crate::data::batch::Records;
use crate::data::key_group::{KeySelector, hash_i64};
use crate::snapshot::entry::StateKind;
use crate::snapshot::manifest::tests::manifest;
use crate::snapshot::parts::PART_BYTES;
use crate::snapshot::state::{RestoredState, for_final_checkpoint};

#[test]
fn only_selected_state_is_read() {
    let directory = tempfile::tempdir().expect("temp dir");
    let storage = CheckpointStorage::directory(directory.path(), "l").expect("a directory");
    let frames: Vec<u16> = (0..8).collect();
    let write: SnapshotFn = Box::new(move |writer| {
        for group in frames {
            writer.keyed("rows", "f", group, vec![group as u8; PART_BYTES]);
        }
        Ok(())
    });
    let states = storage.write_state(1, "w", vec![("op".into(), write)]).expect("the state is written");
    assert_eq!(states.len(), 8);
    let manifest = Manifest { checkpoint: 1, states, ..manifest() };
    storage.write_manifest(&manifest).expect("the manifest is written");
    let object = directory.path().join("l/chk-1/state-w");
    // Corruption is not detected in state that is not read.
    let mut bytes = std::fs::read(&object).expect("the data is readable");
    bytes[0] ^= 1;
    std::fs::write(&object, &bytes).expect("the write succeeds");
    let wanted = |entry: &StateEntry| entry.key_groups.0 >= 5;
    let restored = storage.read_where(1, wanted).expect("the data is readable");
    let groups: Vec<u16> = restored.segments.iter().flat_map(|s| s.frames.iter().map(|(g, _)| *g)).collect();
    assert_eq!(groups, [5, 6, 7]);
    assert!(storage.read(1).expect_err("the data is corrupt").to_string().contains("checksum"));
    let manifest = storage.manifest(1).expect("the manifest is readable");
    let parts: Vec<bool> = storage.parts(&manifest, |_| true).map(|part| part.is_ok()).collect();
    assert_eq!(parts, [false, true, true, true, true, true, true, true]);
    std::fs::write(&object, &bytes[..bytes.len() - 1]).expect("the write succeeds");
    assert!(
        storage.read_where(1, wanted).expect_err("the file is truncated").to_string().contains("truncated")
    );
}

#[test]
fn lazy_read_is_fatal_on_corruption_and_recoverable_on_a_missing_file() {
    let directory = tempfile::tempdir().expect("temp dir");
    let storage = Arc::new(CheckpointStorage::directory(directory.path(), "l").expect("a directory"));
    let write: SnapshotFn = Box::new(|writer| {
        (0..3).for_each(|group| writer.keyed("rows", "f", group, vec![0; PART_BYTES]));
        Ok(())
    });
    let states = storage.write_state(1, "w", vec![("op".into(), write)]).expect("the state is written");
    storage
        .write_manifest(&Manifest { checkpoint: 1, states, ..manifest() })
        .expect("the manifest is written");
    let object = directory.path().join("l/chk-1/state-w");
    let mut bytes = std::fs::read(&object).expect("the data is readable");
    bytes[100] ^= 1;
    std::fs::write(&object, &bytes).expect("the write succeeds");
    let opened = storage.read_parts(1, |_| true, Some(&storage)).expect("no state is read yet");
    let restored =
        RestoredState::share(opened.segments.iter(), 0, 1, |_| true).expect("the fingerprints match");
    let read = |groups| -> OperatorResult<Vec<u16>> {
        restored.of(&groups).keyed("rows", "f")?.map(|frame| Ok(frame?.0)).collect()
    };
    assert_eq!(read(1..3), Ok(vec![1, 2]));
    let damaged = read(0..1).expect_err("the data is corrupt");
    assert!(!damaged.is_recoverable() && damaged.to_string().contains("chk-1/state-w"), "{damaged}");
    std::fs::remove_file(&object).expect("the file is removed");
    assert!(read(1..2).expect_err("the file is missing").is_recoverable());
}

#[test]
fn large_state_is_flushed_incrementally_without_splitting_key_groups() {
    struct ByKey;
    type Texts = Records<(i64, String)>;
    impl KeySelector<Texts> for ByKey {
        fn hash(&self, batch: &Texts, hashes: &mut Vec<u64>) -> OperatorResult<()> {
            hashes.clear();
            hashes.extend(batch.values.iter().map(|(key, _)| hash_i64(*key)));
            Ok(())
        }
    }
    let directory = tempfile::tempdir().expect("temp dir");
    let storage = CheckpointStorage::directory(directory.path(), "l").expect("a directory");
    let values: Vec<_> = (0..100i64).map(|key| (key % 50, "long ".repeat(50_000))).collect();
    let rows = values.clone();
    let rows = captured("rows", "f".into(), ByKey, || Ok(vec![Records::new(rows, vec![0; 100])]));
    let write: SnapshotFn = Box::new(|writer| {
        rows(writer, 128)?;
        assert!(
            writer.buffered_segments().iter().all(|state| state.frames.len() < 25),
            "frames are flushed incrementally"
        );
        Ok(())
    });
    let states = storage.write_state(1, "w", vec![("op".into(), write)]).expect("the state is written");
    assert!(states.len() > 3 && states.iter().map(|state| state.rows).sum::<Option<u64>>() == Some(100));
    assert!(states.is_sorted_by(|a, b| a.key_groups.1 < b.key_groups.0), "{states:?}");
    storage
        .write_manifest(&Manifest { checkpoint: 1, states, ..manifest() })
        .expect("the manifest is written");
    let restored = storage.read(1).expect("the data is readable");
    let restored =
        RestoredState::share(restored.segments.iter(), 0, 1, |_| true).expect("the fingerprints match");
    let mut found: Vec<_> = restored
        .rows::<Texts>("rows", "f")
        .expect("the state is readable")
        .flat_map(|rows| rows.expect("the state is readable").values)
        .collect();
    found.sort();
    assert!(
        found.iter().map(|(key, _)| *key).eq((0..50).flat_map(|key| [key, key])) && found[0] == values[0]
    );
}

#[test]
fn final_checkpoint_has_keyed_state_only_in_durable_storage() {
    let directory = tempfile::tempdir().expect("temp dir");
    let kinds = |storage: CheckpointStorage| {
        let write: SnapshotFn = Box::new(|writer| {
            writer.keyed("rows", "f", 0, vec![1]);
            writer.complete("rows")?;
            writer.list("items", "f", vec![1]);
            Ok(())
        });
        let write = vec![("op".into(), for_final_checkpoint(write))];
        let states = storage.write_state(1, "w", write).expect("the state is written");
        states.into_iter().map(|state| state.kind).collect::<Vec<_>>()
    };
    assert_eq!(kinds(CheckpointStorage::in_memory("l").expect("in-memory storage")), [StateKind::List]);
    let durable = CheckpointStorage::directory(directory.path(), "l").expect("a directory");
    assert_eq!(kinds(durable), [StateKind::Keyed, StateKind::List]);
}

#[test]
fn in_memory_storage_retains_each_writers_parts_until_deleted() {
    let storage = CheckpointStorage::in_memory("l").expect("in-memory storage");
    let write = |writer: &str, value: u8| {
        let write: SnapshotFn = Box::new(move |writer| {
            (0..3).for_each(|group| writer.keyed("rows", "f", group, vec![value; PART_BYTES]));
            Ok(())
        });
        storage.write_state(1, writer, vec![("op".into(), write)]).expect("the state is written")
    };
    let mine = write("w", 1);
    let others = write("w2", 2);
    assert_eq!((mine.len(), others.len()), (3, 3));
    let read = |states: &[StateEntry]| {
        storage.write_manifest(&Manifest { checkpoint: 1, states: states.to_vec(), ..manifest() })?;
        storage.read(1)
    };
    read(&[mine.clone(), others.clone()].concat()).expect("the data is readable");
    storage.delete_state(1, "w");
    assert!(mine.iter().all(|state| read(std::slice::from_ref(state)).is_err()));
    let segments = read(&others).expect("the other writer's state remains").segments;
    assert!(segments.iter().flat_map(|state| &state.frames).all(|(_, bytes)| bytes[0] == 2));
}

#[test]
fn state_is_found_with_special_characters_in_writer_and_directory_names() {
    let directory = tempfile::tempdir().expect("temp dir");
    let root = directory.path().join("Prüfung #1 [50%]");
    let storage = CheckpointStorage::directory(&root, "l").expect("a directory");
    let write = || -> Vec<(String, SnapshotFn)> {
        let snapshot: SnapshotFn = Box::new(|writer| {
            writer.keyed("rows", "f", 3, vec![7]);
            Ok(())
        });
        vec![("op".into(), snapshot)]
    };
    let states = storage.write_state(1, "tm [1]/ü", write()).expect("the state is written");
    assert_eq!(states[0].object, "chk-1/state-tm__1___");
    let written = root.join("l/chk-1/state-tm__1___");
    let read = |object: &str| {
        let states = states.iter().map(|state| StateEntry { object: object.into(), ..state.clone() });
        storage.write_manifest(&Manifest { checkpoint: 1, states: states.collect(), ..manifest() })?;
        storage.read(1)
    };
    read("chk-1/state-tm__1___").expect("the data is readable");
    let absolute = written.display().to_string();
    read(&absolute).expect("another job refers to the file by its absolute path");
    // Older releases wrote the percent-encoded file name.
    std::fs::rename(&written, root.join("l/chk-1/state-tm%5B1%5D")).expect("the rename succeeds");
    read("chk-1/state-tm[1]").expect("a writer's name was encoded");
    read(&absolute.replace("tm__1___", "tm[1]")).expect("the encoded name is also found by absolute path");
    let elsewhere = FilePath::new("/")
        .join(Path::from(root.join("l/chk-1/imported-0").to_str().expect("UTF-8")).as_ref());
    std::fs::create_dir_all(elsewhere.parent().expect("a directory")).expect("the directory is created");
    std::fs::rename(root.join("l/chk-1/state-tm%5B1%5D"), elsewhere).expect("the rename succeeds");
    read("chk-1/imported-0").expect("an older import encoded the directory name");
    assert!(read("chk-1/imported-1").expect_err("the file is missing").to_string().contains("missing"));
}

/// Copies a recorded checkpoint into the checkpoint chain `l`. The first one is a base, and the two others
/// add a delta each. Their writer no longer exists.
fn copy_recorded_checkpoint(directory: &FilePath, checkpoint: CheckpointId) {
    let name = format!("chk-{checkpoint}");
    let source = FilePath::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/deltas").join(&name);
    let target = directory.join("l").join(&name);
    std::fs::create_dir_all(&target).expect("the directory is created");
    for file in ["_metadata", "state-w"] {
        std::fs::copy(source.join(file), target.join(file)).expect("the file is copied");
    }
}

#[test]
fn legacy_deltas_are_restored_and_their_files_are_retained_while_referenced() {
    let directory = tempfile::tempdir().expect("temp dir");
    let storage = CheckpointStorage::directory(directory.path(), "l").expect("a directory");
    let files = || {
        let mut files: Vec<String> = Vec::new();
        for checkpoint in
            std::fs::read_dir(directory.path().join("l")).expect("the directory is readable").flatten()
        {
            for file in std::fs::read_dir(checkpoint.path()).expect("the directory is readable").flatten() {
                let path = [checkpoint.file_name(), file.file_name()];
                files.push(path.map(|name| name.to_string_lossy().into_owned()).join("/"));
            }
        }
        files.sort_unstable();
        files
    };
    copy_recorded_checkpoint(directory.path(), 1);
    copy_recorded_checkpoint(directory.path(), 2);
    storage.delete_but_for(&[1], [2].into_iter(), true);
    assert_eq!(files(), ["chk-1/state-w", "chk-2/_metadata", "chk-2/state-w"]);
    copy_recorded_checkpoint(directory.path(), 3);
    storage.delete_but_for(&[2], [3].into_iter(), true);
    let restored = storage.read(3).expect("the data is readable");
    let restored =
        RestoredState::share(restored.segments.iter(), 0, 1, |_| true).expect("the fingerprints match");
    let first = |state: &RestoredState| -> Vec<u8> {
        let frames = state.keyed("rows", "f").expect("the state is readable");
        frames.map(|frame| frame.expect("the frame is intact").1[0]).collect()
    };
    assert_eq!(first(&restored), [1]);
    assert_eq!(restored.legacy_deltas().map(first).collect::<Vec<_>>(), [[2], [3]]);
    // Nothing is deleted while a retained manifest is unreadable, because it may refer to any file.
    let metadata = directory.path().join("l/chk-3/_metadata");
    let text = std::fs::read(&metadata).expect("the data is readable");
    assert_eq!(storage.manifest(3).expect("a manifest").encode().expect("plain data").as_bytes(), text);
    std::fs::write(&metadata, "damaged").expect("the write succeeds");
    storage.delete_but_for(&[2], [3].into_iter(), true);
    assert_eq!(files().len(), 4);
    std::fs::write(&metadata, text).expect("the write succeeds");
    let write: SnapshotFn = Box::new(|writer| {
        writer.keyed("rows", "f", 3, vec![4]);
        Ok(())
    });
    let states = storage.write_state(4, "w", vec![("op".into(), write)]).expect("the state is written");
    let full = Manifest { checkpoint: 4, states, ..manifest() };
    storage.write_manifest(&full).expect("the manifest is written");
    storage.delete_but_for(&[3], [4].into_iter(), true);
    assert_eq!(files(), ["chk-4/_metadata", "chk-4/state-w"], "unreferenced files are deleted");
    storage.write_manifest(&Manifest { checkpoint: 5, ..full }).expect("the manifest is written");
    storage.delete_one(5).expect("the checkpoint is deleted");
    assert_eq!(files(), ["chk-4/_metadata", "chk-4/state-w"], "the shared file remains");
    storage.delete_one(4).expect("the checkpoint is deleted");
    assert!(!directory.path().join("l").exists());
}
