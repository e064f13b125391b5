//! The `iceberg` connector for Apache Iceberg tables. It takes the options of Iceberg's Flink runtime.
//!
//! - [`streamkeeper_iceberg_format`]: the metadata formats (pure); [`definition`]: a new table from SQL
//! - [`puffin`]: the file format of deletion vectors
//! - [`storage`]: file access, configured by [`storage_options`]; [`table`]: a loaded table
//! - [`catalog`]: the catalogs, which track a table's current metadata; [`identity`]: identifies a table
//! - [`statements`]: exposes such a catalog to SQL
//! - [`read`], [`mod@write`]: the source and the sink; [`key_map`]: a spillable key map that both use
//!
//! Invariant: planning a job writes nothing, and reads only metadata for [`statistics`].

mod catalog;
mod definition;
mod identity;
mod key_map;
mod puffin;
mod read;
mod statements;
mod storage;
mod storage_options;
mod table;
mod write;

use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_connector_api::backfill::Rereading;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::catalog::ADDED_COLUMNS;
use streamkeeper_connector_api::connector::{Connector, Lookup, SinkConnector, SourceConnector};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::declared::{OptionSpec, ignored, text};
use streamkeeper_iceberg_format as format;

use self::read::{find_gap, statistics, table_source};
pub use self::statements::has_data_files;
pub(crate) use self::statements::open_catalog;
use crate::full_cache;

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[catalog::OPTIONS, OPTIONS, read::OPTIONS, write::OPTIONS, full_cache::OPTIONS],
    source: Some(SourceConnector::new(Fencing::Unneeded, |table, request, options| {
        table_source(table, request, None, options)
    })),
    lookup: Lookup::Reads,
    metadata: Some(read::METADATA_KEYS),
    sink: Some(SinkConnector {
        writers: Some(write::table_writers),
        accepts: write::changelog_support,
        keys: write::key_columns,
        overwrites: true,
        ..SinkConnector::new(Fencing::Commit, write::table_sink)
    }),
    ..Connector::new("iceberg")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
    capabilities.operational_options = &[
        "uri",
        "catalog-name",
        "jdbc.*",
        "hive*",
        "token",
        "credential",
        "oauth2-server-uri",
        "scope",
        "header.*",
        "rest.*",
        "authentication.*",
        "glue.endpoint",
        "s3.*",
        "client.region",
        "distribution-mode",
        "target-file-size-bytes",
        "compression-codec",
        "write-format",
        "snapshot-property.*",
        "flink-maintenance.*",
        "commit.*",
        "*unknown-commit*",
        "schema-id",
        streamkeeper_connector_api::catalog::ADDED_COLUMNS,
        "monitor-interval",
        "split-size",
    ];
    capabilities.rereading = Some(Rereading {
        is_possible: |options| {
            options
                .get("starting-strategy")
                .is_none_or(|strategy| strategy.eq_ignore_ascii_case("TABLE_SCAN_THEN_INCREMENTAL"))
        },
        find_gap,
        ..Rereading::ALWAYS
    });
    capabilities.pushdown =
        Some(|table, request, pushdown, options| table_source(table, request, Some(pushdown), options));
    capabilities.identify = Some(identity::identify);
    capabilities.statistics = Some(statistics);
    capabilities.time_travel_option = Some("as-of-timestamp");
    capabilities.read_back = |options| drop(options.remove("streaming"));
    capabilities.replays_changes = true;
    capabilities.is_remote = false;
    capabilities.needs_every_change = false;
    capabilities.contents = Some(write::CONTENTS);
    capabilities.target_options = &["uri", "warehouse", "catalog-database", "catalog-table", "branch", "ref"];
    capabilities.name_option = Some("catalog-table");
    capabilities.serializable_option = Some(("isolation-level", "serializable"));
    capabilities
};

const OPTIONS: &[OptionSpec] = &[
    text("catalog-database", "the SQL table's database", "the namespace in the catalog"),
    text("catalog-table", "the SQL table's name", "the table's name in the catalog"),
    text(
        "schema-id",
        "current schema",
        "the schema in which column names are resolved. A catalog sets it, so that a job survives \
         column renames",
    ),
    text(ADDED_COLUMNS, "none", "the columns that an older INSERT may omit. A catalog sets it"),
    text("*", "none", "any other option becomes a table property when the table is created"),
    text("catalog-name", "the SQL catalog's name", "the name under which a JDBC catalog stores its tables"),
    ignored("write-parallelism"),
];

/// A random UUID in its hyphenated form.
fn random_uuid_text() -> OperatorResult<String> {
    let digits = format!("{:032x}", random_uuid()?);
    Ok([&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]].join("-"))
}

/// A random UUID.
fn random_uuid() -> OperatorResult<u128> {
    let mut bytes = [0; 16];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| OperatorError::recoverable("the system's random number generator failed"))?;
    (bytes[6], bytes[8]) = (bytes[6] & 0x0f | 0x40, bytes[8] & 0x3f | 0x80);
    Ok(u128::from_be_bytes(bytes))
}
