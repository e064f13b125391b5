//! Encodes a table that a session stores in a catalog from a JAR. `NewObjects.java` reads the encoding.

use streamkeeper_connector_api::jar::{NewColumn, NewColumnSource, NewDistribution, NewTable};

use crate::protocol::Payload;

pub(crate) fn encode_table(table: &NewTable, payload: Payload) -> Payload {
    let mut payload = payload
        .list(table.columns.iter(), |payload, column| encode_column(column, payload))
        .list(table.watermark.iter(), |payload, (rowtime, expression)| {
            payload.bytes(&rowtime.name).bytes(expression).bytes(rowtime.data_type.to_string())
        })
        .flag(table.primary_key.is_some());
    if let Some((name, columns)) = &table.primary_key {
        payload = payload.bytes(name).list(columns.iter(), Payload::bytes);
    }

    let payload = payload
        .list(table.partition_keys.iter(), Payload::bytes)
        .map(table.options.iter().map(|(key, value)| (key, value)))
        .optional(table.comment.as_deref());
    match &table.distribution {
        Some(distribution) => encode_distribution(distribution, payload.flag(true)),
        None => payload.flag(false),
    }
}

pub(crate) fn encode_column(column: &NewColumn, payload: Payload) -> Payload {
    let payload = payload.field(&column.field).optional(column.comment.as_deref());
    match &column.source {
        NewColumnSource::Physical => payload.bytes("physical"),
        NewColumnSource::Computed(expression) => payload.bytes("computed").bytes(expression),
        NewColumnSource::Metadata { key, is_virtual } => {
            payload.bytes("metadata").optional(key.as_deref()).flag(*is_virtual)
        }
    }
}

fn encode_distribution(distribution: &NewDistribution, payload: Payload) -> Payload {
    let payload = payload.bytes(distribution.algorithm.as_deref().unwrap_or("UNKNOWN"));
    let payload = match distribution.buckets {
        // Saturate on overflow, because the JVM rejects any count that exceeds its `int` anyway.
        Some(buckets) => payload.flag(true).long(i64::try_from(buckets).unwrap_or(i64::MAX)),
        None => payload.flag(false),
    };
    payload.list(distribution.columns.iter(), Payload::bytes)
}
