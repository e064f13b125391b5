//! Decides which options of a table are secrets.
//!
//! Invariant: an option of a built-in or registered connector is secret unless it is declared public. A
//! declaration with a wildcard, such as `properties.*`, makes nothing public. Every option that planning
//! interprets must be public, because a cluster's clients plan with encrypted secrets.

use std::collections::BTreeMap;

use streamkeeper_diagnostics::secret::names_secret;
use streamkeeper_diagnostics::sql_options::OptionList;
use streamkeeper_formats::declared::{Kind, OptionSpec};
use streamkeeper_formats::format::all_formats;

use crate::registry::find;

/// The options that select a format.
const FORMAT_OPTIONS: [&str; 3] = ["format", "key.format", "value.format"];

/// Public options that no declaration names individually, separated by spaces. A trailing `*` matches any suffix.
/// The first list applies to all connectors.
const PUBLIC_OPTIONS: &[(&[&str], &str)] = &[
    (&[], "connector schema.inferred scan.watermark.* parquet.*"),
    (&["faker"], "fields.*"),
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
        "jdbc.properties.allowPublicKeyRetrieval jdbc.properties.clientCertificateKeyStoreType \
         jdbc.properties.clientCertificateKeyStoreUrl jdbc.properties.connectTimeout jdbc.properties.requireSSL \
         jdbc.properties.serverSslCert jdbc.properties.serverTimezone jdbc.properties.socketTimeout \
         jdbc.properties.sslMode jdbc.properties.trustCertificateKeyStoreType \
         jdbc.properties.trustCertificateKeyStoreUrl jdbc.properties.useSSL jdbc.properties.verifyServerCertificate",
    ),
    (
        &["iceberg"],
        "client.assume-role.arn comment commit.* compaction-enabled equality-field-columns flink-maintenance.* flink.* \
         format-version gc.enabled history.* hive.metastore.* hive.txn.timeout iceberg.engine.hive.* \
         jdbc.init-catalog-tables jdbc.schema-version jdbc.ssl* jdbc.username jdbc.useSSL location metastore.* \
         overwrite-enabled read.* rest.sigv4-enabled s3.region snapshot-property.* type watermark-column write.*",
    ),
];

/// Whether the whole value of the option `name` must be encrypted and redacted, in a table with these `options`.
///
/// A connector JAR declares nothing, and Flink's factory must read its options, so only their names can mark secrets.
pub fn is_secret(options: &BTreeMap<String, String>, name: &str) -> bool {
    if names_secret(name) {
        return true;
    }
    let Some(connector) = options.get("connector").and_then(|connector| find(connector)) else {
        return false;
    };
    let mut formats = FORMAT_OPTIONS.iter().filter_map(|option| options.get(*option));
    if formats.any(|used| all_formats().all(|format| format.name != used)) {
        return false;
    }

    let declaration = exact_declaration(connector.options, name).or_else(|| format_declaration(name));
    declaration.map_or_else(|| !is_listed(connector.name, name), |option| option.kind == Kind::Secret)
}

/// Like [`is_secret`], for an option list of a SQL text.
pub fn is_secret_in(list: &OptionList, name: &str) -> bool {
    is_secret(&list.values, name)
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

fn is_listed(connector: &str, name: &str) -> bool {
    let lists = PUBLIC_OPTIONS
        .iter()
        .filter(|(connectors, _)| connectors.is_empty() || connectors.contains(&connector));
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
    fn only_names_mark_the_secrets_of_a_jar() {
        for (connector, format) in [("mongodb", "json"), ("kafka", "from-a-jar")] {
            assert!(is_secret_of(connector, format, "http.header.X-Auth"));
            assert!(!is_secret_of(connector, format, "scan.partition.strategy"));
        }
    }

    /// Logs and hints do not say which connector an option belongs to.
    #[test]
    fn every_declared_secret_is_recognized_by_its_name() {
        for (name, kind) in registry::options(None) {
            assert!(kind != Kind::Secret || names_secret(&name), "{name}");
        }
    }
}
