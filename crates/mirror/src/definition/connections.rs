//! Fills in the `source` and the `sink` of a pipeline file from the connections that they name.

use super::yaml::Section;
use super::{ConnectionLookup, Located, Options};
use crate::error::{Error, Result};

/// The options of a CDC connection that a pipeline derives for itself, or for each table.
const DERIVED_OPTIONS: [&str; 5] =
    ["schema-name", "table-name", "changelog-mode", "slot.name", "slot.prefix"];

/// Which end of a pipeline a section describes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Source,
    Sink,
}

/// Adds the options of the section's `connection`, if it has one. The section's own options take precedence.
pub(super) fn fill_in(section: &mut Section, end: End, lookup: ConnectionLookup<'_>) -> Result<()> {
    let Some(Located { text: name, line }) = section.optional("connection")? else { return Ok(()) };
    let mut options = lookup(&name).map_err(|reason| Error::invalid(reason).at(line))?;
    let kind = options.remove("type").unwrap_or_default();

    let (pipeline_type, options) = match (kind.as_str(), end) {
        ("postgres-cdc", _) => ("postgres", database_options(options, end)),
        ("mysql-cdc", _) => {
            options.remove("database-name");
            ("mysql", database_options(options, end))
        }
        ("kafka" | "upsert-kafka", End::Sink) => {
            options.retain(|key, _| key.starts_with("properties."));
            ("kafka", options)
        }
        ("iceberg", End::Sink) => {
            let prefixed =
                options.into_iter().map(|(key, value)| (format!("catalog.properties.{key}"), value));
            ("iceberg", prefixed.collect())
        }
        _ => {
            let message = format!(
                "connection `{name}` has the type '{kind}': a source needs 'postgres-cdc' or 'mysql-cdc', and a sink \
                 one of these, 'kafka' or 'iceberg'"
            );
            return Err(Error::invalid(message).at(line));
        }
    };

    section.set_default("type", pipeline_type.to_owned(), line);
    options.into_iter().for_each(|(key, value)| section.set_default(&key, value, line));
    Ok(())
}

/// Renames the options of a CDC connection to those of a pipeline file.
fn database_options(options: Options, end: End) -> Options {
    let rename = |key: String| match key.as_str() {
        "database-name" => Some("database".to_owned()),
        "hostname" | "port" | "username" | "password" => Some(key),
        name if end == End::Source => (!DERIVED_OPTIONS.contains(&name)).then_some(key),
        "debezium.database.ssl.mode" => Some("jdbc.properties.sslMode".to_owned()),
        name => {
            let parameter =
                name.strip_prefix("debezium.database.").or(name.strip_prefix("jdbc.properties."))?;
            Some(format!("jdbc.properties.{parameter}"))
        }
    };
    options.into_iter().filter_map(|(key, value)| Some((rename(key)?, value))).collect()
}
