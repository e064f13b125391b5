//! Lists and creates topics, with the client settings of a table.

use std::collections::BTreeMap;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_kafka::client::Client;
use streamkeeper_kafka::settings::Settings;

use super::client_settings::with_process_hooks;
use super::to_operator_error;

/// Asks for the brokers' `num.partitions`.
const DEFAULT_PARTITIONS: i32 = -1;

/// A client that manages topics.
pub struct TopicAdmin(Client);

impl TopicAdmin {
    /// Creates a client from the `properties.*` among a table's options.
    pub fn new(options: &BTreeMap<String, String>) -> OperatorResult<Self> {
        let properties = options
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix("properties.")?.to_owned(), value.clone())));
        let settings = Settings::from_properties(&properties.collect()).map_err(to_operator_error)?;
        Ok(Self(Client::new(with_process_hooks(settings))))
    }

    /// The names of all topics.
    pub fn topics(&mut self) -> OperatorResult<Vec<String>> {
        self.0.topic_names().map_err(to_operator_error)
    }

    /// Creates a topic with the brokers' defaults.
    pub fn create(&mut self, topic: &str) -> OperatorResult<()> {
        self.0.create_topic(topic, DEFAULT_PARTITIONS).map_err(to_operator_error)
    }
}
