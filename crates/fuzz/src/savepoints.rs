//! The fuzz target for Apache Flink's savepoints.

use streamkeeper_flink_savepoint::{FlinkSavepoint, JobSource, StateFile};

use crate::split_messages;

/// Parses a savepoint whose `_metadata` is the first message. The other messages are state files, which are
/// matched by size.
pub(crate) fn flink_savepoint(data: &[u8]) {
    let messages = split_messages(data);
    let mut read_file = |file: &StateFile| {
        let same_size = messages[1..].iter().find(|message| message.len() as u64 == file.length);
        same_size.map(|message| message.to_vec()).ok_or_else(|| "the file is missing".to_owned())
    };
    let Ok(savepoint) = FlinkSavepoint::parse(messages[0], &mut read_file) else { return };
    for state in &savepoint.non_restored {
        assert!(!state.to_string().contains(char::is_control));
    }

    // The source reads all topics, so that no offset in the savepoint is dropped.
    let source = JobSource { name: "all", uid: "all", reads: Box::new(|_| true) };
    if let (Ok(assignment), [only]) = (savepoint.assign(&[source]), savepoint.kafka_sources.as_slice()) {
        assert_eq!(assignment.offsets.concat(), only.partitions);
        assert_eq!(assignment.non_restored, savepoint.non_restored);
    }
}
