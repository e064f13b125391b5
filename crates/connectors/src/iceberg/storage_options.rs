//! Translates Iceberg's storage options into the S3 settings of [`streamkeeper_files`].
//!
//! Invariant: a storage option is either applied, known to be unnecessary, or reported by
//! [`ignored_options`].

use streamkeeper_connector_api::connector::OptionMap;

/// Iceberg's option names and the corresponding settings. If two names are set, the later one counts.
const S3_SETTINGS: [(&str, &str); 7] = [
    ("s3.endpoint", "endpoint"),
    ("s3.access-key-id", "access-key"),
    ("s3.secret-access-key", "secret-key"),
    ("s3.session-token", "session.token"),
    ("s3.path-style-access", "path.style.access"),
    ("s3.region", "region"),
    ("client.region", "region"),
];

/// The prefixes of the options that configure Iceberg's file access.
const STORAGE_PREFIXES: [&str; 7] = ["s3.", "client.", "gcs.", "adls.", "hadoop.", "fs.", "http-client."];

/// The prefixes of options that are read elsewhere, or only tune Java's client.
const SILENT_PREFIXES: [&str; 13] = [
    "s3.sse.type",
    "s3.sse.key",
    "s3.sse.md5",
    "s3.session-token-expires-at-ms",
    "s3.multipart.",
    "s3.staging-dir",
    "s3.preload-client-enabled",
    "s3.delete.num-threads",
    "s3.delete.batch-size",
    "s3.retry.",
    "s3.crt.",
    "s3.signer",
    "client.refresh-credentials-",
];

/// Features that are never used, so an option that disables one needs no warning.
const DISABLED_FEATURES: [&str; 7] = [
    "s3.remote-signing-enabled",
    "s3.checksum-enabled",
    "s3.acceleration-enabled",
    "s3.dualstack-enabled",
    "s3.cross-region-access-enabled",
    "s3.use-arn-region-enabled",
    "s3.access-grants.enabled",
];

/// Translates a catalog's options into S3 settings.
pub(super) fn s3_settings(options: &OptionMap) -> Result<OptionMap, String> {
    let to_setting = |(name, setting): (&str, &str)| Some((setting.to_owned(), options.get(name)?.clone()));
    let mut settings: OptionMap = S3_SETTINGS.into_iter().filter_map(to_setting).collect();
    let key = options.get("s3.sse.key");
    let algorithm = match options.get("s3.sse.type").map(|name| name.to_ascii_lowercase()).as_deref() {
        None | Some("none") => return Ok(settings),
        Some("s3") => "AES256",
        Some("kms") => "SSE-KMS",
        Some("dsse-kms") => "DSSE-KMS",
        Some("custom") if key.is_some() => "SSE-C",
        Some("custom") => return Err("'s3.sse.type' = 'custom' requires 's3.sse.key'".to_owned()),
        Some(other) => {
            return Err(format!(
                "'s3.sse.type' = '{other}' is not supported; use 'none', 's3', 'kms', 'dsse-kms' or 'custom'"
            ));
        }
    };
    settings.insert("encryption.algorithm".to_owned(), algorithm.to_owned());
    settings.extend(key.map(|key| ("encryption.key".to_owned(), key.clone())));
    Ok(settings)
}

/// The names of the storage options that have no effect, although they would have one in Flink.
pub(super) fn ignored_options(options: &OptionMap) -> impl Iterator<Item = &str> {
    let is_ignored = |(name, value): &(&String, &String)| {
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        let is_applied = S3_SETTINGS.iter().any(|(known, _)| known == name);
        let is_disabled = DISABLED_FEATURES.contains(&name.as_str()) && value.eq_ignore_ascii_case("false");
        has_prefix(&STORAGE_PREFIXES) && !(is_applied || is_disabled || has_prefix(&SILENT_PREFIXES))
    };
    options.iter().filter(is_ignored).map(|(name, _)| name.as_str())
}
