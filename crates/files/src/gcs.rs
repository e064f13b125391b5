//! Creates Google Cloud Storage clients from the process's `gs.*` settings.
//!
//! Invariant: the metadata server is contacted only if `gs.auth.type` is `COMPUTE_ENGINE`.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use object_store::StaticCredentialProvider;
use object_store::gcp::{GcpCredential, GoogleCloudStorage, GoogleCloudStorageBuilder};

use crate::requests::Connector;
use crate::responses::{RETRY_POLICY, explain};
use crate::settings::Settings;

const DEFAULT_ENDPOINT: &str = "https://storage.googleapis.com";
/// The file that `gcloud auth application-default login` writes, relative to the home directory.
const GCLOUD_CREDENTIALS: &str = ".config/gcloud/application_default_credentials.json";

/// A bucket's client.
#[derive(Debug)]
pub(crate) struct GcsBucket {
    pub(crate) store: Arc<GoogleCloudStorage>,
    /// The bucket's URL, for requests that the client does not offer.
    pub(crate) url: String,
}

impl GcsBucket {
    pub(crate) fn new(
        name: &str,
        settings: &Settings,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> io::Result<Self> {
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            return Err(io::Error::new(ErrorKind::InvalidInput, "the bucket name is not valid"));
        }

        let get = |setting| settings.get(name, setting);
        let endpoint = get("gs.storage.root.url").unwrap_or(DEFAULT_ENDPOINT).trim_end_matches('/');
        let builder = GoogleCloudStorageBuilder::new()
            .with_bucket_name(name)
            .with_base_url(endpoint)
            // Bulk deletion belongs to the JSON API, which a custom endpoint may lack.
            .with_disable_bulk_delete(true)
            .with_retry(RETRY_POLICY)
            .with_http_connector(Connector::new(environment));

        let builder = match get("gs.auth.type").map(str::to_ascii_uppercase).as_deref() {
            Some("UNAUTHENTICATED") => {
                let empty_credentials =
                    StaticCredentialProvider::new(GcpCredential { bearer: String::new() });
                builder.with_skip_signature(true).with_credentials(Arc::new(empty_credentials))
            }
            // Without a credentials file, the client asks the metadata server.
            Some("COMPUTE_ENGINE") => builder,
            _ => {
                let configured = get("gs.auth.service.account.json.keyfile");
                builder.with_application_credentials(credentials_file(configured, environment)?)
            }
        };

        let store =
            builder.build().map_err(|error| io::Error::new(ErrorKind::InvalidInput, explain(&error)))?;
        Ok(Self { store: Arc::new(store), url: format!("{endpoint}/{name}") })
    }
}

fn credentials_file(
    configured: Option<&str>,
    environment: &dyn Fn(&str) -> Option<String>,
) -> io::Result<String> {
    let gcloud_file = || Some(format!("{}/{GCLOUD_CREDENTIALS}", environment("HOME")?));
    configured
        .map(str::to_owned)
        .or_else(|| environment("GOOGLE_APPLICATION_CREDENTIALS"))
        .or_else(|| gcloud_file().filter(|file| Path::new(file).exists()))
        .ok_or_else(|| {
            io::Error::new(
                ErrorKind::PermissionDenied,
                "no credentials were found: set gs.auth.service.account.json.keyfile in this process's \
                 configuration or GOOGLE_APPLICATION_CREDENTIALS in its environment, or set gs.auth.type to \
                 COMPUTE_ENGINE or UNAUTHENTICATED",
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::settings;

    #[test]
    fn missing_credentials_are_an_error_before_any_request() {
        let error = GcsBucket::new("b", &settings(&[]), &|_| None).expect_err("no credentials");
        assert!(error.to_string().contains("GOOGLE_APPLICATION_CREDENTIALS"), "{error}");
        let set = [("fs.gs.auth.type", "unauthenticated"), ("gs.storage.root.url", "http://127.0.0.1:1/")];
        let bucket = GcsBucket::new("b", &settings(&set), &|_| None).expect("a client");
        assert_eq!(bucket.url, "http://127.0.0.1:1/b");
    }
}
