//! Resolves a table's `'connector'` option for the planner, which cannot see the registry.

use streamkeeper_connector_api::capabilities::{Capabilities, ResolvedConnector};
use streamkeeper_connector_api::connector::Connector;

use crate::{elasticsearch, http, registry};

/// Resolves the connector of a table that needs no JAR.
pub fn resolve(name: &str) -> ResolvedConnector {
    let definition = registry::find(name);
    let mut capabilities = registry::capabilities(name);
    if definition.is_none() {
        // The engine holds the rows, as for a materialized table, or else planning fails later.
        capabilities.is_remote = false;
        capabilities.uses_time_zone = |_| false;
    }
    ResolvedConnector { definition, capabilities }
}

/// Resolves a connector from Flink's JARs. It shares the properties of the external system with a connector
/// of the same name, but not that connector's implementation.
pub fn resolve_jar(name: &str) -> ResolvedConnector {
    // A JAR's `http` is a lookup source or another sink, and has nothing in common with the built-in one.
    let is_unrelated = name == http::CONNECTOR.name;
    let mut capabilities = if is_unrelated { Capabilities::new() } else { registry::capabilities(name) };
    capabilities.pushdown = None;
    capabilities.statistics = None;
    capabilities.takes_snapshot = |_| false;
    capabilities.contents = None;
    capabilities.identify = None;
    capabilities.rereading = None;
    capabilities.uses_time_zone = |_| true;
    capabilities.is_cdc = false;
    capabilities.is_remote = true;
    capabilities.needs_every_change = true;
    ResolvedConnector { definition: None, capabilities }
}

/// Replaces the capabilities that shape a job's graph with what plan versions 0 to 3 assume from the
/// connector's name. The result must never change, because stored jobs depend on it.
pub fn assume_legacy_capabilities(name: &str, is_jar: bool, capabilities: &mut Capabilities) {
    capabilities.replays_changes = name != "zookeeper";
    capabilities.is_remote =
        is_jar || name == "http" || name.starts_with("jdbc") || elasticsearch::is_family_name(name);
    capabilities.needs_every_change = is_jar || matches!(name, "http" | "upsert-kafka");
    capabilities.ignores_insert_order = matches!(name, "filesystem" | "jdbc" | "blackhole");
}

/// Lists the quoted names of the connectors that match a predicate, for error messages.
pub fn connector_names(predicate: fn(&Connector, &Capabilities) -> bool) -> String {
    registry::names(predicate, |name| format!("'{name}'"))
}
