//! The `protobuf` format, with Flink's options. A message definition replaces Flink's generated Java class.
//!
//! - `schema`: loads the definition; `plan`: maps columns to fields
//! - `wire`: the wire encoding; `decode`, `encode`: convert between messages and rows

mod decode;
mod encode;
mod plan;
mod schema;
mod wire;

use protox::prost_reflect::MessageDescriptor;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use self::plan::MessagePlan;
use crate::declared::{OptionSpec, flag, text};
use crate::options::Options;
pub(crate) use decode::ProtobufDecoder;
pub(crate) use encode::ProtobufEncoder;

pub(crate) const OPTIONS: &[OptionSpec] = &[
    text(
        "message-class-name",
        "the only message",
        "the message: its Java class, such as `com.acme.OrderProto$Order`, or its name in the \
         definition, such as `shop.Order`",
    ),
    text(
        "schema-file",
        "none",
        "the definition: a `.proto` file, or with any other extension a descriptor set. This and the \
         next option are not in Flink",
    ),
    text("schema", "none", "alternatively, the content of a `.proto` file"),
    flag("read-default-values", "false", "reads a missing field as its default value instead of NULL"),
    flag("ignore-parse-errors", "false", "skips messages that cannot be parsed"),
    text("write-null-string-literal", "none", "the string written for a NULL string in an array or map"),
];

/// Flink's `protobuf.*` options.
#[derive(Debug, Clone)]
pub struct ProtobufOptions {
    message: MessageDescriptor,
    reads_defaults: bool,
    pub(crate) ignores_parse_errors: bool,
    null_text: Option<String>,
}

impl ProtobufOptions {
    pub(crate) fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        if options.is_of("filesystem") || options.is_of("zookeeper") {
            return Err(ConnectorError::invalid(
                "format 'protobuf' is only supported by the connectors 'kafka' and 'upsert-kafka'",
            ));
        }
        let options = options.within("protobuf.");
        Ok(Self {
            message: schema::load_message_descriptor(&options)?,
            reads_defaults: options.bool("read-default-values", false)?,
            ignores_parse_errors: options.bool("ignore-parse-errors", false)?,
            null_text: options.get("write-null-string-literal").map(str::to_owned),
        })
    }

    /// Rejects columns that the message lacks, or has with another type.
    pub(crate) fn check(&self, columns: &[Field]) -> Result<(), ConnectorError> {
        MessagePlan::new(&self.message, columns)
            .map(drop)
            .map_err(|why| ConnectorError::invalid(format!("format 'protobuf': {why}")))
    }

    /// Maps the columns to the message's fields. The columns must have passed [`Self::check`].
    fn plan(&self, columns: &[Field]) -> MessagePlan {
        MessagePlan::new(&self.message, columns).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
