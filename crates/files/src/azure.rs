//! Creates Azure Blob Storage clients from the process's `fs.azure.*` settings. The clients also serve Data
//! Lake Storage accounts, through the account's blob endpoint.
//!
//! Invariant: the instance metadata service is contacted only if the configuration names `MsiTokenProvider`,
//! and a path cannot direct credentials to a host outside Azure.

use std::io::{self, ErrorKind};

use object_store::azure::{AzureConfigKey, MicrosoftAzure, MicrosoftAzureBuilder};

use crate::requests::Connector;
use crate::responses::{RETRY_POLICY, explain};
use crate::settings::Settings;

/// The storage domains of Azure's clouds.
const STORAGE_DOMAINS: [&str; 3] = ["core.windows.net", "core.usgovcloudapi.net", "core.chinacloudapi.cn"];

/// Creates the client for `CONTAINER@ACCOUNT.dfs.core.windows.net`.
pub(crate) fn container_client(
    authority: &str,
    settings: &Settings,
    environment: &dyn Fn(&str) -> Option<String>,
) -> io::Result<MicrosoftAzure> {
    let (container, account, domain) = parse_authority(authority).ok_or_else(|| {
        invalid_input_error(
            "the path must have the form abfs://CONTAINER@ACCOUNT.dfs.core.windows.net/path".into(),
        )
    })?;

    let get = |name: &str| settings.get(account, &format!("fs.azure.{name}")).map(str::to_owned);
    let endpoint = get("blob.endpoint").unwrap_or_else(|| format!("https://{account}.blob.{domain}"));
    if !endpoint.starts_with("http://") && !endpoint.starts_with("https://") {
        return Err(invalid_input_error("fs.azure.blob.endpoint must begin with http:// or https://".into()));
    }

    let builder = MicrosoftAzureBuilder::new()
        .with_account(account)
        .with_container_name(container)
        .with_endpoint(endpoint.trim_end_matches('/').to_owned())
        .with_retry(RETRY_POLICY)
        .with_http_connector(Connector::new(environment));
    with_credentials(builder, &get, environment)?
        .build()
        .map_err(|error| invalid_input_error(explain(&error)))
}

/// Splits a URL authority into the container, the account and the domain. Returns `None` unless the domain is
/// one of [`STORAGE_DOMAINS`].
fn parse_authority(authority: &str) -> Option<(&str, &str, &str)> {
    let (container, host) = authority.split_once('@')?;
    let (account, service) = host.split_once('.')?;
    let domain = service.strip_prefix("dfs.").or_else(|| service.strip_prefix("blob."))?;
    let is_account = !account.is_empty() && account.bytes().all(|byte| byte.is_ascii_alphanumeric());
    (is_account && !container.is_empty() && STORAGE_DOMAINS.contains(&domain))
        .then_some((container, account, domain))
}

/// Adds the configured credentials to `builder`. Always selects a credential type, because the client's
/// default falls back to the metadata service.
fn with_credentials(
    builder: MicrosoftAzureBuilder,
    get: &dyn Fn(&str) -> Option<String>,
    environment: &dyn Fn(&str) -> Option<String>,
) -> io::Result<MicrosoftAzureBuilder> {
    let auth_type = get("account.auth.type").map(|name| name.to_ascii_lowercase());
    let is_allowed = |name: &str| auth_type.as_deref().is_none_or(|selected| selected == name);
    if let Some(key) = get("account.key")
        && is_allowed("sharedkey")
    {
        return Ok(builder.with_credential_type("access_key").with_access_key(key));
    }
    if let Some(token) = get("sas.fixed.token")
        && is_allowed("sas")
    {
        return Ok(builder.with_credential_type("sas_token").with_config(AzureConfigKey::SasKey, token));
    }
    match get("account.oauth.provider.type") {
        Some(provider) if is_allowed("oauth") => {
            with_oauth(builder, &provider, &|name| get(&format!("account.oauth2.{name}")), environment)
        }
        _ => Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "no credentials were found: set fs.azure.account.key, fs.azure.sas.fixed.token or \
             fs.azure.account.oauth.provider.type in this process's configuration, to match \
             fs.azure.account.auth.type if that is set",
        )),
    }
}

/// Configures OAuth credentials. `get` returns a setting by its name after `fs.azure.account.oauth2.`.
fn with_oauth(
    builder: MicrosoftAzureBuilder,
    provider: &str,
    get: &dyn Fn(&str) -> Option<String>,
    environment: &dyn Fn(&str) -> Option<String>,
) -> io::Result<MicrosoftAzureBuilder> {
    let missing =
        |name: &str| invalid_input_error(format!("{provider} requires fs.azure.account.oauth2.{name}"));
    let required = |name: &str| get(name).ok_or_else(|| missing(name));
    let setting_or_env =
        |name: &str, variable: &str| get(name).or_else(|| environment(variable)).ok_or_else(|| missing(name));

    match provider.rsplit('.').next() {
        Some("ClientCredsTokenProvider") => {
            let endpoint = required("client.endpoint")?;
            let (host, tenant) = endpoint
                .split_once("/oauth2/")
                .and_then(|(start, _)| start.rsplit_once('/'))
                .ok_or_else(|| {
                    invalid_input_error(
                        "fs.azure.account.oauth2.client.endpoint must end with /TENANT/oauth2/token".into(),
                    )
                })?;
            Ok(builder
                .with_credential_type("client_secret")
                .with_authority_host(host)
                .with_client_secret_authorization(required("client.id")?, required("client.secret")?, tenant))
        }
        Some("WorkloadIdentityTokenProvider") => {
            let builder = builder
                .with_credential_type("workload_identity")
                .with_client_id(setting_or_env("client.id", "AZURE_CLIENT_ID")?)
                .with_tenant_id(setting_or_env("msi.tenant", "AZURE_TENANT_ID")?)
                .with_federated_token_file(setting_or_env("token.file", "AZURE_FEDERATED_TOKEN_FILE")?);
            let host = environment("AZURE_AUTHORITY_HOST");
            Ok(host
                .iter()
                .fold(builder, |builder, host| builder.with_authority_host(host.trim_end_matches('/'))))
        }
        Some("MsiTokenProvider") => {
            let builder = builder.with_credential_type("managed_identity");
            Ok(get("client.id").into_iter().fold(builder, MicrosoftAzureBuilder::with_client_id))
        }
        _ => Err(invalid_input_error(format!(
            "fs.azure.account.oauth.provider.type names {provider}, which is not supported; supported are: \
             ClientCredsTokenProvider, WorkloadIdentityTokenProvider, MsiTokenProvider"
        ))),
    }
}

fn invalid_input_error(reason: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::settings;

    /// The error from creating a client with these settings, if any. No request is sent.
    fn creation_error(authority: &str, entries: &[(&str, &str)]) -> Option<String> {
        container_client(authority, &settings(entries), &|_| None).err().map(|error| error.to_string())
    }

    #[test]
    fn account_without_credentials_or_azure_domain_is_rejected() {
        let key = ("fs.azure.account.key.one.dfs.core.windows.net", "a2V5");
        assert_eq!(creation_error("c@one.blob.core.windows.net", &[key]), None);
        let provider = |name| ("fs.azure.account.oauth.provider.type", name);
        for (authority, set, expected) in [
            ("c@two.dfs.core.windows.net", vec![key], "no credentials were found"),
            (
                "c@one.dfs.core.windows.net",
                vec![key, ("fs.azure.account.auth.type", "OAuth")],
                "no credentials",
            ),
            ("c@one.dfs.core.windows.net", vec![provider("a.ClientCredsTokenProvider")], "client.endpoint"),
            ("c@one.dfs.core.windows.net", vec![provider("Other")], "not supported"),
            ("c@one.dfs.example.invalid", vec![key], "must have the form"),
            ("c", vec![key], "must have the form"),
        ] {
            assert!(
                creation_error(authority, &set).is_some_and(|error| error.contains(expected)),
                "{authority} {set:?}"
            );
        }
    }
}
