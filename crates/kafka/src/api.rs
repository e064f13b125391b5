//! Kafka's APIs, and the negotiation of their versions with a broker.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::Error;
use crate::wire::{Reader, Writer};

/// A Kafka API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::enum_variant_names, reason = "ApiVersions is Kafka's name")]
pub(crate) enum Api {
    Produce,
    Fetch,
    /// A fetch that names topics by id, so that a recreated topic is not mistaken for the deleted one.
    FetchById,
    ListOffsets,
    Metadata,
    OffsetCommit,
    OffsetFetch,
    FindCoordinator,
    SaslHandshake,
    ApiVersions,
    CreateTopics,
    DeleteTopics,
    InitProducerId,
    OffsetForLeaderEpoch,
    AddPartitionsToTxn,
    EndTxn,
    DescribeConfigs,
    SaslAuthenticate,
    IncrementalAlterConfigs,
    ListTransactions,
}

/// A request that is encoded once its version is known.
pub(crate) struct Request<'a> {
    pub(crate) api: Api,
    pub(crate) encode: Box<dyn FnOnce(i16) -> Writer + 'a>,
}

/// The body of a response, in its request's version.
pub(crate) struct Response {
    pub(crate) version: i16,
    pub(crate) body: Vec<u8>,
}

impl Api {
    /// The API key, and the versions that this client implements.
    fn key_and_versions(self) -> (i16, RangeInclusive<i16>) {
        match self {
            Self::Produce => (0, 3..=7),
            Self::Fetch => (1, 4..=12),
            Self::FetchById => (1, 13..=13),
            Self::ListOffsets => (2, 1..=5),
            Self::Metadata => (3, 1..=10),
            Self::OffsetCommit => (8, 2..=7),
            Self::OffsetFetch => (9, 1..=5),
            Self::FindCoordinator => (10, 0..=2),
            Self::SaslHandshake => (17, 1..=1),
            Self::ApiVersions => (18, 0..=0),
            // Require version 4, the first that lets the broker choose its default replication factor.
            Self::CreateTopics => (19, 4..=4),
            Self::DeleteTopics => (20, 1..=3),
            Self::InitProducerId => (22, 0..=1),
            Self::OffsetForLeaderEpoch => (23, 2..=3),
            Self::AddPartitionsToTxn => (24, 0..=2),
            Self::EndTxn => (26, 0..=2),
            Self::DescribeConfigs => (32, 1..=2),
            Self::SaslAuthenticate => (36, 0..=1),
            Self::IncrementalAlterConfigs => (44, 0..=0),
            Self::ListTransactions => (66, 0..=0),
        }
    }

    pub(crate) fn key(self) -> i16 {
        self.key_and_versions().0
    }

    /// Whether a version has tagged fields and compact lengths.
    pub(crate) fn is_flexible(self, version: i16) -> bool {
        match self {
            Self::Fetch | Self::FetchById => version >= 12,
            Self::Metadata => version >= 9,
            Self::ListTransactions => true,
            _ => false,
        }
    }

    /// For how long after this response the broker ignores the connection, because the client has exceeded a
    /// quota (KIP-219). Older brokers delay the response instead.
    pub(crate) fn throttle_time(self, response: &Response) -> Result<Duration, Error> {
        let first_version = match self {
            Self::SaslHandshake | Self::SaslAuthenticate | Self::ApiVersions => return Ok(Duration::ZERO),
            Self::IncrementalAlterConfigs | Self::ListTransactions => 0,
            Self::InitProducerId | Self::AddPartitionsToTxn | Self::EndTxn => 1,
            Self::FindCoordinator
            | Self::DeleteTopics
            | Self::OffsetForLeaderEpoch
            | Self::DescribeConfigs => 2,
            Self::ListOffsets | Self::CreateTopics => 3,
            Self::OffsetCommit | Self::OffsetFetch => 4,
            Self::Produce | Self::Metadata => 6,
            Self::Fetch | Self::FetchById => 8,
        };
        if response.version < first_version {
            return Ok(Duration::ZERO);
        }

        // The field is the last of a produce response, and the first of all others.
        let mut reader = Reader(&response.body);
        reader.skip_if(self == Self::Produce, response.body.len().saturating_sub(size_of::<i32>()))?;
        reader.skip_tags(self.is_flexible(response.version))?;
        Ok(Duration::from_millis(reader.i32()?.try_into().unwrap_or(0)))
    }

    /// A request whose body is the same in all versions.
    pub(crate) fn request(self, body: Writer) -> Request<'static> {
        self.versioned_request(|_| body)
    }

    /// A request whose body depends on the version.
    pub(crate) fn versioned_request<'a>(self, encode: impl FnOnce(i16) -> Writer + 'a) -> Request<'a> {
        Request { api: self, encode: Box::new(encode) }
    }
}

/// The versions that a broker supports, by API key.
pub(crate) struct BrokerVersions(pub(crate) Vec<(i16, RangeInclusive<i16>)>);

impl BrokerVersions {
    /// The versions assumed before negotiation: only `ApiVersions`, which every broker supports.
    pub(crate) fn initial() -> Self {
        Self(vec![Api::ApiVersions.key_and_versions()])
    }

    /// The newest version that both this client and the broker at `address` support.
    pub(crate) fn negotiate(&self, api: Api, address: &str) -> Result<i16, Error> {
        let (key, implemented) = api.key_and_versions();
        let offered = self.0.iter().find(|(offered, _)| *offered == key).map(|(_, versions)| versions);
        let common =
            implemented.clone().rfind(|version| offered.is_some_and(|offered| offered.contains(version)));
        common.ok_or_else(|| {
            let describe = |range: &RangeInclusive<i16>| format!("{} to {}", range.start(), range.end());
            Error::Settings(format!(
                "Kafka at {address} does not support {api:?} requests in versions {} (it offers {}): use a \
                 broker that does",
                describe(&implemented),
                offered.map_or_else(|| "none".to_owned(), describe)
            ))
        })
    }
}
