//! Object store configuration with Flink's keys: `s3.endpoint`, also spelled `s3a.endpoint` or
//! `fs.s3a.endpoint`, and per bucket `s3.bucket.<name>.endpoint`; `gs.auth.type`, also with the prefix `fs.`; and
//! `fs.azure.account.key`, per account `fs.azure.account.key.<account>.dfs.core.windows.net`. HDFS has
//! Hadoop's configuration directory, `flink.hadoop.*`, and the Kerberos keys.
//!
//! Invariant: as in Flink, the configuration is local to the process. It contains secrets, and is never sent
//! to other processes or displayed.

mod values;

use std::sync::Arc;

use streamkeeper_kerberos::settings as kerberos;

use self::values::CURRENT_SETTINGS;
#[cfg(feature = "hdfs")]
pub(crate) use self::values::HADOOP_PREFIX;
pub(crate) use self::values::Settings;
#[cfg(feature = "s3")]
pub(crate) use self::values::current;
#[cfg(all(test, feature = "s3"))]
pub(crate) use self::values::tests;
pub use self::values::{GCS_AND_AZURE_SETTINGS, HADOOP_CONF_DIR};
pub use self::values::{S3_SETTINGS, S3Setting, check, is_setting};

/// Applies a configuration's object store and Kerberos settings to this process, and ignores its other keys.
pub fn configure<'a>(entries: impl IntoIterator<Item = (&'a String, &'a String)>) {
    let entries: Vec<_> = entries.into_iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    kerberos::Settings::new(entries.iter().copied()).install();

    let settings = Settings::from_entries(entries.into_iter());
    let mut current = CURRENT_SETTINGS.write();
    if current.as_deref() != Some(&settings) {
        *current = Some(Arc::new(settings));
        crate::bucket::clear_client_cache();
    }
}
