//! The list of all connectors: those that are built in, and those that a program has registered.

use parking_lot::RwLock;
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::Connector;
use streamkeeper_diagnostics::secret::declare;
use streamkeeper_formats::declared::{Kind, OptionSpec};
use streamkeeper_formats::format::{NamedFormat, all_formats};
use streamkeeper_types::ConnectorError;

use crate::{blackhole, datagen, elasticsearch, faker, filesystem, http, print, zookeeper};

type Registration = (&'static Connector, Capabilities);

/// The built-in connectors, by name.
const BUILT_IN: &[Registration] = &[
    (&blackhole::CONNECTOR, blackhole::CAPABILITIES),
    (&datagen::CONNECTOR, datagen::CAPABILITIES),
    (&elasticsearch::named("elasticsearch-6"), elasticsearch::CAPABILITIES),
    (&elasticsearch::named("elasticsearch-7"), elasticsearch::CAPABILITIES),
    (&elasticsearch::named("elasticsearch-8"), elasticsearch::CAPABILITIES),
    (&faker::CONNECTOR, faker::CAPABILITIES),
    (&filesystem::CONNECTOR, filesystem::CAPABILITIES),
    (&http::CONNECTOR, http::CAPABILITIES),
    #[cfg(feature = "iceberg")]
    (&crate::iceberg::CONNECTOR, crate::iceberg::CAPABILITIES),
    #[cfg(feature = "db")]
    (&crate::db::jdbc::CONNECTOR, crate::db::jdbc::CAPABILITIES),
    #[cfg(feature = "kafka")]
    (&crate::kafka::CONNECTOR, crate::kafka::CAPABILITIES),
    #[cfg(feature = "db")]
    (&crate::db::mysql::cdc::CONNECTOR, crate::db::mysql::cdc::CAPABILITIES),
    (&elasticsearch::named("opensearch"), elasticsearch::CAPABILITIES),
    (&elasticsearch::named("opensearch-2"), elasticsearch::CAPABILITIES),
    #[cfg(feature = "db")]
    (&crate::db::postgres::cdc::CONNECTOR, crate::db::postgres::cdc::CAPABILITIES),
    (&print::CONNECTOR, print::CAPABILITIES),
    #[cfg(feature = "kafka")]
    (&crate::kafka::UPSERT_CONNECTOR, crate::kafka::UPSERT_CAPABILITIES),
    (&zookeeper::CONNECTOR, zookeeper::CAPABILITIES),
];

/// The built-in connectors that a build may leave out, each with the Cargo feature that includes it.
const OPTIONAL_CONNECTORS: [(&str, &str); 6] = [
    ("iceberg", "iceberg"),
    ("jdbc", "db"),
    ("kafka", "kafka"),
    ("mysql-cdc", "db"),
    ("postgres-cdc", "db"),
    ("upsert-kafka", "kafka"),
];

static REGISTERED: RwLock<Vec<Registration>> = RwLock::new(Vec::new());

/// Registers a connector in this process. Call it before creating tables that use the connector. On a
/// cluster, the job must run in the program that registers the connector. The connector gets the default
/// [`Capabilities`].
///
/// # Errors
/// When a connector with this name already exists.
pub fn register(connector: &'static Connector) -> Result<(), ConnectorError> {
    register_with(connector, Capabilities::new())
}

/// Like [`register`], but declares the connector's capabilities.
///
/// # Errors
/// When a connector with this name already exists.
pub fn register_with(
    connector: &'static Connector,
    capabilities: Capabilities,
) -> Result<(), ConnectorError> {
    let mut registered = REGISTERED.write();
    if BUILT_IN.iter().chain(registered.iter()).any(|(existing, _)| existing.name == connector.name) {
        return Err(ConnectorError::invalid(format!(
            "a connector named '{}' is already registered",
            connector.name
        )));
    }
    let options = connector.options.iter().copied().flatten();
    options.filter(|option| option.kind == Kind::Secret).for_each(|option| declare(option.name));
    registered.push((connector, capabilities));
    Ok(())
}

pub(crate) fn all_connectors() -> impl Iterator<Item = &'static Connector> {
    registrations().map(|(connector, _)| connector)
}

fn registrations() -> impl Iterator<Item = Registration> {
    let registered = REGISTERED.read().clone();
    BUILT_IN.iter().copied().chain(registered)
}

/// The options allowed in a `WITH` clause: those of the named connector, or of all connectors for `None`, and
/// those of all formats.
pub fn options(connector: Option<&str>) -> Vec<(String, Kind)> {
    let connectors = all_connectors().filter(|candidate| connector.is_none_or(|name| candidate.name == name));
    let connector_options = connectors.flat_map(|candidate| {
        candidate.options.iter().copied().flatten().map(|o| (o.name.to_owned(), o.kind))
    });
    let format_options = all_formats().flat_map(|format| {
        format.options.iter().copied().flatten().map(|o| (format!("{}.{}", format.name, o.name), o.kind))
    });
    connector_options.chain(format_options).collect()
}

/// The names of all connectors and of all formats.
pub fn all_names() -> (Vec<&'static str>, Vec<&'static str>) {
    (
        all_connectors().map(|connector| connector.name).collect(),
        all_formats().map(|format| format.name).collect(),
    )
}

/// A user-facing description of a connector or format: its name, capabilities and options.
#[derive(Debug, Clone)]
pub struct ConnectorDescription {
    /// Its name in a `WITH` clause.
    pub name: &'static str,
    /// The supported uses: `scan`, `lookup` and `sink`. Empty for a format.
    pub can: Vec<&'static str>,
    /// The options that have an effect. In a `WITH` clause, a format's options are prefixed with its name and
    /// a dot.
    pub options: Vec<&'static OptionSpec>,
}

/// All connectors, and all formats.
pub fn describe() -> (Vec<ConnectorDescription>, Vec<ConnectorDescription>) {
    let effective_options = |lists: &'static [&'static [OptionSpec]]| {
        lists.iter().copied().flatten().filter(|option| option.has_effect()).collect()
    };
    let connector = |connector: &'static Connector| {
        let can = [
            ("scan", connector.source.is_some()),
            ("lookup", connector.supports_lookups()),
            ("sink", connector.sink.is_some()),
        ];
        let can = can.into_iter().filter(|(_, supported)| *supported).map(|(name, _)| name).collect();
        ConnectorDescription { name: connector.name, can, options: effective_options(connector.options) }
    };
    let format = |format: &'static NamedFormat| ConnectorDescription {
        name: format.name,
        can: Vec::new(),
        options: effective_options(format.options),
    };
    (all_connectors().map(connector).collect(), all_formats().map(format).collect())
}

/// Finds a built-in or registered connector by name.
pub(crate) fn find(name: &str) -> Option<&'static Connector> {
    all_connectors().find(|connector| connector.name == name)
}

/// The capabilities that a connector has declared, or the defaults for an unknown name.
pub(crate) fn capabilities(name: &str) -> Capabilities {
    let registration = registrations().find(|(connector, _)| connector.name == name);
    let mut capabilities = registration.map(|(_, capabilities)| capabilities).unwrap_or_default();

    // A connector for another version of Elasticsearch, such as a JAR's, has dynamic indexes too.
    if elasticsearch::is_family_name(name) {
        capabilities.moves_rows = elasticsearch::CAPABILITIES.moves_rows;
    }
    capabilities
}

/// The Cargo feature that includes the connector of this name, if it is optional.
pub(crate) fn cargo_feature(name: &str) -> Option<&'static str> {
    OPTIONAL_CONNECTORS.iter().find(|(connector, _)| *connector == name).map(|(_, feature)| *feature)
}

/// The error for a connector or catalog type that this build leaves out.
pub(crate) fn feature_disabled(what: std::fmt::Arguments<'_>, feature: &str) -> ConnectorError {
    ConnectorError::invalid(format!(
        "{what} is not included in this build: rebuild with the Cargo feature `{feature}`"
    ))
}

/// Lists the names of the connectors that match a predicate, for messages.
pub(crate) fn names(
    predicate: impl Fn(&Connector, &Capabilities) -> bool,
    format_name: fn(&str) -> String,
) -> String {
    let names: Vec<String> = registrations()
        .filter(|(connector, capabilities)| predicate(connector, capabilities))
        .map(|(connector, _)| format_name(connector.name))
        .collect();
    names.join(", ")
}

#[cfg(all(test, feature = "db", feature = "iceberg", feature = "kafka"))]
mod manual;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn custom_connector_is_registered_and_duplicate_names_are_rejected() {
        static CUSTOM: Connector = Connector::new("mine");
        assert!(find("mine").is_none());
        register(&CUSTOM).expect("the name is unused");
        assert_eq!(find("mine").map(|connector| connector.name), Some("mine"));
        assert!(names(|_, _| true, str::to_owned).ends_with(", zookeeper, mine"));
        static PRINT: Connector = Connector::new("print");
        for taken in [&CUSTOM, &PRINT] {
            let error = register(taken).expect_err("the name is already registered").to_string();
            assert_eq!(error, format!("a connector named '{}' is already registered", taken.name));
        }
    }
}
