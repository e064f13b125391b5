//! Parses the standard Kafka client properties, with their usual names and defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_net::failure::ServiceId;

use crate::Error;
use crate::compression::Compression;
use crate::msk::{Presigner, RolePresigner};
use crate::sasl::Sasl;
use crate::tls::Tls;

/// The maximum number of in-flight produce requests per broker. A broker recognizes duplicates of only a
/// producer's last five batches.
pub(crate) const MAX_IN_FLIGHT: usize = 5;

/// Returns how long a fetcher pauses after it has caught up, so that it fetches the next records together.
pub type Pace = Box<dyn FnMut() -> Duration>;

/// Connection, consumer and producer settings for a Kafka cluster.
#[derive(Clone)]
pub struct Settings {
    /// `bootstrap.servers`.
    pub bootstrap: Vec<String>,
    /// `client.id`.
    pub client_id: String,
    /// `group.id`: the consumer group whose offsets are read and committed.
    pub group: Option<String>,
    /// `commit.offsets.on.checkpoint`: whether the consumer commits its offsets to the group.
    pub commits_offsets: bool,
    /// `request.timeout.ms`: the timeout of a single request.
    pub request_timeout: Duration,
    /// `default.api.timeout.ms`: how long transient errors are retried.
    pub patience: Duration,
    /// `auto.offset.reset`: where to continue after an out-of-range offset. `None` makes that an error.
    pub reset: Option<Reset>,
    /// Whether `isolation.level` is `read_committed`.
    pub read_committed: bool,
    /// `fetch.min.bytes`.
    pub fetch_min_bytes: i32,
    /// `fetch.max.wait.ms`.
    pub fetch_max_wait: Duration,
    /// Whether `fetch.min.bytes` or `fetch.max.wait.ms` is set. Fetches are then not paced.
    pub(crate) has_fetch_timing: bool,
    /// Creates the pace of each of a consumer's fetchers. Without one, they never pause.
    pub new_pace: Option<Arc<dyn Fn() -> Pace + Send + Sync>>,
    /// `fetch.max.bytes`.
    pub fetch_max_bytes: i32,
    /// `max.partition.fetch.bytes`.
    pub partition_max_bytes: i32,
    /// Whether `max.partition.fetch.bytes` is set. Otherwise a consumer may raise it.
    pub(crate) has_partition_fetch_limit: bool,
    /// `acks`: -1 to wait for all in-sync replicas, or 1 for the leader only.
    pub acks: i16,
    /// `compression.type`.
    pub compression: Compression,
    /// `linger.ms`: how long a batch waits for more records. `None` lets the
    /// [producer](crate::producer::Producer::poll) decide.
    pub linger: Option<Duration>,
    /// `enable.idempotence`: whether the broker deduplicates retried records.
    pub idempotent: bool,
    /// `batch.size`: the maximum size of a batch of several records. `None` means half of
    /// `max.request.size`.
    pub batch_size: Option<usize>,
    /// `buffer.memory`: the maximum bytes of open and unacknowledged batches.
    pub buffer_memory: usize,
    /// `metadata.max.age.ms`: how often the producer refreshes the partitions and their leaders.
    pub metadata_max_age: Duration,
    /// `max.request.size`: a larger record is rejected.
    pub max_request_size: usize,
    /// `delivery.timeout.ms`: how long the producer retries a batch.
    pub delivery_timeout: Duration,
    /// `transaction.timeout.ms`.
    pub transaction_timeout: Duration,
    /// The names of the configured properties that are ignored, whether or not Kafka defines them.
    pub without_effect: Vec<String>,
    /// `max.in.flight.requests.per.connection`, from 1 to [`MAX_IN_FLIGHT`].
    pub(crate) max_in_flight: usize,
    pub(crate) service: ServiceId,
    pub(crate) tls: Option<Tls>,
    pub(crate) sasl: Option<Sasl>,
    /// Whether the calling thread should stop retrying.
    pub(crate) is_cancelled: fn() -> bool,
}

/// Where to continue when an offset is out of range (`auto.offset.reset`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reset {
    /// Continue at the oldest retained record.
    Earliest,
    /// Continue after the last record.
    Latest,
}

/// Properties with only one supported value, which is accepted silently.
const FIXED_PROPERTIES: [(&str, &str); 4] = [
    ("allow.auto.create.topics", "false"),
    ("check.crcs", "true"),
    ("client.dns.lookup", "use_all_dns_ips"),
    ("enable.auto.commit", "false"),
];

/// Reads the configured properties. It records each name that is read, so that the other properties can be
/// reported as ignored.
pub(crate) struct Properties<'a> {
    configured: &'a BTreeMap<String, String>,
    known_names: Vec<&'static str>,
}

impl<'a> Properties<'a> {
    pub(crate) fn get(&mut self, name: &'static str) -> Option<&'a str> {
        self.known_names.push(name);
        self.configured.get(name).map(|value| value.trim())
    }

    fn optional_number<T: std::str::FromStr>(&mut self, name: &'static str) -> Result<Option<T>, Error> {
        let parse = |text: &str| text.parse().map_err(|_| invalid_property(name, text, "a number in range"));
        self.get(name).map(parse).transpose()
    }

    fn number<T: std::str::FromStr>(&mut self, name: &'static str, default: T) -> Result<T, Error> {
        Ok(self.optional_number(name)?.unwrap_or(default))
    }

    fn flag(&mut self, name: &'static str, default: bool) -> Result<bool, Error> {
        match self.get(name).map(str::to_ascii_lowercase).as_deref() {
            None => Ok(default),
            Some("true") => Ok(true),
            Some("false") => Ok(false),
            Some(other) => Err(invalid_property(name, other, "true or false")),
        }
    }

    fn millis(&mut self, name: &'static str, default: u64) -> Result<Duration, Error> {
        Ok(Duration::from_millis(self.number(name, default)?))
    }
}

pub(crate) fn invalid_property(name: &str, value: &str, expected: &str) -> Error {
    Error::Settings(format!("Invalid value for Kafka's property '{name}': '{value}' is not {expected}"))
}

impl Settings {
    /// Parses the properties, and applies Kafka's defaults.
    ///
    /// # Errors
    /// If a property is missing or malformed. Unknown properties are [ignored](Self::without_effect).
    pub fn from_properties(configured: &BTreeMap<String, String>) -> Result<Self, Error> {
        let mut properties = Properties { configured, known_names: Vec::new() };
        let p = &mut properties;
        let bootstrap: Vec<String> = p
            .get("bootstrap.servers")
            .unwrap_or_default()
            .split(',')
            .map(str::trim)
            .filter(|server| !server.is_empty())
            .map(|server| server.split_once("://").map_or(server, |(_, address)| address).to_owned())
            .collect();
        if bootstrap.is_empty() {
            return Err(Error::Settings(
                "Kafka's property 'bootstrap.servers' is missing, such as 'localhost:9092'".into(),
            ));
        }
        if let Some(wrong) = bootstrap.iter().find(|server| {
            server.rsplit_once(':').is_none_or(|(host, port)| host.is_empty() || port.parse::<u16>().is_err())
        }) {
            return Err(invalid_property("bootstrap.servers", wrong, "HOST:PORT"));
        }

        let reset = match p.get("auto.offset.reset").map(str::to_ascii_lowercase).as_deref() {
            None | Some("none") => None,
            Some("earliest") => Some(Reset::Earliest),
            Some("latest") => Some(Reset::Latest),
            Some(other) => {
                return Err(invalid_property("auto.offset.reset", other, "one of earliest, latest, none"));
            }
        };
        let read_committed = match p.get("isolation.level").unwrap_or("read_committed") {
            "read_committed" => true,
            "read_uncommitted" => false,
            other => {
                return Err(invalid_property(
                    "isolation.level",
                    other,
                    "one of read_committed, read_uncommitted",
                ));
            }
        };

        let acks = match p.get("acks").unwrap_or("all") {
            "all" | "-1" => -1,
            "1" => 1,
            other => {
                return Err(invalid_property(
                    "acks",
                    other,
                    "all or 1: without acknowledgements, lost records cannot be detected",
                ));
            }
        };
        let compression = p.get("compression.type").unwrap_or("none");
        let compression = Compression::from_name(compression).ok_or_else(|| {
            invalid_property("compression.type", compression, "one of none, gzip, snappy, lz4, zstd")
        })?;

        let protocol = p.get("security.protocol").unwrap_or("PLAINTEXT").to_ascii_uppercase();
        if !["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"].contains(&protocol.as_str()) {
            return Err(invalid_property(
                "security.protocol",
                &protocol,
                "one of PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL",
            ));
        }
        let tls = Tls::from_properties(p)?;
        let sasl = Sasl::from_properties(p)?;
        let sasl = if protocol.starts_with("SASL") {
            Some(sasl.ok_or_else(|| {
                Error::Settings(
                    "Kafka's property 'sasl.jaas.config' is missing: it must contain the username \
                     and the password"
                        .into(),
                )
            })?)
        } else {
            None
        };

        let mut settings = Self {
            bootstrap,
            client_id: p.get("client.id").unwrap_or("streamkeeper").to_owned(),
            group: p.get("group.id").map(str::to_owned),
            commits_offsets: p.flag("commit.offsets.on.checkpoint", true)?,
            request_timeout: p.millis("request.timeout.ms", 30_000)?,
            patience: p.millis("default.api.timeout.ms", 60_000)?,
            reset,
            read_committed,
            fetch_min_bytes: p.number("fetch.min.bytes", 1)?,
            fetch_max_wait: p.millis("fetch.max.wait.ms", 500)?,
            has_fetch_timing: configured.contains_key("fetch.min.bytes")
                || configured.contains_key("fetch.max.wait.ms"),
            new_pace: None,
            fetch_max_bytes: p.number("fetch.max.bytes", 50 << 20)?,
            has_partition_fetch_limit: configured.contains_key("max.partition.fetch.bytes"),
            partition_max_bytes: p.number("max.partition.fetch.bytes", 1 << 20)?,
            acks,
            compression,
            linger: p.optional_number("linger.ms")?.map(Duration::from_millis),
            idempotent: p.flag("enable.idempotence", true)?,
            batch_size: p.optional_number("batch.size")?,
            buffer_memory: p.number("buffer.memory", 32 << 20)?,
            metadata_max_age: p.millis("metadata.max.age.ms", 5 * 60_000)?,
            max_request_size: p.number("max.request.size", 1 << 20)?,
            delivery_timeout: p.millis("delivery.timeout.ms", 120_000)?,
            // The default is the longest timeout that a broker with default settings allows.
            transaction_timeout: p.millis("transaction.timeout.ms", 15 * 60_000)?,
            without_effect: Vec::new(),
            max_in_flight: p
                .number("max.in.flight.requests.per.connection", MAX_IN_FLIGHT)?
                .clamp(1, MAX_IN_FLIGHT),
            service: ServiceId::new(configured),
            tls: if protocol.ends_with("SSL") { Some(tls) } else { None },
            sasl,
            is_cancelled: || false,
        };

        let known = properties.known_names;
        let is_ignored = |(name, value): &(&String, &String)| {
            !known.contains(&name.as_str()) && !FIXED_PROPERTIES.contains(&(name.as_str(), value.trim()))
        };
        settings.without_effect =
            configured.iter().filter(is_ignored).map(|(name, _)| name.clone()).collect();
        Ok(settings)
    }

    /// Whether TLS connections accept a trusted certificate for any host name.
    pub fn skips_hostname_verification(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| !tls.verifies_hostname)
    }

    /// Stops a call's retries once `is_cancelled` returns true on its thread. The call then returns its last
    /// error.
    #[must_use]
    pub fn with_cancellation(self, is_cancelled: fn() -> bool) -> Self {
        Self { is_cancelled, ..self }
    }

    /// Supplies the signer that IAM authentication needs.
    #[must_use]
    pub fn with_presigner(mut self, presigner: Presigner) -> Self {
        if let Some(iam) = self.sasl.as_mut().and_then(|sasl| sasl.iam.as_mut()) {
            iam.presigner = Some(presigner);
        }
        self
    }

    /// Supplies the signer that IAM authentication with `awsRoleArn` needs.
    #[must_use]
    pub fn with_role_presigner(mut self, presigner: RolePresigner) -> Self {
        if let Some(iam) = self.sasl.as_mut().and_then(|sasl| sasl.iam.as_mut()) {
            iam.role_presigner = Some(presigner);
        }
        self
    }
}

impl fmt::Debug for Settings {
    /// Omits the credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("bootstrap", &self.bootstrap)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(configured: &[(&str, &str)]) -> Result<Settings, String> {
        let configured =
            configured.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Settings::from_properties(&configured).map_err(|error| error.to_string())
    }

    #[test]
    fn properties_are_parsed_and_errors_name_the_invalid_property() {
        let servers = ("bootstrap.servers", "PLAINTEXT://a:9092, b:9093");
        let found = settings(&[
            servers,
            ("isolation.level", "read_committed"),
            ("max.poll.records", "9"),
            ("fetch.min.byte", "1"),
            ("enable.auto.commit", "false"),
            ("check.crcs", "false"),
        ])
        .unwrap();
        assert_eq!(found.without_effect, ["check.crcs", "fetch.min.byte", "max.poll.records"]);
        assert_eq!(
            (found.bootstrap, found.read_committed),
            (vec!["a:9092".to_owned(), "b:9093".into()], true)
        );
        for (name, value, message) in [
            (
                "batch.size",
                "16k",
                "Invalid value for Kafka's property 'batch.size': '16k' is not a number in range",
            ),
            (
                "acks",
                "0",
                "Invalid value for Kafka's property 'acks': '0' is not all or 1: without acknowledgements, lost records cannot be detected",
            ),
            (
                "bootstrap.servers",
                "a",
                "Invalid value for Kafka's property 'bootstrap.servers': 'a' is not HOST:PORT",
            ),
            (
                "security.protocol",
                "SASL_SSL",
                "Kafka's property 'sasl.jaas.config' is missing: it must contain the username and the password",
            ),
        ] {
            assert_eq!(settings(&[servers, (name, value)]).unwrap_err(), message);
        }
        assert!(settings(&[]).unwrap_err().contains("'bootstrap.servers' is missing"));
    }
}
