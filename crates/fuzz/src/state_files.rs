//! The fuzz target for the files of keyed state.

use std::sync::Arc;

use bytes::Bytes;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::shared_file::{ListedFile, SharedFile, Uploader};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::spill::runs::{KeyRange, OwnedKey, RunStore};

use crate::split_messages;

const FILE_NAME: &str = "chk-1/fuzzed";

/// Restores and reads a file. The first message holds its attributes, and the others are its blocks and its
/// trailer, without their checksums.
pub(crate) fn state_file(data: &[u8]) {
    let messages = split_messages(data);
    let attributes = messages[0].as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let mut content = Vec::new();
    for part in &messages[1..] {
        content.extend_from_slice(&crc32fast::hash(part).to_le_bytes());
        content.extend_from_slice(part);
    }

    let content = Arc::new(Bytes::from(content));
    let file = SharedFile::restored(content.clone(), FILE_NAME.to_owned());
    file.set_local(content);
    if let Err(error) = read_all(ListedFile { file, key_groups: 0..128, rows: 0, attributes }) {
        assert!(error.to_string().contains(FILE_NAME), "{error}");
    }
}

fn read_all(file: ListedFile) -> OperatorResult<()> {
    let memory = Arc::new(StateMemory::new(usize::MAX, std::env::temp_dir()));
    let mut store = RunStore::new(memory, Uploader::default());
    store.restore(&[file])?;

    let mut keys = vec![OwnedKey::default()];
    let mut range = KeyRange::all();
    while !range.is_empty() {
        store.scan(&mut range, 0, |entry| {
            keys.push(entry.key.into());
            Ok(())
        })?;
    }
    store.get(&Vec::from_iter(keys.iter().map(OwnedKey::as_key)), |index, entry| {
        assert_eq!(entry.key, keys[index].as_key());
        Ok(())
    })?;

    store.retain(&(0..2))?;
    store.get(&Vec::from_iter(keys.iter().map(OwnedKey::as_key)), |_, _| Ok(()))
}
