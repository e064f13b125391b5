//! Temporary Kafka topics, which are deleted when the benchmark ends.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use streamkeeper_cli::Failure;
use streamkeeper_kafka::client::Client;
use streamkeeper_kafka::settings::Settings;

/// Whether the user has pressed Ctrl-C.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// The Kafka cluster in which the temporary topics are created.
pub(super) struct Kafka {
    settings: Settings,
    partitions: i32,
}

impl Kafka {
    /// Connects to Kafka, and installs a Ctrl-C handler. The handler stops the benchmark gracefully, so that
    /// the temporary topics are deleted.
    pub(super) fn new(address: &str, partitions: u16) -> Result<Self, Failure> {
        let properties = BTreeMap::from([("bootstrap.servers".to_owned(), address.to_owned())]);
        let settings = Settings::from_properties(&properties).map_err(Failure::usage)?;
        streamkeeper_node::signals::on_end(|| INTERRUPTED.store(true, Ordering::Relaxed))
            .map_err(|e| super::operation_error("install signal handlers", &e))?;
        Ok(Self { settings, partitions: partitions.into() })
    }

    /// Creates a topic with a partition for each subtask.
    pub(super) fn create_topic(&self, suffix: &str) -> Result<Topic, Failure> {
        static NEXT_TOPIC_ID: AtomicU32 = AtomicU32::new(0);
        let number = NEXT_TOPIC_ID.fetch_add(1, Ordering::Relaxed);
        let name = format!("streamkeeper-bench-{}-{number}-{suffix}", std::process::id());
        Client::new(self.settings.clone()).create_topic(&name, self.partitions).map_err(Failure::job)?;
        Ok(Topic { name, partitions: self.partitions, settings: self.settings.clone() })
    }
}

/// Fails if Ctrl-C was pressed.
pub(super) fn check_interrupted() -> Result<(), Failure> {
    match INTERRUPTED.load(Ordering::Relaxed) {
        true => Err(Failure::job("interrupted")),
        false => Ok(()),
    }
}

/// A topic, which is deleted when this is dropped.
pub(super) struct Topic {
    pub(super) name: String,
    pub(super) partitions: i32,
    pub(super) settings: Settings,
}

impl Topic {
    /// The connector options of a sink table for this topic.
    pub(super) fn sink_options(&self) -> String {
        // Flink's default, so that both engines do the same work, and latency excludes the checkpoint interval.
        self.table_options() + ", 'sink.delivery-guarantee' = 'at-least-once'"
    }

    fn table_options(&self) -> String {
        let name = &self.name;
        let address = self.settings.bootstrap.join(",");
        format!(
            "'connector' = 'kafka', 'properties.bootstrap.servers' = '{address}', 'topic' = '{name}', 'format' = 'json'"
        )
    }

    /// The connector options of a source table that reads this topic from the earliest offset.
    pub(super) fn source_options(&self) -> String {
        self.table_options() + ", 'scan.startup.mode' = 'earliest-offset'"
    }

    /// The options of a bounded table that reads the topic up to its latest offset at startup.
    pub(super) fn bounded_source_options(&self) -> String {
        self.source_options() + ", 'scan.bounded.mode' = 'latest-offset'"
    }
}

impl Drop for Topic {
    fn drop(&mut self) {
        if let Err(error) = Client::new(self.settings.clone()).delete_topic(&self.name) {
            eprintln!("Cannot delete the topic `{}`: {error}", self.name);
        }
    }
}
