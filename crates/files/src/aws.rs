//! AWS credentials and roles, and the interface of services that issue credentials.

use std::io;

/// AWS credentials.
#[derive(Clone)]
pub struct AwsKeys {
    pub key_id: String,
    pub secret_key: String,
    pub token: Option<String>,
    /// When the credentials expire, in epoch milliseconds, if that is known.
    pub expires_ms: Option<i64>,
}

/// An IAM role that the process assumes with its own credentials.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AwsRole {
    pub arn: String,
    pub session_name: String,
    pub external_id: Option<String>,
    pub sts_region: String,
}

/// A source of temporary credentials, such as a catalog.
pub trait CredentialVendor: Send + Sync {
    /// Identifies the vendor. Vendors with the same identity are interchangeable, so the identity must depend
    /// on the vendor's own credentials.
    fn identity(&self) -> &str;

    /// Returns current credentials, and may block. It is called again before they expire, and when S3
    /// rejects them.
    fn credentials(&self) -> io::Result<AwsKeys>;
}
