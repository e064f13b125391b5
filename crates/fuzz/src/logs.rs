//! Fuzz targets for Kafka's record batches and MySQL's binlog.

use streamkeeper_connectors::decode_binlog;
use streamkeeper_kafka::compression::Compression;
use streamkeeper_kafka::records::{self, Batch, Builder, ProducerId, ReadCommittedFilter};
use streamkeeper_types::schema::TypeKind;

use crate::columns::{BYTES, STRING, array, fields};
use crate::{assert_valid, split_messages};

/// Decodes the input as the record batches of a fetch response. Then splits the input into messages, repairs
/// the length and checksum of each, and decodes it as one batch.
pub(crate) fn kafka_records(data: &[u8]) {
    let mut repaired = Vec::new();
    for batch in split_messages(data) {
        let Some((header, checksummed)) = batch.split_first_chunk::<21>() else { continue };
        repaired.extend(&header[..8]);
        repaired.extend((batch.len() as u32 - 12).to_be_bytes());
        repaired.extend(&header[12..17]);
        repaired.extend(crc_fast::crc32_iscsi(checksummed).to_be_bytes());
        repaired.extend(checksummed);
    }

    for fetched in [data, &repaired] {
        let _ = records::next_offset(fetched);
        let mut filter = ReadCommittedFilter::new(vec![(1, 0), (2, 5)]);
        for batch in records::batches(fetched).map_while(Result::ok) {
            if filter.shows(&batch).is_ok_and(|is_visible| is_visible) {
                check_round_trip(&batch);
            }
        }
    }
}

/// Checks that a batch's records are unchanged by encoding and decoding. Stops at the first malformed record.
fn check_round_trip(batch: &Batch<'_>) {
    let Ok(payload) = batch.payload() else { return };
    let contents = |batch: &Batch<'_>, payload| -> Vec<_> {
        let records = batch.records(payload).map_while(Result::ok);
        records
            .map_while(|record| Some((record.timestamp, record.key, record.value, record.headers().ok()?)))
            .collect()
    };
    let original = contents(batch, &payload);

    let mut builder = Builder::default();
    for (timestamp, key, value, headers) in &original {
        builder.push(*timestamp, *key, *value, headers);
    }
    let written =
        builder.finish(Compression::None, ProducerId { id: 1, epoch: 0 }, 0, false).expect("a batch");

    let round_tripped = records::batches(&written).next().expect("a whole batch").expect("a valid batch");
    let payload = round_tripped.payload().expect("no compression");
    assert_eq!(contents(&round_tripped, &payload), original);
}

/// Decodes the input's messages as binlog events. The first byte selects the table's columns; the DDL in the
/// events determines their MySQL types.
pub(crate) fn mysql_binlog(data: &[u8]) {
    let [selector, data @ ..] = data else { return };
    let kinds = [
        [STRING, STRING],
        [TypeKind::BigInt, TypeKind::Decimal { precision: 38, scale: 4 }],
        [TypeKind::Double, TypeKind::Boolean],
        [TypeKind::Date, TypeKind::Time(3)],
        [TypeKind::Timestamp(9), TypeKind::TimestampLtz(3)],
        [BYTES, array(STRING)],
    ];
    let [a, b] = kinds[usize::from(*selector) % kinds.len()].clone();
    if let Ok(batch) = decode_binlog(&fields([("a", a), ("b", b)]), &split_messages(data)) {
        assert_valid(batch.columns(), batch.num_rows());
    }
}
