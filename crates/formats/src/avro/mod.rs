//! The formats `avro`, `avro-confluent` and `debezium-avro-confluent`: messages in Avro's binary encoding, and
//! object container files.
//!
//! - `schema`, `logical`, `defaults`: parse Avro schemas, and derive them from a table's columns
//! - `convert`: the conversions from Avro's types; `reader`, `writer`: resolve a schema against columns
//! - `input`: the binary encoding; `rows`: decoded rows
//! - `decode`, `encode`: convert messages; `envelope`: Debezium's change events
//! - `file`: reads the rows of an object container file; `sql_types`: maps its schema to columns
//! - `file_encoder`: writes rows as such a file
//! - `container`: object container files value by value, for Iceberg's manifests
//! - `registry`: fetches schemas by the id at the start of a message

pub mod container;
mod convert;
mod decode;
mod defaults;
mod encode;
mod envelope;
mod file;
mod file_encoder;
mod input;
mod logical;
mod reader;
mod registry;
mod rows;
mod schema;
mod sql_types;
mod writer;

use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use self::registry::Registry;
use self::schema::{NamedTypes, RecordField, WriterSchema, check_types, derived_schema};
use self::writer::{RecordWriter, check_columns_exist};
use crate::codec::shorten;
use crate::declared::{OptionSpec, choice, fixed, needless, only, secret, text};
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
    text("schema-registry.subject", "none", "legacy name of `subject`"),
    text(
        "schema",
        "derived from the columns",
        "the schema that a sink registers; a source uses its aliases and defaults",
    ),
    text("schema-registry.schema", "none", "legacy name of `schema`"),
    secret("basic-auth.user-info", "none", "`USER:PASSWORD`"),
    text("ssl.truststore.location", "system CAs", "the trusted CA certificates: JKS, PKCS12 or PEM"),
    secret("ssl.truststore.password", "none", "its password"),
    text("ssl.keystore.location", "none", "the client certificate and its key, for mutual TLS"),
    secret("ssl.keystore.password", "none", "its password"),
    secret("ssl.key.password", "the key store's", "the password of the key; not in Flink"),
    needless("basic-auth.credentials-source"),
    fixed("auto.register.schemas", "true"),
    fixed("properties.auto.register.schemas", "true"),
    fixed("properties.use.latest.version", "false"),
];

/// The name of the changelog format.
pub(crate) const DEBEZIUM_NAME: &str = "debezium-avro-confluent";

/// Flink's `avro.*` and `avro-confluent.*` options.
#[derive(Debug, Clone, Default)]
pub struct AvroOptions {
    /// The schema registry. Without one, messages use the schema derived from the table.
    registry: Option<Registry>,
    declared: Option<Arc<DeclaredSchema>>,
    /// Whether each message is a change event in Debezium's envelope.
    pub(crate) has_envelope: bool,
}

/// The value of the option `schema`.
#[derive(Debug)]
struct DeclaredSchema {
    text: String,
    schema: WriterSchema,
}

impl DeclaredSchema {
    fn from_options(options: &Options<'_>) -> Result<Option<Self>, ConnectorError> {
        let Some(text) = options.get("schema").or(options.get("schema-registry.schema")) else {
            return Ok(None);
        };
        let schema = WriterSchema::parse(text, NamedTypes::default()).map_err(|reason| {
            options.invalid("schema", &shorten(text.as_bytes()), &format!("an Avro schema: {reason}"))
        })?;
        Ok(Some(Self { text: text.to_owned(), schema }))
    }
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

        let declared = DeclaredSchema::from_options(&options.within(&format!("{name}.")))?;
        Ok(Self {
            registry: Some(Registry::from_options(name, options)?),
            declared: declared.map(Arc::new),
            has_envelope: name == DEBEZIUM_NAME,
        })
    }

    /// Rejects columns that Avro cannot represent, or that the declared schema lacks.
    pub(crate) fn check(&self, columns: &[Field]) -> Result<(), ConnectorError> {
        check_types(columns, self.registry.is_none())?;
        let Some(declared) = &self.declared else { return Ok(()) };
        check_columns_exist(self.row_fields(&declared.schema), columns)
            .map_err(|reason| ConnectorError::invalid(self.mismatch_message(&reason)))
    }

    /// Rejects columns that cannot be written with the declared schema.
    pub(crate) fn check_sink(&self, columns: &[Field]) -> Result<(), ConnectorError> {
        self.writer(columns).map(drop).map_err(ConnectorError::invalid)
    }

    /// The columns of the declared schema, or else of the subject's latest version, and the names of the fields
    /// that have no SQL type. `None` without a registry.
    pub(crate) fn registered_columns(&self) -> Option<OperatorResult<(Vec<Field>, Vec<String>)>> {
        let texts = match &self.declared {
            Some(declared) => Ok(vec![declared.text.clone()]),
            None => self.registry.as_ref()?.latest_schema(),
        };
        Some(texts.and_then(|texts| {
            sql_types::message_columns(&texts, self.has_envelope).map_err(|reason| {
                OperatorError::fatal(format!("cannot derive columns from the subject: {reason}"))
            })
        }))
    }

    /// The fields of a message schema that correspond to the table's columns.
    fn row_fields<'a>(&self, schema: &'a WriterSchema) -> &'a [RecordField] {
        if self.has_envelope { envelope::row_fields(schema) } else { schema.fields(&schema.root) }
    }

    /// The top-level fields of the messages that a sink writes.
    fn message_columns(&self, columns: &[Field]) -> Vec<Field> {
        if self.has_envelope { envelope::columns(columns) } else { columns.to_vec() }
    }

    fn writer(&self, columns: &[Field]) -> Result<RecordWriter, String> {
        let columns = self.message_columns(columns);
        match &self.declared {
            Some(declared) => RecordWriter::of_root(&declared.schema, &columns)
                .map_err(|reason| self.mismatch_message(&reason)),
            None => RecordWriter::of_root(&derived_schema(&columns)?, &columns),
        }
    }

    fn mismatch_message(&self, reason: &str) -> String {
        let name = if self.has_envelope { DEBEZIUM_NAME } else { "avro-confluent" };
        format!("Schema provided for '{name}' format does not match the table schema: {reason}")
    }
}
