//! The known settings, and their current values in this process.

use std::collections::BTreeMap;
#[cfg(feature = "s3")]
use std::sync::Arc;

use parking_lot::RwLock;
use streamkeeper_kerberos::settings as kerberos;

/// The keys of the directory with Hadoop's `core-site.xml` and `hdfs-site.xml`.
pub const HADOOP_CONF_DIR: [&str; 2] = ["env.hadoop.conf.dir", "fs.hdfs.hadoopconf"];

/// The prefix of keys that override a property of Hadoop's configuration.
pub(crate) const HADOOP_PREFIX: &str = "flink.hadoop.";

const S3_KEY_PREFIXES: [&str; 3] = ["s3.", "s3a.", "fs.s3a."];

/// Aliases of setting names.
const SYNONYMS: [(&str, &str); 7] = [
    ("access.key", "access-key"),
    ("secret.key", "secret-key"),
    ("session-token", "session.token"),
    ("path-style-access", "path.style.access"),
    ("endpoint.region", "region"),
    ("server-side-encryption-algorithm", "encryption.algorithm"),
    ("server-side-encryption.key", "encryption.key"),
];

/// The declaration of an S3 setting.
#[derive(Debug, Clone, Copy)]
pub struct S3Setting {
    /// The setting's name without the prefix.
    pub name: &'static str,
    /// The accepted values. If empty, any value is accepted.
    pub accepted: &'static [&'static str],
    /// The human-readable default.
    pub default: &'static str,
    /// The human-readable description.
    pub help: &'static str,
}

const fn setting(
    name: &'static str,
    accepted: &'static [&'static str],
    default: &'static str,
    help: &'static str,
) -> S3Setting {
    S3Setting { name, accepted, default, help }
}

/// All S3 settings.
pub const S3_SETTINGS: &[S3Setting] = &[
    setting("access-key", &[], "none", "the access key id"),
    setting("secret-key", &[], "none", "the secret access key"),
    setting("session.token", &[], "none", "the session token of temporary credentials"),
    setting("endpoint", &[], "Amazon's", "the URL of an S3-compatible server, such as `http://minio:9000`"),
    setting("region", &[], "us-east-1", "the region of the buckets"),
    setting(
        "path.style.access",
        BOOLEAN_VALUES,
        "true with `s3.endpoint`",
        "puts the bucket in the URL's path instead of the host name",
    ),
    setting(
        "connection.ssl.enabled",
        BOOLEAN_VALUES,
        "true",
        "`false`: uses plain HTTP for an endpoint without a scheme",
    ),
    setting("anonymous-credentials", BOOLEAN_VALUES, "false", "sends unsigned requests, for public buckets"),
    setting(
        "aws.credentials.provider",
        &[],
        "none",
        "Java class names, as in Flink: `AnonymousAWSCredentialsProvider` for public buckets, \
         `IAMInstanceCredentialsProvider` for instance profile credentials",
    ),
    setting("auth.profile.name", &[], "`default`", "the profile to read from the credentials file"),
    setting(
        "auth.profile.file",
        &[],
        "`~/.aws/credentials`",
        "the profile file, which may name a command that provides credentials (`credential_process`)",
    ),
    setting(
        "encryption.algorithm",
        &["AES256", "SSE-KMS", "DSSE-KMS", "SSE-C"],
        "the bucket's default",
        "server-side encryption: `AES256`, `SSE-KMS`, `DSSE-KMS` or `SSE-C`",
    ),
    setting("encryption.key", &[], "none", "the KMS key id, or for `SSE-C` the key in Base64"),
];

/// The settings for Google Cloud Storage and Azure, with their complete names.
pub const GCS_AND_AZURE_SETTINGS: &[S3Setting] = &[
    setting(
        "gs.auth.type",
        &["APPLICATION_DEFAULT", "SERVICE_ACCOUNT_JSON_KEYFILE", "COMPUTE_ENGINE", "UNAUTHENTICATED"],
        "a credentials file",
        "`COMPUTE_ENGINE` uses the metadata server; `UNAUTHENTICATED` is for public buckets",
    ),
    setting(
        "gs.auth.service.account.json.keyfile",
        &[],
        "`GOOGLE_APPLICATION_CREDENTIALS`, else gcloud's file",
        "the credentials file of a service account or user",
    ),
    setting("gs.storage.root.url", &[], "Google's", "the URL of the Cloud Storage XML API"),
    setting(
        "fs.azure.account.auth.type",
        &["SharedKey", "SAS", "OAuth"],
        "the first that is configured",
        "`SharedKey`, `SAS` or `OAuth`",
    ),
    setting("fs.azure.account.key", &[], "none", "the storage account's shared key"),
    setting("fs.azure.sas.fixed.token", &[], "none", "a shared access signature"),
    setting(
        "fs.azure.account.oauth.provider.type",
        &[],
        "none",
        "`ClientCredsTokenProvider`, `WorkloadIdentityTokenProvider` or `MsiTokenProvider`",
    ),
    setting(
        "fs.azure.account.oauth2.client.id",
        &[],
        "none",
        "the client id; for a workload identity also `AZURE_CLIENT_ID`",
    ),
    setting("fs.azure.account.oauth2.client.secret", &[], "none", "the client secret"),
    setting(
        "fs.azure.account.oauth2.client.endpoint",
        &[],
        "none",
        "the token URL, which ends with `/TENANT/oauth2/token`",
    ),
    setting(
        "fs.azure.account.oauth2.msi.tenant",
        &[],
        "`AZURE_TENANT_ID`",
        "the tenant of a workload identity",
    ),
    setting(
        "fs.azure.account.oauth2.token.file",
        &[],
        "`AZURE_FEDERATED_TOKEN_FILE`",
        "the token file of a workload identity",
    ),
    setting(
        "fs.azure.blob.endpoint",
        &[],
        "the account's",
        "the URL of the Blob service, such as an emulator's",
    ),
];

const BOOLEAN_VALUES: &[&str] = &["true", "false"];

/// Splits a key into the bucket that it is limited to, if any, and the setting's name without the prefix.
fn split_key(key: &str) -> Option<(Option<&str>, &str)> {
    let rest = S3_KEY_PREFIXES.iter().find_map(|prefix| key.strip_prefix(prefix))?;
    let (bucket, name) = match rest.strip_prefix("bucket.") {
        // Match the setting's name from the end, because a bucket's name may contain dots too.
        Some(rest) => {
            let ends_with_setting =
                |name: &str| rest.strip_suffix(name).is_some_and(|rest| rest.ends_with('.'));
            let names =
                S3_SETTINGS.iter().map(|setting| setting.name).chain(SYNONYMS.iter().map(|(name, _)| *name));
            let name = names.filter(|name| ends_with_setting(name)).max_by_key(|name| name.len())?;
            (Some(&rest[..rest.len() - name.len() - 1]), name)
        }
        None => (None, rest),
    };
    let synonym = SYNONYMS.iter().find(|(alias, _)| *alias == name);
    Some((bucket, synonym.map_or(name, |(_, name)| name)))
}

/// The Google Cloud Storage or Azure setting that a key names, and the Azure account that it is limited to.
fn gcs_or_azure_setting(key: &str) -> Option<(Option<&str>, &'static S3Setting)> {
    let key = key.strip_prefix("fs.").filter(|rest| rest.starts_with("gs.")).unwrap_or(key);
    GCS_AND_AZURE_SETTINGS.iter().find_map(|setting| match key.strip_prefix(setting.name)? {
        "" => Some((None, setting)),
        host => {
            let (account, service) = host.strip_prefix('.')?.split_once('.')?;
            let is_host = service.starts_with("dfs.") || service.starts_with("blob.");
            (is_host && key.starts_with("fs.azure.")).then_some((Some(account), setting))
        }
    })
}

fn is_hdfs_setting(key: &str) -> bool {
    HADOOP_CONF_DIR.contains(&key) || key.starts_with(HADOOP_PREFIX) || kerberos::is_setting(key)
}

/// Whether a key configures an object store, HDFS or Kerberos. Every key with an S3 prefix does, even an unknown
/// one.
pub fn is_setting(key: &str) -> bool {
    S3_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
        || gcs_or_azure_setting(key).is_some()
        || is_hdfs_setting(key)
}

/// Validates a setting. Returns `None` for an unknown key.
///
/// # Errors
/// When the value is invalid. The message states what is accepted, and omits the value.
pub fn check(key: &str, value: &str) -> Option<Result<(), String>> {
    if key.starts_with(HADOOP_PREFIX) {
        return Some(Ok(()));
    }
    let s3_setting =
        split_key(key).and_then(|(_, name)| S3_SETTINGS.iter().find(|setting| setting.name == name));
    let S3Setting { accepted, .. } = s3_setting.or_else(|| Some(gcs_or_azure_setting(key)?.1))?;
    let is_accepted =
        accepted.is_empty() || accepted.iter().any(|choice| choice.eq_ignore_ascii_case(value.trim()));
    Some(if is_accepted { Ok(()) } else { Err(format!("supported are: {}", accepted.join(", "))) })
}

/// The configured values, by bucket and name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Settings(BTreeMap<(Option<String>, String), String>);

pub(super) static CURRENT_SETTINGS: RwLock<Option<Arc<Settings>>> = RwLock::new(None);

#[cfg(feature = "s3")]
pub(crate) fn current() -> Arc<Settings> {
    CURRENT_SETTINGS.read().clone().unwrap_or_default()
}

impl Settings {
    pub(super) fn from_entries<'a>(entries: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let values = entries.filter_map(|(key, value)| {
            let gcs_or_azure = gcs_or_azure_setting(key).map(|(account, setting)| (account, setting.name));
            let (bucket, name) =
                if is_hdfs_setting(key) { (None, key) } else { gcs_or_azure.or_else(|| split_key(key))? };
            Some(((bucket.map(str::to_owned), name.to_owned()), value.trim().to_owned()))
        });
        Self(values.filter(|(_, value)| !value.is_empty()).collect())
    }
}

#[cfg(feature = "s3")]
impl Settings {
    /// Returns these settings with overrides for a bucket. An overriding access key removes all other
    /// credential settings.
    pub(crate) fn with_overrides(&self, bucket: &str, overrides: BTreeMap<String, String>) -> Self {
        let mut merged = self.0.clone();
        if overrides.contains_key("access-key") {
            let is_credential_setting = |name: &str| {
                name.contains("credentials") || name.contains("token") || name.starts_with("auth.")
            };
            merged.retain(|(_, name), _| !is_credential_setting(name) && name != "secret-key");
        }
        if overrides.contains_key("encryption.algorithm") {
            merged.retain(|(_, name), _| name != "encryption.key");
        }
        merged.extend(overrides.into_iter().map(|(name, value)| ((Some(bucket.to_owned()), name), value)));
        Self(merged)
    }

    /// A bucket's own setting, or else the global one.
    pub(crate) fn get(&self, bucket: &str, name: &str) -> Option<&str> {
        let lookup = |bucket: Option<&str>| self.0.get(&(bucket.map(str::to_owned), name.to_owned()));
        lookup(Some(bucket)).or_else(|| lookup(None)).map(String::as_str)
    }

    /// The global settings whose names have a prefix, without that prefix.
    #[cfg(feature = "hdfs")]
    pub(crate) fn with_prefix(&self, prefix: &str) -> impl Iterator<Item = (String, String)> {
        self.0.iter().filter_map(move |((_, name), value)| {
            Some((name.strip_prefix(prefix)?.to_owned(), value.clone()))
        })
    }

    pub(crate) fn get_bool(&self, bucket: &str, name: &str) -> Option<bool> {
        self.get(bucket, name).map(|value| value.eq_ignore_ascii_case("true"))
    }

    /// The configured settings that have no effect for a bucket, each with the reason.
    pub(crate) fn ineffective_settings(&self, bucket: &str) -> Vec<(&'static str, &'static str)> {
        let is_set = |name| self.get(bucket, name).is_some();
        let has_key = is_set("access-key");
        let endpoint_uses_tls = self.get(bucket, "endpoint").map_or(Some(true), |endpoint| {
            endpoint.split_once("://").map(|(scheme, _)| scheme.eq_ignore_ascii_case("https"))
        });
        let ssl_enabled = self.get_bool(bucket, "connection.ssl.enabled");
        let rules = [
            ("session.token", !has_key, "it requires s3.access-key, which is not set"),
            ("encryption.key", !is_set("encryption.algorithm"), "s3.encryption.algorithm is not set"),
            ("auth.profile.name", has_key, "s3.access-key takes precedence"),
            ("auth.profile.file", has_key, "s3.access-key takes precedence"),
            (
                "connection.ssl.enabled",
                endpoint_uses_tls.is_some() && endpoint_uses_tls != ssl_enabled,
                "the scheme of s3.endpoint determines whether TLS is used, and Amazon's endpoint \
                 always uses it",
            ),
        ];
        let if_ineffective = |(name, is_ignored, why)| (is_ignored && is_set(name)).then_some((name, why));
        rules.into_iter().filter_map(if_ineffective).collect()
    }
}

#[cfg(all(test, feature = "s3"))]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn settings(entries: &[(&str, &str)]) -> Settings {
        Settings::from_entries(entries.iter().copied())
    }

    #[test]
    fn aliases_are_accepted_and_bucket_settings_take_precedence() {
        let settings = settings(&[
            ("s3.access.key", "a"),
            ("fs.s3a.secret.key", "b"),
            ("s3.path-style-access", "True"),
            ("s3.endpoint", "http://all"),
            ("fs.s3a.bucket.my.data.endpoint", "http://one"),
            ("parallelism.default", "2"),
        ]);
        assert_eq!(settings.get("x", "access-key"), Some("a"));
        assert_eq!(settings.get("x", "secret-key"), Some("b"));
        assert_eq!(settings.get_bool("x", "path.style.access"), Some(true));
        let endpoints = ["x", "my.data"].map(|bucket| settings.get(bucket, "endpoint"));
        assert_eq!(endpoints, [Some("http://all"), Some("http://one")]);
        assert_eq!(settings.0.len(), 5);
    }

    #[test]
    fn settings_without_effect_are_detected() {
        let ineffective = |entries: &[(&str, &str)]| {
            settings(entries).ineffective_settings("b").into_iter().map(|(name, _)| name).collect::<Vec<_>>()
        };

        let key = ("s3.access-key", "a");
        let token = ("s3.session.token", "t");
        let file = ("s3.auth.profile.file", "f");
        let plain = ("s3.connection.ssl.enabled", "false");

        assert!(
            ineffective(&[key, token]).is_empty()
                && ineffective(&[file]).is_empty()
                && ineffective(&[]).is_empty()
        );
        assert_eq!(ineffective(&[token]), ["session.token"]);
        assert_eq!(ineffective(&[key, file]), ["auth.profile.file"]);

        // Disabling SSL together with a plain HTTP endpoint is common, and is not reported.
        assert!(ineffective(&[plain, ("s3.endpoint", "http://a:9000")]).is_empty());
        assert!(ineffective(&[plain, ("s3.endpoint", "a:9000")]).is_empty());
        assert_eq!(ineffective(&[plain, ("s3.endpoint", "https://a:9000")]), ["connection.ssl.enabled"]);
        assert_eq!(ineffective(&[plain]), ["connection.ssl.enabled"]);
    }

    #[test]
    fn unknown_and_malformed_settings_are_reported() {
        assert_eq!(check("s3.endpoint", "x"), Some(Ok(())));
        assert_eq!(check("s3.entropy.length", "4"), None);
        assert_eq!(check("parallelism.default", "4"), None);
        assert_eq!(check("s3.path.style.access", "yes"), Some(Err("supported are: true, false".into())));
    }
}
