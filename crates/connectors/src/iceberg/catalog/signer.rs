//! Signs requests to a REST catalog with AWS Signature Version 4, as AWS Glue and S3 Tables require.

use chrono::Utc;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::aws::AwsKeys;
use streamkeeper_files::logins::process_credentials;
use streamkeeper_net::blocking::{Method, Uri};

use crate::sigv4::{Headers, Signer, sha256};

pub(super) struct RequestSigner {
    pub(super) region: String,
    service: String,
    /// The configured credentials. `None` uses those of the process.
    keys: Option<AwsKeys>,
}

impl RequestSigner {
    pub(super) fn new(options: &OptionMap) -> Result<Self, String> {
        let get = |name: &str| options.get(name).cloned();
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let region = get("rest.signing-region")
            .or_else(|| get("client.region"))
            .or_else(|| variable("AWS_REGION"))
            .or_else(|| variable("AWS_DEFAULT_REGION"))
            .ok_or("SigV4 authentication requires a region: set 'client.region' or 'rest.signing-region'")?;

        let keys = match (get("rest.access-key-id"), get("rest.secret-access-key")) {
            (Some(key_id), Some(secret_key)) => {
                Some(AwsKeys { key_id, secret_key, token: get("rest.session-token"), expires_ms: None })
            }
            (None, None) => None,
            _ => {
                return Err(
                    "'rest.access-key-id' and 'rest.secret-access-key' must be set together".to_owned()
                );
            }
        };
        Ok(Self {
            region,
            service: get("rest.signing-name").unwrap_or_else(|| "execute-api".to_owned()),
            keys,
        })
    }

    /// Adds the signature and the headers that it needs.
    pub(super) fn sign(
        &self,
        method: &Method,
        url: &Uri,
        headers: &mut Headers,
        body: &str,
    ) -> OperatorResult<()> {
        let keys = self.keys.clone().map_or_else(process_credentials, Ok);
        let keys =
            keys.map_err(|error| OperatorError::io("cannot sign a request to the Iceberg catalog", &error))?;

        // Move a bearer token aside as Iceberg's clients do, because the signature needs `authorization`.
        if let Some(bearer) = headers.remove("authorization") {
            headers.insert("original-authorization".to_owned(), bearer);
        }
        headers.insert("host".to_owned(), url.authority().map(ToString::to_string).unwrap_or_default());
        headers.insert("x-amz-content-sha256".to_owned(), sha256(body));

        let signer = Signer { keys: &keys, region: &self.region, service: &self.service, now: Utc::now() };
        signer.sign_headers(method.as_str(), url, body, headers);
        Ok(())
    }
}
