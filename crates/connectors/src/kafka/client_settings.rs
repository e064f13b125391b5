//! Converts a table's `properties.*` options to the settings of a Kafka client.

use std::collections::BTreeMap;

use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX;
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_files::aws::AwsRole;
use streamkeeper_files::logins::{process_credentials, role_credentials};
use streamkeeper_formats::options::Options;
use streamkeeper_kafka::msk::{Query, RoleOptions};
use streamkeeper_kafka::settings::Settings;
use streamkeeper_types::ConnectorError;

use crate::sigv4::Signer;

pub(super) fn client_settings(
    table: &TableDescriptor,
    options: &Options<'_>,
) -> Result<Settings, ConnectorError> {
    options.required("properties.bootstrap.servers")?;
    let properties = options.within("properties.");
    let settings = Settings::from_properties(&without_encrypted_login(properties.rest()))
        .map_err(|error| ConnectorError::invalid(format!("table `{}`: {error}", table.name)))?;
    settings.without_effect.iter().for_each(|name| properties.warn_ignored(name));
    if settings.skips_hostname_verification() {
        options.warn(WarningKind::Chosen(OptIn::HostnameVerification), format_args!(
            "'properties.ssl.endpoint.identification.algorithm' is empty, so hostname verification is disabled, \
             and any server with a trusted certificate can pose as a broker: remove the option if the brokers' \
             certificates contain their names"
        ));
    }
    Ok(with_process_hooks(settings))
}

/// Replaces an encrypted JAAS configuration, which cannot be validated, with a placeholder. Only the plans of a
/// cluster's clients have one: its own processes plan with the decrypted value.
fn without_encrypted_login(mut properties: BTreeMap<String, String>) -> BTreeMap<String, String> {
    const JAAS_CONFIG: &str = "sasl.jaas.config";
    if properties.get(JAAS_CONFIG).is_some_and(|jaas| jaas.starts_with(CIPHERTEXT_PREFIX)) {
        properties.retain(|name, _| !name.starts_with("sasl."));
        let placeholder = r#"PlainLoginModule required username="encrypted" password="encrypted";"#;
        properties.insert(JAAS_CONFIG.to_owned(), placeholder.to_owned());
    }
    properties
}

/// Lets a client be cancelled with its task, and sign requests with the process's credentials.
pub(super) fn with_process_hooks(settings: Settings) -> Settings {
    settings
        .with_cancellation(|| interrupt::check().is_err())
        .with_presigner(|host, region, service, query| presign(None, host, region, service, query))
        .with_role_presigner(|role, host, region, service, query| {
            presign(Some(role), host, region, service, query)
        })
}

/// Signs an Amazon MSK request with the process's AWS credentials, or with the credentials of an assumed
/// role.
fn presign(
    role: Option<&RoleOptions>,
    host: &str,
    region: &str,
    service: &str,
    query: &mut Query,
) -> std::io::Result<()> {
    let keys = match role.cloned() {
        Some(RoleOptions { arn, session_name, external_id, sts_region }) => {
            let sts_region = sts_region.unwrap_or_else(|| region.to_owned());
            role_credentials(&AwsRole { arn, session_name, external_id, sts_region })?
        }
        None => process_credentials()?,
    };
    Signer { keys: &keys, region, service, now: chrono::Utc::now() }.sign_query(host, query);
    Ok(())
}
