//! An optional connector, catalog or format is either included, or fails with the name of its Cargo feature.

use std::collections::BTreeMap;
use std::path::Path;

use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_connectors::catalog;
use streamkeeper_connectors::table::sink_accepts;
use streamkeeper_formats::encode::{RowEncoder, TextForm};
use streamkeeper_types::ConnectorError;

fn error_mentions_feature<T>(result: Result<T, ConnectorError>, feature: &str) -> bool {
    result.is_err_and(|error| error.to_string().contains(&format!("Cargo feature `{feature}`")))
}

#[test]
fn disabled_connector_error_names_the_cargo_feature() {
    for (connector, feature, is_enabled) in [
        ("jdbc", "db", cfg!(feature = "db")),
        ("mysql-cdc", "db", cfg!(feature = "db")),
        ("postgres-cdc", "db", cfg!(feature = "db")),
        ("iceberg", "iceberg", cfg!(feature = "iceberg")),
        ("kafka", "kafka", cfg!(feature = "kafka")),
        ("upsert-kafka", "kafka", cfg!(feature = "kafka")),
    ] {
        let options = BTreeMap::from([("connector".to_owned(), connector.to_owned())]);
        let table = TableDescriptor { options, ..TableDescriptor::default() };
        assert_eq!(error_mentions_feature(sink_accepts(&table), feature), !is_enabled, "{connector}");
    }
}

#[test]
fn disabled_catalog_error_names_the_cargo_feature() {
    for (kind, feature, is_enabled) in
        [("jdbc", "db", cfg!(feature = "db")), ("iceberg", "iceberg", cfg!(feature = "iceberg"))]
    {
        // Without its required options, an enabled catalog fails before it connects.
        let options = BTreeMap::from([("type".to_owned(), kind.to_owned())]);
        assert_eq!(
            error_mentions_feature(catalog::open("c", &options, Path::new("")), feature),
            !is_enabled,
            "{kind}"
        );
    }
}

#[test]
fn disabled_workbook_encoder_error_names_the_cargo_feature() {
    let is_enabled = cfg!(feature = "xlsx");
    assert_eq!(error_mentions_feature(RowEncoder::new(TextForm::Workbook, &[]), "xlsx"), !is_enabled);
}
