//! The `avro` and `avro-confluent` formats: messages in Avro's binary encoding, and object container files.
//!
//! - `schema`: parses Avro schemas, and derives them from a table's columns
//! - `decode`, `encode`: convert records
//! - `file`: reads the rows of an object container file; `sql_types`: maps its schema to columns
//! - `file_encoder`: writes rows as such a file
//! - `container`: object container files value by value, for Iceberg's manifests
//! - `registry`: fetches schemas by the id at the start of a message

pub mod container;
mod decode;
mod encode;
mod file;
mod file_encoder;
mod registry;
mod schema;
mod sql_types;

use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use self::registry::Registry;
use self::schema::Schema;
use crate::declared::{OptionSpec, choice, needless, only, secret, text};
use crate::options::Options;
pub(crate) use decode::AvroDecoder;
pub(crate) use encode::AvroEncoder;
pub use file::AvroRows;
pub(crate) use file::columns_of;
pub use file_encoder::{AvroCodec, check_file_columns};

pub(crate) const OPTIONS: &[OptionSpec] = &[
    choice(
        "codec",
        &["snappy", "null", "deflate", "bzip2", "xz", "zstandard"],
        "compresses the files that a sink writes",
    ),
    text("encoding", "`binary`", "the only supported encoding"),
    only("timestamp_mapping.legacy", "true"),
];
pub(crate) const CONFLUENT_OPTIONS: &[OptionSpec] = &[
    text("url", "required", "the schema registry's URL; separate several with `,`"),
    text("schema-registry.url", "none", "legacy name of `url`"),
    text("subject", "`TOPIC-value` or `TOPIC-key`", "the subject under which a sink registers its schema"),
    secret("basic-auth.user-info", "none", "`USER:PASSWORD`"),
    text("ssl.truststore.location", "system CAs", "the trusted CA certificates: JKS, PKCS12 or PEM"),
    secret("ssl.truststore.password", "none", "its password"),
    text("ssl.keystore.location", "none", "the client certificate and its key, for mutual TLS"),
    secret("ssl.keystore.password", "none", "its password"),
    secret("ssl.key.password", "the key store's", "the password of the key; not in Flink"),
    needless("basic-auth.credentials-source"),
];

/// Flink's `avro.*` and `avro-confluent.*` options.
#[derive(Debug, Clone, Default)]
pub struct AvroOptions {
    /// The schema registry. Without one, messages use the schema derived from the table.
    registry: Option<Registry>,
}

impl AvroOptions {
    pub(crate) fn from_options(name: &str, options: &Options<'_>) -> Result<Self, ConnectorError> {
        if options.is_of("filesystem") && name != "avro" {
            return Err(ConnectorError::invalid(format!(
                "format '{name}' supports only messages; read Avro files with format 'avro'"
            )));
        }
        if name == "avro" {
            if let Some(encoding) = options.get("avro.encoding").filter(|encoding| *encoding != "binary") {
                return Err(options.invalid("avro.encoding", encoding, "binary"));
            }
            options.get("avro.timestamp_mapping.legacy");
            return Ok(Self::default());
        }
        Ok(Self { registry: Some(Registry::from_options(options)?) })
    }
}

/// Rejects columns whose types Avro cannot represent.
pub(crate) fn check(columns: &[Field]) -> Result<(), ConnectorError> {
    Schema::from_columns(columns).map(drop)
}
