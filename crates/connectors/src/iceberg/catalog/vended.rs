//! The storage settings and credentials that a REST catalog returns with a table, and their renewal.
//!
//! Invariant: `storage-credentials` take precedence over the table's `config`, which takes precedence over
//! the catalog's options. Vended credentials are shared only between catalogs with identical options.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_files::aws::{AwsKeys, CredentialVendor};

use super::super::format::metadata::texts;
use super::super::format::schema::items;
use super::super::storage::{Storage, StorageScope, has_prefix};
use super::super::storage_options::{ignored_options, s3_settings};
use super::History;
use super::rest_client::RestClient;

const KEY_ID: &str = "s3.access-key-id";
const SECRET_KEY: &str = "s3.secret-access-key";
const SESSION_TOKEN: &str = "s3.session-token";

/// Renews the credentials for one prefix of a table's files, by loading the table again.
struct TableCredentials {
    identity: String,
    client: Arc<RestClient>,
    /// The table's path in the REST API.
    path: String,
    prefix: String,
    /// The credentials that came with the table, until their first use.
    initial_keys: Mutex<Option<AwsKeys>>,
}

/// The storage options in a load-table response, by location prefix. The first prefix is empty, and so
/// matches all locations.
fn options_by_prefix(response: &Value) -> Vec<(String, OptionMap)> {
    let config = texts(&response["config"]);
    let mut all = vec![(String::new(), config.clone())];
    for credential in items(&response["storage-credentials"]) {
        let mut options = config.clone();
        let overrides = texts(&credential["config"]);
        if overrides.contains_key(KEY_ID) {
            options.retain(|name, _| !name.starts_with(SESSION_TOKEN));
        }
        options.extend(overrides);
        all.push((credential["prefix"].as_str().unwrap_or_default().to_owned(), options));
    }
    all
}

fn aws_keys(options: &OptionMap) -> Option<AwsKeys> {
    Some(AwsKeys {
        key_id: options.get(KEY_ID)?.clone(),
        secret_key: options.get(SECRET_KEY)?.clone(),
        token: options.get(SESSION_TOKEN).cloned(),
        expires_ms: options.get("s3.session-token-expires-at-ms").and_then(|time| time.parse().ok()),
    })
}

/// Creates the storage of the table at `path` from the catalog's load-table response.
pub(super) fn table_storage(
    client: &Arc<RestClient>,
    path: &str,
    table_uuid: &str,
    response: &Value,
) -> OperatorResult<Storage> {
    let mut scopes = Vec::new();
    let mut ignored = Vec::new();
    for (prefix, vended) in options_by_prefix(response) {
        let keys = aws_keys(&vended);
        let mut options = client.configured()?.clone();
        options.extend(vended);
        ignored.extend(
            ignored_options(&options)
                .filter(|name| !client.user_options.contains_key(*name))
                .map(str::to_owned),
        );

        let vendor = keys.map(|keys| {
            options.retain(|name, _| ![KEY_ID, SECRET_KEY, SESSION_TOKEN].contains(&name.as_str()));
            Arc::new(TableCredentials {
                identity: format!("{:?}", (&client.user_options, path, table_uuid, &prefix)),
                client: client.clone(),
                path: path.to_owned(),
                prefix: prefix.clone(),
                initial_keys: Mutex::new(Some(keys)),
            }) as Arc<dyn CredentialVendor>
        });

        let settings = s3_settings(&options).map_err(|reason| {
            OperatorError::fatal(format!(
                "the Iceberg catalog at {} sets an invalid option: {reason}",
                client.uri
            ))
        })?;
        scopes.push(StorageScope { prefix, settings, vendor });
    }

    if !ignored.is_empty() && client.has_warned.set(()).is_ok() {
        ignored.sort_unstable();
        ignored.dedup();
        notice::warn(
            WarningKind::NoEffect,
            format_args!(
                "the Iceberg catalog at {} sets storage options that are not supported, and have no effect: '{}'",
                client.uri,
                ignored.join("', '")
            ),
        );
    }
    Ok(Storage::new(scopes))
}

impl CredentialVendor for TableCredentials {
    fn identity(&self) -> &str {
        &self.identity
    }

    fn credentials(&self) -> io::Result<AwsKeys> {
        let initial = self.initial_keys.lock().take();
        if let Some(keys) =
            initial.filter(|keys| keys.expires_ms.is_none_or(|time| time > SystemClock.now_ms()))
        {
            return Ok(keys);
        }

        let loaded = self.client.load_table(&self.path, History::Heads).map_err(|error| {
            let kind = if error.is_recoverable() { ErrorKind::Other } else { ErrorKind::PermissionDenied };
            io::Error::new(kind, error.to_string())
        })?;
        let scopes = loaded.iter().flat_map(|(_, response)| options_by_prefix(response));
        let scope = scopes
            .filter(|(prefix, _)| has_prefix(&self.prefix, prefix))
            .max_by_key(|(prefix, _)| prefix.len());
        scope.and_then(|(_, options)| aws_keys(&options)).ok_or_else(|| {
            let reason = format!(
                "the Iceberg catalog at {} no longer vends credentials for the table",
                self.client.uri
            );
            io::Error::new(ErrorKind::PermissionDenied, reason)
        })
    }
}
