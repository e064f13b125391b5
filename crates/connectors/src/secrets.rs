//! Decides which options of a table, a hint, a catalog, a database or a model are secrets.
//!
//! Invariant: an option is secret unless it is declared public. A declaration with a wildcard, such as
//! `properties.*`, makes nothing public. Every option that a built-in connector's planning interprets must be
//! public, because a cluster's clients plan with encrypted secrets.

use std::collections::BTreeMap;

use streamkeeper_diagnostics::secret::names_secret;
use streamkeeper_diagnostics::secret_reference::has_references;
use streamkeeper_diagnostics::sql_options::{OptionList, OptionOwner};
use streamkeeper_formats::declared::{Kind, OptionSpec};
use streamkeeper_formats::format::all_formats;
use streamkeeper_types::ConnectorError;

use crate::http;
use crate::registry::{all_connectors, find};

/// The options that select a format.
const FORMAT_OPTIONS: [&str; 3] = ["format", "key.format", "value.format"];

/// The connector with which the planner declares a materialized table for its readers. It generates the options,
/// which describe the table's key and indexes.
const MATERIALIZED_CONNECTOR: &str = "materialized";

/// The start of the options that store a plain table's defaults and constraints. They are public whatever their
/// column is called, because `pg_catalog` shows them.
const PLAIN_RULE_PREFIX: &str = "plain.";

/// Public options that no declaration names individually, separated by spaces. A trailing `*` matches any suffix.
/// The first list applies to all connectors.
const PUBLIC_OPTIONS: &[(&[&str], &str)] = &[
    (&[], "connector schema.inferred scan.watermark.* parquet.*"),
    (&["faker"], "fields.*"),
    (&["openai"], "systemPrompt topP"),
    (&["paimon"], "catalog-impl consumer-id io-impl scan.snapshot-id tag.automatic-creation"),
    (
        &["kafka", "upsert-kafka"],
        "properties.acks properties.allow.auto.create.topics properties.auto.* properties.batch.size \
         properties.buffer.memory properties.check.crcs properties.client.id properties.client.dns.lookup \
         properties.commit.offsets.on.checkpoint properties.compression.type properties.default.api.timeout.ms \
         properties.delivery.timeout.ms properties.enable.* properties.fetch.* properties.group.id \
         properties.isolation.level properties.linger.ms properties.max.* properties.metadata.max.age.ms \
         properties.request.timeout.ms properties.sasl.client.callback.handler.class \
         properties.sasl.kerberos.service.name properties.sasl.login.callback.handler.class \
         properties.sasl.mechanism properties.sasl.oauthbearer.header.urlencode \
         properties.sasl.oauthbearer.jwt.retriever.class properties.sasl.oauthbearer.scope \
         properties.security.protocol properties.ssl.endpoint.identification.algorithm \
         properties.ssl.keystore.certificate.chain properties.ssl.keystore.location properties.ssl.keystore.type \
         properties.ssl.truststore.certificates properties.ssl.truststore.location properties.ssl.truststore.type \
         properties.transaction.timeout.ms",
    ),
    (
        &["mysql-cdc"],
        "jdbc.properties.allowPublicKeyRetrieval jdbc.properties.autocommit \
         jdbc.properties.clientCertificateKeyStoreType jdbc.properties.clientCertificateKeyStoreUrl \
         jdbc.properties.connectTimeout jdbc.properties.connectionTimeZone \
         jdbc.properties.emptyStringsConvertToZero jdbc.properties.keyStore jdbc.properties.keyStoreType \
         jdbc.properties.padCharsWithSpace jdbc.properties.requireSSL jdbc.properties.sendFractionalSeconds \
         jdbc.properties.serverSslCert jdbc.properties.serverTimezone jdbc.properties.socketTimeout \
         jdbc.properties.sslMode jdbc.properties.timezone jdbc.properties.trustCertificateKeyStoreType \
         jdbc.properties.trustCertificateKeyStoreUrl jdbc.properties.trustStore jdbc.properties.trustStoreType \
         jdbc.properties.useSSL jdbc.properties.useSsl jdbc.properties.verifyServerCertificate \
         jdbc.properties.zeroDateTimeBehavior",
    ),
    (
        &["iceberg"],
        "client.assume-role.arn comment commit.* compaction-enabled equality-field-columns flink-maintenance.* flink.* \
         format-version gc.enabled history.* hive.metastore.* hive.txn.timeout iceberg.engine.hive.* \
         jdbc.init-catalog-tables jdbc.schema-version jdbc.ssl* jdbc.username jdbc.useSSL location metastore.* \
         overwrite-enabled read.* rest.sigv4-enabled s3.region snapshot-property.* type watermark-column write.*",
    ),
];

/// The last words of the option names that are public in JARs and catalogs, which declare nothing. They name
/// addresses, objects, quantities and choices. A word such as `key` or `id` must not be added.
const PUBLIC_LAST_WORDS: &str = "address attempts backoff branch bucket buckets bytes cache catalog charset class \
    collection column columns compression count database delay delimiter dir directory driver endpoint engine \
    fenodes field fields format function guarantee host hostname hosts identifier index interval level limit max \
    method metastore millis min mode ms name namespace nodes num parallelism partition partitions path pattern \
    policy port prefix producer protocol region retries rows schema separator server servers size strategy stream \
    table tables timeout times timestamp topic ttl type uri url urls user username version warehouse zone";

/// The options whose secret references the built-in clients resolve.
const REFERENCE_OPTIONS: [&str; 8] = [
    "password",
    "jdbc.password",
    "token",
    "credential",
    "authentication.token",
    "authentication.oauth2.client-secret",
    "properties.sasl.jaas.config",
    "properties.sasl.oauthbearer.client.credentials.client.secret",
];

/// Rejects a secret reference that no client would resolve, in the options of a table, connection or catalog.
///
/// # Errors
/// Names the option.
pub fn check_references(options: &BTreeMap<String, String>, is_jar: bool) -> Result<(), ConnectorError> {
    let connector = options.get("connector").or_else(|| options.get("type"));
    let is_http = connector.is_some_and(|connector| connector == http::CONNECTOR.name);
    let is_resolved = |name: &str| {
        if is_jar {
            // Kafka's config providers have the same syntax.
            name.starts_with("properties.") || name.starts_with("debezium.")
        } else if is_http {
            http::resolves_references(name)
        } else {
            REFERENCE_OPTIONS.contains(&name) || name.ends_with(".basic-auth.user-info")
        }
    };
    let is_rejected = |(name, value): &(&String, &String)| {
        has_references(value) && !is_resolved(name) && !name.starts_with(PLAIN_RULE_PREFIX)
    };
    let Some((name, _)) = options.iter().find(is_rejected) else { return Ok(()) };
    Err(ConnectorError::invalid(format!(
        "the option '{name}' cannot have a secret reference: write its value. Only the passwords and tokens of \
         built-in connectors can (docs/connectors/connections.md)"
    )))
}

/// Whether the whole value of the option `name` must be encrypted and redacted, in a table with these `options`.
/// Without a connector, they are properties that a catalog stores, and only their names mark secrets.
pub fn is_secret(options: &BTreeMap<String, String>, name: &str) -> bool {
    let Some(connector) = options.get("connector").filter(|name| *name != MATERIALIZED_CONNECTOR) else {
        return names_secret(name) && !name.starts_with(PLAIN_RULE_PREFIX);
    };
    if names_secret(name) {
        return true;
    }

    let mut formats = FORMAT_OPTIONS.iter().filter_map(|option| options.get(*option));
    let has_jar_format = formats.any(|used| all_formats().all(|format| format.name != used));
    match find(connector) {
        // An `http` table can belong to a JAR, whose options its clients must be able to read.
        Some(connector) if !has_jar_format && connector.name != http::CONNECTOR.name => {
            let declaration = exact_declaration(connector.options, name).or_else(|| format_declaration(name));
            declaration
                .map_or_else(|| !is_listed(Some(connector.name), name), |option| option.kind == Kind::Secret)
        }
        _ => is_secret_of_unknown_connector(options, name),
    }
}

/// Like [`is_secret`], for the options of a JAR, a catalog, a database or a hint. An option is public if any
/// connector or format declares it so, if its last word is a public one, or if its value is a boolean.
pub fn is_secret_of_unknown_connector(options: &BTreeMap<String, String>, name: &str) -> bool {
    if names_secret(name) {
        return true;
    }
    let of_connector = all_connectors().find_map(|connector| exact_declaration(connector.options, name));
    if let Some(declaration) = of_connector.or_else(|| format_declaration(name)) {
        return declaration.kind == Kind::Secret;
    }

    let last_word = name.rsplit(['.', '-', '_']).next().unwrap_or_default();
    let has_public_word = PUBLIC_LAST_WORDS.split(' ').any(|word| word.eq_ignore_ascii_case(last_word));
    let is_boolean =
        options.get(name).is_some_and(|value| value.to_ascii_lowercase().parse::<bool>().is_ok());
    !(has_public_word || is_boolean || is_listed(None, name))
}

/// Like [`is_secret`], for an option list of a SQL text.
pub fn is_secret_in(list: &OptionList, name: &str) -> bool {
    match list.owner {
        _ if list.values.contains_key("connector") => is_secret(&list.values, name),
        OptionOwner::Table if name.starts_with(PLAIN_RULE_PREFIX) => false,
        OptionOwner::Table | OptionOwner::Catalog => is_secret_of_unknown_connector(&list.values, name),
        OptionOwner::Model => is_secret_of_model(name),
        OptionOwner::Other => names_secret(name),
    }
}

fn is_secret_of_model(name: &str) -> bool {
    let declaration = exact_declaration(streamkeeper_openai::OPTIONS, name);
    names_secret(name)
        || declaration.map_or_else(|| !is_listed(Some("openai"), name), |option| option.kind == Kind::Secret)
}

fn exact_declaration(options: &'static [&'static [OptionSpec]], name: &str) -> Option<&'static OptionSpec> {
    options.iter().copied().flatten().find(|option| !option.name.ends_with('*') && option.is(name))
}

/// The declaration of a format's option, such as `value.csv.field-delimiter`.
fn format_declaration(name: &str) -> Option<&'static OptionSpec> {
    let name = name.strip_prefix("key.").or_else(|| name.strip_prefix("value.")).unwrap_or(name);
    let (format_name, option) = name.split_once('.')?;
    exact_declaration(all_formats().find(|format| format.name == format_name)?.options, option)
}

/// Whether [`PUBLIC_OPTIONS`] has an option for this connector, or for any one if that is `None`.
fn is_listed(connector: Option<&str>, name: &str) -> bool {
    let applies =
        |names: &[&str]| names.is_empty() || connector.is_none_or(|connector| names.contains(&connector));
    let lists = PUBLIC_OPTIONS.iter().filter(|(connectors, _)| applies(connectors));
    let mut patterns = lists.flat_map(|(_, patterns)| patterns.split(' '));
    patterns
        .any(|pattern| pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry;

    fn is_secret_of(connector: &str, format: &str, name: &str) -> bool {
        let options = [("connector", connector), ("format", format)];
        is_secret(&options.map(|(name, value)| (name.to_owned(), value.to_owned())).into(), name)
    }

    #[test]
    fn option_is_secret_unless_it_is_declared_public() {
        for name in ["properties.ssl.keystore.key", "properties.vendor.pin", "pasword", "value.json.unknown"]
        {
            assert!(is_secret_of("kafka", "json", name), "{name}");
        }
        for name in ["connector", "topic", "properties.group.id", "value.json.ignore-parse-errors"] {
            assert!(!is_secret_of("kafka", "json", name), "{name}");
        }
        assert!(!is_secret_of("datagen", "json", "fields.id.kind"));
    }

    #[test]
    fn option_of_a_jar_is_secret_unless_its_name_is_public() {
        for (connector, format) in [("mongodb", "json"), ("kafka", "from-a-jar")] {
            assert!(is_secret_of(connector, format, "http.header.X-Auth"));
            assert!(
                is_secret_of(connector, format, "vendor.pin")
                    && is_secret_of(connector, format, "access.key")
            );
            assert!(!is_secret_of(connector, format, "scan.partition.strategy"));
        }
    }

    #[test]
    fn undeclared_options_of_hints_catalogs_databases_and_models_are_redacted() {
        let sql = "SET 'a.pin' = 'b'; CREATE CATALOG c WITH ('type' = 'x', 'pin' = '…', 'cached' = 'TRUE'); \
                   CREATE DATABASE d WITH ('pin' = '…'); CREATE MODEL m WITH ('stop' = 'x', 'user' = '…'); \
                   SELECT * FROM t /*+ OPTIONS('properties.pin' = '…', 'properties.group.id' = 'g') */ WHERE 'a' = 'b'";
        assert_eq!(
            streamkeeper_diagnostics::sql_options::redacted(sql, &is_secret_in),
            sql.replace('…', "******")
        );
    }

    /// Logs do not say which connector an option belongs to.
    #[test]
    fn every_declared_secret_is_recognized_by_its_name() {
        for (name, kind) in registry::options(None) {
            assert!(kind != Kind::Secret || names_secret(&name), "{name}");
        }
    }
}
