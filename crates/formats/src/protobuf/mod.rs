//! `protobuf`: messages of Protocol Buffers, by Flink's options. A message's definition stands in the place of Flink's Java class.
//!
//! - `schema`: finds the definition; `plan`: which field each column is
//! - `wire`: numbers and lengths as they are written; `decode`, `encode`: messages by a plan

mod decode;
mod encode;
mod plan;
mod schema;
mod wire;

use protox::prost_reflect::MessageDescriptor;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use self::plan::Plan;
use crate::declared::{Declared, flag, text};
use crate::options::Options;
pub(crate) use decode::ProtobufDecoder;
pub(crate) use encode::ProtobufEncoder;

pub(crate) const OPTIONS: &[Declared] = &[
    text(
        "message-class-name",
        "the only message",
        "which message: its class in Java, as `com.acme.OrderProto$Order`, or its name in the definition, as `shop.Order`",
    ),
    text(
        "schema-file",
        "none",
        "the definition: a `.proto` file, or a descriptor set by any other name. An addition to Flink, as the next",
    ),
    text("schema", "none", "or the text of a `.proto` file itself"),
    flag("read-default-values", "false", "a field that is not there has its default, and is not NULL"),
    flag("ignore-parse-errors", "false", "messages that cannot be read are left out"),
    text(
        "write-null-string-literal",
        "empty",
        "what is written for a NULL among the texts of an array or a map",
    ),
];

/// Flink's `protobuf.*` options.
#[derive(Debug, Clone)]
pub struct ProtobufOptions {
    message: MessageDescriptor,
    reads_defaults: bool,
    pub(crate) ignores_parse_errors: bool,
    null_text: String,
}

impl ProtobufOptions {
    pub(crate) fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        if options.is_of("filesystem") || options.is_of("zookeeper") {
            return Err(ConnectorError::invalid(
                "format 'protobuf' is for the messages of 'kafka' and 'upsert-kafka'",
            ));
        }
        let options = options.within("protobuf.");
        Ok(Self {
            message: schema::message(&options)?,
            reads_defaults: options.bool("read-default-values", false)?,
            ignores_parse_errors: options.bool("ignore-parse-errors", false)?,
            null_text: options.get("write-null-string-literal").unwrap_or_default().to_owned(),
        })
    }

    /// Refuses columns that the message does not have, or has with another type.
    pub fn check(&self, columns: &[Field]) -> Result<(), ConnectorError> {
        Plan::new(&self.message, columns)
            .map(drop)
            .map_err(|why| ConnectorError::invalid(format!("format 'protobuf': {why}")))
    }

    /// Of columns that were [checked](Self::check).
    fn plan(&self, columns: &[Field]) -> Plan {
        Plan::new(&self.message, columns).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
