//! Assumes an IAM role with the process's credentials (STS `AssumeRole`).

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::HttpRequestBody;
use parking_lot::Mutex;
use streamkeeper_net::blocking::{Body, Request};
use streamkeeper_net::form::encoded;

use super::credentials_error;
use super::temporary::{Origin, ProcessCredentials, TemporaryCredentials, sts_endpoint};
use crate::aws::{AwsKeys, AwsRole};

const MAX_CACHED_ROLES: usize = 256;

/// Returns the provider of a role's credentials, and creates it on first use.
pub(crate) fn provider(
    role: &AwsRole,
    process_credentials: ProcessCredentials,
    environment: &dyn Fn(&str) -> Option<String>,
) -> io::Result<Arc<TemporaryCredentials>> {
    static PROVIDERS: Mutex<BTreeMap<AwsRole, Arc<TemporaryCredentials>>> = Mutex::new(BTreeMap::new());

    // Validate the region: it comes from a table definition, and becomes part of the STS host name.
    if !role.sts_region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Err(credentials_error(&format!(
            "'{}' is not an AWS region, such as eu-west-1",
            role.sts_region
        )));
    }

    let mut providers = PROVIDERS.lock();
    if providers.len() > MAX_CACHED_ROLES {
        providers.clear();
    }
    let provider = providers.entry(role.clone()).or_insert_with(|| {
        let endpoint = sts_endpoint(environment, &role.sts_region);
        let origin = Origin::AssumedRole { endpoint, role: role.clone(), process_credentials };
        Arc::new(TemporaryCredentials::new(origin, environment("AWS_CA_BUNDLE").map(PathBuf::from)))
    });
    Ok(provider.clone())
}

/// Builds the signed `AssumeRole` request.
pub(super) async fn assume_role_request(
    endpoint: &str,
    role: &AwsRole,
    process_credentials: ProcessCredentials,
) -> io::Result<Request<Body>> {
    let mut form = format!(
        "Action=AssumeRole&Version=2011-06-15&RoleArn={}&RoleSessionName={}",
        encoded(&role.arn),
        encoded(&role.session_name)
    );
    if let Some(external_id) = &role.external_id {
        form += &format!("&ExternalId={}", encoded(external_id));
    }
    let mut request = Request::post(endpoint)
        .header("content-type", "application/x-www-form-urlencoded")
        .body(HttpRequestBody::from(form.clone()))
        .map_err(|error| credentials_error(&format!("the STS endpoint {endpoint} is invalid: {error}")))?;

    let AwsKeys { key_id, secret_key, token, .. } =
        tokio::task::spawn_blocking(process_credentials).await.map_err(io::Error::other)??;
    let credential = AwsCredential { key_id, secret_key, token };
    AwsAuthorizer::new(&credential, "sts", &role.sts_region)
        .try_authorize(&mut request, None)
        .map_err(|error| credentials_error(&format!("cannot sign the request to {endpoint}: {error}")))?;
    Ok(request.map(|_| Body::from(form)))
}
