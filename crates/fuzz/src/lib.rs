//! Fuzz targets for Streamkeeper's parsers. `run.sh` fuzzes them, and `cargo test` replays `corpus/TARGET`.
//!
//! A target accepts any bytes, and panics only if it has found a bug. Targets repair checksums and lengths that
//! would otherwise keep mutated inputs from reaching the parser.
//!
//! - `keeper`: ZooKeeper's wire protocol, files and SASL
//! - `formats`: CSV, JSON, Avro and protobuf, with the tables in `columns`
//! - `logs`: Kafka record batches and the MySQL binlog
//! - `security`: SCRAM, X.509 and key stores
//! - `cluster`: checkpoint manifests and RPC frames
//! - `savepoints`: Apache Flink's savepoints
//! - `state_files`: the sorted runs of keyed state

mod cluster;
mod columns;
mod formats;
mod keeper;
mod logs;
mod savepoints;
mod security;
mod state_files;

/// A function that checks one input.
pub type Target = fn(&[u8]);

/// All targets, by the name of their directory in `corpus`.
pub const TARGETS: [(&str, Target); 24] = [
    ("avro", formats::avro),
    ("avro_file", formats::avro_file),
    ("certificate", keeper::certificate),
    ("csv", formats::csv),
    ("first_bytes", keeper::first_bytes),
    ("flink_savepoint", savepoints::flink_savepoint),
    ("json", formats::json),
    ("json_changelog", formats::json_changelog),
    ("kafka_records", logs::kafka_records),
    ("key_store", security::key_store),
    ("log_file", keeper::log_file),
    ("manifest", cluster::manifest),
    ("mysql_binlog", logs::mysql_binlog),
    ("protobuf", formats::protobuf),
    ("requests", keeper::requests),
    ("rpc", cluster::rpc),
    ("sasl", keeper::sasl),
    ("scram", security::scram),
    ("snapshot", keeper::snapshot),
    ("snapshot_stream", keeper::snapshot_stream),
    ("state_file", state_files::state_file),
    ("transactions", keeper::transactions),
    ("x509", security::x509),
    ("zoo_cfg", keeper::zoo_cfg),
];

/// Splits an input into messages at a separator. Length prefixes are not used, because the fuzzer's
/// insertions and deletions would invalidate them.
fn split_messages(mut data: &[u8]) -> Vec<&[u8]> {
    const SEPARATOR: &[u8] = b"<|>";
    let mut messages = Vec::new();
    while let Some(end) = data.windows(SEPARATOR.len()).position(|window| window == SEPARATOR) {
        messages.push(&data[..end]);
        data = &data[end + SEPARATOR.len()..];
    }
    messages.push(data);
    messages
}

/// Writes an input to a temporary file, for a parser that takes a path.
fn temporary_file(data: &[u8]) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, data).expect("a writable file");
    file
}

/// Panics unless each column has `rows` rows and satisfies Arrow's invariants, such as valid UTF-8.
fn assert_valid(columns: &[arrow::array::ArrayRef], rows: usize) {
    for column in columns {
        assert_eq!(column.len(), rows);
        column.to_data().validate_full().expect("a valid array");
    }
}
