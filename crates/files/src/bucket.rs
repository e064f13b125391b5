//! Creates and caches object store clients, and runs their requests from any thread.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, S3ConditionalPut};
use object_store::azure::MicrosoftAzure;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpRequestBody};
use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;
use object_store::{ClientOptions, ObjectStore};
use parking_lot::Mutex;
use streamkeeper_diagnostics::warn;
pub(crate) use streamkeeper_net::blocking::begin;

use crate::aws::{AwsKeys, AwsRole, CredentialVendor};
use crate::azure;
use crate::credentials::{self, Source, TemporaryCredentials};
use crate::error_codes::error_message;
use crate::gcs::GcsBucket;
use crate::hdfs::HdfsStore;
use crate::logins;
use crate::metadata::PathMetadata;
use crate::path::{Service, parse, service};
use crate::requests::{Connector, Signer};
use crate::responses::{RETRY_POLICY, explain};
pub(crate) use crate::responses::{await_result, wait};
use crate::settings::{self, Settings};

/// The client for one bucket or container.
#[derive(Clone)]
pub(crate) enum Bucket {
    S3(Arc<AmazonS3>),
    Gcs(Arc<GcsBucket>),
    Azure(Arc<MicrosoftAzure>),
    Hdfs(HdfsStore),
}

impl Bucket {
    fn store(&self) -> Arc<dyn ObjectStore> {
        match self {
            Self::S3(store) => store.clone(),
            Self::Gcs(bucket) => bucket.store.clone(),
            Self::Azure(store) => store.clone(),
            Self::Hdfs(store) => store.to_object_store(None),
        }
    }

    pub(crate) fn uploads(&self) -> Arc<dyn MultipartStore> {
        match self {
            Self::S3(store) => store.clone(),
            Self::Gcs(bucket) => bucket.store.clone(),
            Self::Azure(store) => store.clone(),
            Self::Hdfs(store) => store.uploads(),
        }
    }
}

/// The cached clients, by service and URL authority.
static BUCKETS: Mutex<BTreeMap<(Service, String), Bucket>> = Mutex::new(BTreeMap::new());

/// Drops the cached clients after a settings change. Clients in use keep their old settings.
pub(crate) fn clear_client_cache() {
    BUCKETS.lock().clear();
}

/// Returns the store that holds a remote path, and the path's key in that store.
///
/// # Errors
/// When the path names no bucket, or the bucket's settings are incomplete.
pub fn store(path: &Path) -> io::Result<(Arc<dyn ObjectStore>, Key)> {
    let (bucket, key) = bucket(path)?;
    Ok((bucket.store(), key))
}

/// Like [`store`], for a directory whose content the caller owns. In HDFS, its files are private, and its
/// subdirectories are removed when they become empty.
///
/// # Errors
/// As [`store`].
pub fn owned_store(directory: &Path) -> io::Result<(Arc<dyn ObjectStore>, Key)> {
    match bucket(directory)? {
        (Bucket::Hdfs(store), key) => Ok((store.to_object_store(Some(key.clone())), key)),
        (bucket, key) => Ok((bucket.store(), key)),
    }
}

/// The metadata of a remote path, or `None` if its store has no directories.
pub(crate) fn native_metadata(path: &Path) -> io::Result<Option<PathMetadata>> {
    match bucket(path)? {
        (Bucket::Hdfs(store), key) => store.metadata(&key).map(Some),
        _ => Ok(None),
    }
}

/// Removes a remote directory. Returns false if its store has no directories.
pub(crate) fn remove_native_directory(path: &Path, is_recursive: bool) -> io::Result<bool> {
    match bucket(path)? {
        (Bucket::Hdfs(store), key) => store.remove_directory(&key, is_recursive).map(|()| true),
        _ => Ok(false),
    }
}

pub(crate) fn bucket(path: &Path) -> io::Result<(Bucket, Key)> {
    let (authority, key) = parse(path)?;
    let service = service(path).unwrap_or(Service::S3);
    let bucket = cached_bucket(service, authority).map_err(|error| {
        let name = match service {
            Service::S3 => format!("bucket `{}`", logins::split_login(authority).1),
            Service::Gcs | Service::Azure => format!("bucket `{authority}`"),
            Service::Hdfs => format!("hdfs://{authority}"),
        };
        io::Error::new(error.kind(), format!("{name}: {error}"))
    })?;
    Ok((bucket, key))
}

/// Returns the client for a path's authority, and creates it on first use.
fn cached_bucket(service: Service, authority: &str) -> io::Result<Bucket> {
    let mut buckets = BUCKETS.lock();
    let id = (service, authority.to_owned());
    if let Some(cached) = buckets.get(&id) {
        return Ok(cached.clone());
    }
    let settings = settings::current();
    let bucket = match service {
        Service::S3 => Bucket::S3(Arc::new(new_s3_bucket(authority, &settings)?)),
        Service::Gcs => Bucket::Gcs(Arc::new(GcsBucket::new(authority, &settings, &environment)?)),
        Service::Azure => {
            Bucket::Azure(Arc::new(azure::container_client(authority, &settings, &environment)?))
        }
        Service::Hdfs => Bucket::Hdfs(HdfsStore::new(authority, &settings)?),
    };
    buckets.insert(id, bucket.clone());
    Ok(bucket)
}

fn new_s3_bucket(authority: &str, settings: &Settings) -> io::Result<AmazonS3> {
    let (login, name) = logins::split_login(authority);
    let (overrides, vendor) = login.map(|login| (login.settings, login.vendor)).unwrap_or_default();
    let settings = settings.with_overrides(name, overrides);
    for (setting, why) in settings.ineffective_settings(name) {
        warn!(NoEffect, "s3.{setting} has no effect for bucket `{name}`: {why}");
    }
    s3_client_builder(name, &settings, vendor, &environment).and_then(build_s3_client)
}

pub(crate) fn process_credentials() -> io::Result<AwsKeys> {
    // `AWS` is not a valid bucket name, so no per-bucket settings apply. The client sends no request to S3.
    let Bucket::S3(store) = cached_bucket(Service::S3, "AWS")? else {
        return Err(ErrorKind::Unsupported.into());
    };
    let credential = wait(async move { store.credentials().get_credential().await })?;
    Ok(to_aws_keys(&credential))
}

pub(crate) fn role_credentials(role: &AwsRole) -> io::Result<AwsKeys> {
    let provider = credentials::role::provider(role, process_credentials, &environment)?;
    let credential = wait(async move { object_store::CredentialProvider::get_credential(&*provider).await })?;
    Ok(to_aws_keys(&credential))
}

fn to_aws_keys(credential: &object_store::aws::AwsCredential) -> AwsKeys {
    AwsKeys {
        key_id: credential.key_id.clone(),
        secret_key: credential.secret_key.clone(),
        token: credential.token.clone(),
        expires_ms: None,
    }
}

pub(crate) fn build_s3_client(builder: AmazonS3Builder) -> io::Result<AmazonS3> {
    builder.build().map_err(|error| io::Error::new(ErrorKind::InvalidInput, explain(&error)))
}

/// Configures a bucket's client. It always sets a credentials source, because the client's default is the
/// instance metadata service.
pub(crate) fn s3_client_builder(
    name: &str,
    settings: &Settings,
    vendor: Option<Arc<dyn CredentialVendor>>,
    environment: &dyn Fn(&str) -> Option<String>,
) -> io::Result<AmazonS3Builder> {
    let get = |setting: &str| settings.get(name, setting).map(str::to_owned);
    let region = get("region")
        .or_else(|| environment("AWS_REGION"))
        .or_else(|| environment("AWS_DEFAULT_REGION"))
        .or_else(|| credentials::region(settings, name, environment))
        .unwrap_or_else(|| "us-east-1".into());
    let mut connector = Connector::new(environment);
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(name)
        .with_region(&region)
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        .with_retry(RETRY_POLICY);

    let endpoint = get("endpoint")
        .or_else(|| environment("AWS_ENDPOINT_URL_S3"))
        .or_else(|| environment("AWS_ENDPOINT_URL"));
    // Default to path-style access with a custom endpoint: other servers rarely support virtual hosts.
    let is_virtual_hosted = !settings.get_bool(name, "path.style.access").unwrap_or(endpoint.is_some());
    builder = builder.with_virtual_hosted_style_request(is_virtual_hosted);
    if let Some(endpoint) = endpoint {
        let scheme =
            if settings.get_bool(name, "connection.ssl.enabled") == Some(false) { "http" } else { "https" };
        let (scheme, host) = endpoint.split_once("://").unwrap_or((scheme, &endpoint));
        let host = host.trim_end_matches('/');
        let host = if is_virtual_hosted { format!("{name}.{host}") } else { host.to_owned() };
        builder = builder.with_endpoint(format!("{scheme}://{host}"));
    }
    builder = with_encryption(builder, get("encryption.algorithm"), get("encryption.key"))?;

    let source = match vendor {
        Some(vendor) => Source::Temporary(Arc::new(TemporaryCredentials::vended(vendor))),
        None => credentials::resolve_source(settings, name, &region, environment)?,
    };
    let builder = match source {
        Source::Anonymous => {
            builder.with_skip_signature(true).with_credentials(Arc::new(AnonymousCredentials))
        }
        Source::Temporary(credentials) => {
            connector.signer = Some(Signer { credentials: credentials.clone(), region });
            builder.with_credentials(credentials)
        }
        Source::Static(credential) => {
            builder.with_credentials(Arc::new(object_store::StaticCredentialProvider::new(credential)))
        }
        Source::InstanceProfile => match environment("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
            Some(address) => builder.with_config(AmazonS3ConfigKey::MetadataEndpoint, address),
            None => builder,
        },
    };
    Ok(builder.with_http_connector(connector))
}

fn with_encryption(
    builder: AmazonS3Builder,
    algorithm: Option<String>,
    key: Option<String>,
) -> io::Result<AmazonS3Builder> {
    let invalid = |reason| io::Error::new(ErrorKind::InvalidInput, reason);
    let Some(algorithm) = algorithm else { return Ok(builder) };
    let header_value = match (algorithm.to_ascii_uppercase().as_str(), key) {
        ("SSE-KMS", Some(key)) => return Ok(builder.with_sse_kms_encryption(key)),
        ("DSSE-KMS", Some(key)) => return Ok(builder.with_dsse_kms_encryption(key)),
        ("SSE-C", Some(key)) => return Ok(builder.with_ssec_encryption(key)),
        ("SSE-C", None) => return Err(invalid("SSE-C encryption requires s3.encryption.key")),
        ("AES256", _) => "AES256",
        ("SSE-KMS", None) => "aws:kms",
        ("DSSE-KMS", None) => "aws:kms:dsse",
        _ => return Err(invalid("s3.encryption.algorithm must be AES256, SSE-KMS, DSSE-KMS or SSE-C")),
    };
    Ok(builder.with_config("aws_server_side_encryption".parse().map_err(io::Error::other)?, header_value))
}

/// A credential provider for anonymous access. It prevents the default credential lookup.
#[derive(Debug)]
struct AnonymousCredentials;

#[async_trait]
impl object_store::CredentialProvider for AnonymousCredentials {
    type Credential = object_store::aws::AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<Self::Credential>> {
        let source = "requests are not signed".into();
        Err(object_store::Error::Generic { store: "S3", source })
    }
}

/// Sends a GET request to a presigned URL, or with a bearer token, and returns the response body.
pub(crate) fn get_text(url: &str, bearer: Option<&str>) -> io::Result<String> {
    static CLIENT: OnceLock<object_store::Result<HttpClient>> = OnceLock::new();
    let client = CLIENT.get_or_init(|| Connector::new(&environment).connect(&ClientOptions::default()));
    let client = client.as_ref().map_err(|error| io::Error::other(explain(error)))?.clone();

    let mut request = HttpRequest::new(HttpRequestBody::empty());
    if let Some(token) = bearer {
        let value = format!("Bearer {token}").parse().map_err(io::Error::other)?;
        request.headers_mut().insert("authorization", value);
    }
    *request.uri_mut() = url.parse().map_err(io::Error::other)?;

    let failed = |error: HttpError| object_store::Error::Generic { store: "S3", source: error.into() };
    let (status, text) = wait(async move {
        let response = client.execute(request).await.map_err(failed)?;
        let status = response.status();
        Ok((status, response.into_body().bytes().await.map_err(failed)?))
    })?;

    let text = String::from_utf8_lossy(&text).into_owned();
    match status.is_success() {
        true => Ok(text),
        false => Err(io::Error::other(
            error_message(&text).unwrap_or_else(|| format!("the server returned {status}")),
        )),
    }
}

/// The value of an environment variable, unless it is empty.
fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use object_store::signer::{Method, Signer};

    use super::*;
    use crate::settings::tests::settings;

    fn object_url(entries: &[(&str, &str)]) -> Result<String, String> {
        let all = [&[("s3.access-key", "a"), ("s3.secret-key", "b")], entries].concat();
        let bucket = s3_client_builder("my-data", &settings(&all), None, &|_| None).and_then(build_s3_client);
        let bucket = bucket.map_err(|error| error.to_string())?;
        let key = Key::from("k");
        let signed = bucket.signed_url(Method::GET, &key, Duration::from_secs(1));
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let url = runtime.block_on(signed).map_err(|error| error.to_string())?;
        Ok(url.as_str().split('?').next().unwrap_or_default().to_owned())
    }

    #[test]
    fn bucket_url_follows_the_settings() {
        assert_eq!(object_url(&[]).unwrap(), "https://my-data.s3.us-east-1.amazonaws.com/k");
        let in_path = [("s3.path.style.access", "true"), ("s3.region", "eu-west-1")];
        assert_eq!(object_url(&in_path).unwrap(), "https://s3.eu-west-1.amazonaws.com/my-data/k");
        assert_eq!(
            object_url(&[("s3.endpoint", "http://127.0.0.1:9000/")]).unwrap(),
            "http://127.0.0.1:9000/my-data/k"
        );
        let named = [("s3.endpoint", "minio.local"), ("s3.path.style.access", "false")];
        assert_eq!(object_url(&named).unwrap(), "https://my-data.minio.local/k");
        let plain = [("s3.endpoint", "minio.local:9000"), ("s3.connection.ssl.enabled", "false")];
        assert_eq!(object_url(&plain).unwrap(), "http://minio.local:9000/my-data/k");
    }

    #[test]
    fn instance_metadata_endpoint_is_taken_from_the_environment() {
        let set = settings(&[("s3.aws.credentials.provider", "InstanceProfileCredentialsProvider")]);
        let environment = |name: &str| {
            (name == "AWS_EC2_METADATA_SERVICE_ENDPOINT").then(|| "http://127.0.0.1:1".to_owned())
        };
        let builder = s3_client_builder("b", &set, None, &environment).expect("settings");
        let address = builder.get_config_value(&AmazonS3ConfigKey::MetadataEndpoint);
        assert_eq!(address.as_deref(), Some("http://127.0.0.1:1"));
    }

    #[test]
    fn unreachable_server_is_named_in_the_error() {
        let closed_address = std::net::TcpListener::bind("127.0.0.1:0")
            .expect("a port")
            .local_addr()
            .expect("a local address");
        let endpoint = format!("http://{closed_address}");
        let set = [("s3.access-key", "a"), ("s3.secret-key", "b"), ("s3.endpoint", endpoint.as_str())];
        let bucket = s3_client_builder("b", &settings(&set), None, &|_| None)
            .and_then(build_s3_client)
            .expect("settings");
        let request = async move { object_store::ObjectStoreExt::head(&bucket, &Key::from("k")).await };
        let error = wait(request).expect_err("the port is closed");
        assert!(error.to_string().starts_with(&format!("{endpoint} cannot be reached: ")), "{error}");
    }
}
