//! Encodes Kafka requests and decodes their responses.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::api::{Api, BrokerVersions, Request, Response};
use crate::records::ProducerId;
use crate::wire::{Reader, Writer};
use crate::{Code, Error, TopicId, TopicPartition};

/// Returns a reader for a response, positioned after the throttle time. The response has that field from
/// version `throttled_since` on.
fn after_throttle_time(response: &Response, throttled_since: i16) -> Result<Reader<'_>, Error> {
    let mut reader = Reader(&response.body);
    reader.skip_if(response.version >= throttled_since, 4)?;
    Ok(reader)
}

/// Writes items grouped by topic. `encode_item` writes the fields after the partition number.
fn write_by_topic<T>(
    out: Writer,
    items: &[(TopicPartition, T)],
    mut encode_item: impl FnMut(Writer, &T) -> Writer,
) -> Writer {
    let mut topics: Vec<&str> =
        items.iter().map(|(topic_partition, _)| topic_partition.topic.as_str()).collect();
    topics.sort_unstable();
    topics.dedup();
    out.list(topics.into_iter(), |out, topic| {
        let topic_items: Vec<_> =
            items.iter().filter(|(topic_partition, _)| topic_partition.topic == topic).collect();
        out.text(topic).list(topic_items.into_iter(), |out, (topic_partition, item)| {
            encode_item(out.i32(topic_partition.partition), item)
        })
    })
}

/// Reads items that are grouped by topic.
fn read_by_topic<T>(
    reader: &mut Reader<'_>,
    mut decode_item: impl FnMut(&mut Reader<'_>) -> Result<T, Error>,
) -> Result<Vec<(TopicPartition, T)>, Error> {
    let topics = reader.list(|reader| {
        let topic = reader.text()?.to_owned();
        reader.list(|reader| Ok((TopicPartition::new(topic.clone(), reader.i32()?), decode_item(reader)?)))
    })?;
    Ok(topics.into_iter().flatten().collect())
}

pub(crate) struct Metadata {
    /// The cluster id, or `None` if the broker does not report one.
    pub(crate) cluster_id: Option<String>,
    /// The brokers' ids and addresses.
    pub(crate) brokers: Vec<(i32, String)>,
    /// The id of the broker that creates and deletes topics.
    pub(crate) controller: i32,
    pub(crate) topics: Vec<Topic>,
}

#[derive(Debug, Clone)]
pub(crate) struct Topic {
    pub(crate) name: String,
    /// The topic id, or `None` if the broker does not support topic ids.
    pub(crate) id: Option<TopicId>,
    pub(crate) code: Code,
    pub(crate) is_internal: bool,
    /// Each partition's number, and its leader if it has one.
    pub(crate) partitions: Vec<(i32, Option<i32>)>,
    /// The current leader epochs by partition, where the broker reports them reliably.
    pub(crate) leader_epochs: BTreeMap<i32, i32>,
}

/// Requests the versions that a broker supports for each API.
pub(crate) fn api_versions() -> Request<'static> {
    Api::ApiVersions.request(Writer::default())
}

pub(crate) fn decode_api_versions(response: &Response) -> Result<BrokerVersions, Error> {
    let mut reader = Reader(&response.body);
    match Code(reader.i16()?) {
        Code::NONE => {
            reader.list(|reader| Ok((reader.i16()?, reader.i16()?..=reader.i16()?))).map(BrokerVersions)
        }
        code => Err(Error::rejected("query the broker's API versions", code)),
    }
}

/// Requests the metadata of these topics, or of all. `allow_auto_create` allows the brokers to auto-create them.
pub(crate) fn metadata(topics: Option<&[String]>, allow_auto_create: bool) -> Request<'_> {
    Api::Metadata.versioned_request(move |version| {
        let is_flexible = Api::Metadata.is_flexible(version);
        let body = match topics {
            None if is_flexible => Writer::default().i8(0),
            None => Writer::default().i32(-1),
            Some(topics) => {
                topics.iter().fold(Writer::default().count(topics.len(), is_flexible), |out, topic| {
                    out.when(version >= 10, |out| out.topic_id(TopicId(0)))
                        .name(topic, is_flexible)
                        .tags(is_flexible)
                })
            }
        };
        body.when(version >= 4, |out| out.bool(allow_auto_create))
            .when(version >= 8, |out| out.bool(false).bool(false)) // No authorized operations.
            .tags(is_flexible)
    })
}

pub(crate) fn decode_metadata(response: &Response) -> Result<Metadata, Error> {
    let version = response.version;
    let is_flexible = Api::Metadata.is_flexible(version);
    let mut reader = Reader(&response.body);
    reader.skip_tags(is_flexible)?;
    reader.skip_if(version >= 3, 4)?; // Throttle time.

    let brokers = reader.items(is_flexible, |reader| {
        let id = reader.i32()?;
        let host = reader.name(is_flexible)?.unwrap_or_default();
        let port = reader.i32()?;
        reader.name(is_flexible)?; // Rack.
        Ok((id, if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }))
    })?;
    let cluster_id = if version >= 2 { reader.name(is_flexible)?.map(str::to_owned) } else { None };
    let controller = reader.i32()?;
    let topics = reader.items(is_flexible, |reader| topic_metadata(reader, version))?;
    Ok(Metadata { cluster_id, brokers, controller, topics })
}

fn topic_metadata(reader: &mut Reader<'_>, version: i16) -> Result<Topic, Error> {
    let is_flexible = Api::Metadata.is_flexible(version);
    let code = Code(reader.i16()?);
    let name = reader.name(is_flexible)?.unwrap_or_default().to_owned();
    // Treat the id zero as no id: it marks a topic that predates topic ids.
    let id = if version >= 10 { Some(reader.topic_id()?).filter(|id| id.0 != 0) } else { None };
    let is_internal = reader.i8()? != 0;

    let mut leader_epochs = BTreeMap::new();
    let partitions = reader.items(is_flexible, |reader| {
        let (_, partition, leader) = (reader.i16()?, reader.i32()?, reader.i32()?);
        let epoch = if version >= 7 { reader.i32()? } else { -1 };
        // Ignore the epochs of brokers before 2.4 (version 9), which are stale during a reassignment.
        if version >= 9 && epoch >= 0 {
            leader_epochs.insert(partition, epoch);
        }
        // Skip the lists of replicas, in-sync replicas and offline replicas.
        for _ in 0..if version >= 5 { 3 } else { 2 } {
            let count = reader.count(is_flexible)?.unwrap_or(0);
            reader.take(count.saturating_mul(4))?;
        }
        Ok((partition, (leader >= 0).then_some(leader)))
    })?;
    reader.skip_if(version >= 8, 4)?; // Authorized operations.
    Ok(Topic { name, id, code, is_internal, partitions, leader_epochs })
}

/// Requests a new topic with the brokers' default replication factor.
pub(crate) fn create_topic(
    name: &str,
    partitions: i32,
    configs: &[(&str, &str)],
    timeout_ms: i32,
) -> Request<'static> {
    let body = Writer::default().i32(1).text(name).i32(partitions).i16(-1).i32(0);
    let body = body.list(configs.iter(), |out, (key, value)| out.text(key).text(value));
    Api::CreateTopics.request(body.i32(timeout_ms).bool(false))
}

pub(crate) fn delete_topic(name: &str, timeout_ms: i32) -> Request<'static> {
    Api::DeleteTopics.request(Writer::default().i32(1).text(name).i32(timeout_ms))
}

/// Decodes the error code of a request that creates or deletes one topic.
pub(crate) fn decode_topic_result(response: &Response) -> Result<Code, Error> {
    let mut reader = Reader(&response.body);
    let (_, _, _) = (reader.i32()?, reader.i32()?, reader.text()?);
    Ok(Code(reader.i16()?))
}

const TOPIC_RESOURCE: i8 = 2;

/// Requests one setting of a topic.
pub(crate) fn describe_topic_config(topic: &str, key: &str) -> Request<'static> {
    let resources = Writer::default().i32(1).i8(TOPIC_RESOURCE).text(topic).i32(1).text(key);
    Api::DescribeConfigs.request(resources.bool(false))
}

/// Returns a reader after the error code of a response about one topic's configuration.
fn after_config_result<'a>(response: &'a Response, action: &str) -> Result<Reader<'a>, Error> {
    let mut reader = after_throttle_time(response, 0)?;
    let _resource_count = reader.i32()?;
    match Code(reader.i16()?) {
        Code::NONE => Ok(reader),
        code => Err(Error::rejected(format!("{action} the topic's configuration"), code)),
    }
}

/// One setting of a topic.
#[derive(Default)]
pub(crate) struct TopicConfig {
    pub(crate) value: Option<String>,
    /// Whether the topic has the value of the brokers, and none of its own.
    pub(crate) is_inherited: bool,
}

/// Decodes the requested setting.
pub(crate) fn decode_topic_config(response: &Response) -> Result<TopicConfig, Error> {
    const TOPIC_SOURCE: i8 = 1;
    let mut reader = after_config_result(response, "describe")?;
    let _message = reader.optional_text()?;
    let _resource_type = reader.i8()?;
    let _topic = reader.text()?;
    if reader.i32()? < 1 {
        return Ok(TopicConfig::default());
    }

    let _key = reader.text()?;
    let value = reader.optional_text()?.map(str::to_owned);
    let _is_read_only = reader.i8()?;
    Ok(TopicConfig { value, is_inherited: reader.i8()? != TOPIC_SOURCE })
}

/// Sets one setting of a topic, and leaves the others unchanged.
pub(crate) fn set_topic_config(topic: &str, key: &str, value: &str) -> Request<'static> {
    const SET_OPERATION: i8 = 0;
    let resource = Writer::default().i32(1).i8(TOPIC_RESOURCE).text(topic);
    Api::IncrementalAlterConfigs.request(resource.i32(1).text(key).i8(SET_OPERATION).text(value).bool(false))
}

pub(crate) fn decode_set_topic_config(response: &Response) -> Result<(), Error> {
    after_config_result(response, "alter").map(drop)
}

type CodeAndOffset = (Code, i64);

/// Requests offsets by timestamp. -2 selects the earliest offset, and -1 the end offset.
pub(crate) fn list_offsets(times: &[(TopicPartition, i64)], read_committed: bool) -> Request<'_> {
    Api::ListOffsets.versioned_request(move |version| {
        let body = Writer::default().i32(-1).when(version >= 2, |out| out.bool(read_committed));
        write_by_topic(body, times, |out, time| out.when(version >= 4, |out| out.i32(-1)).i64(*time))
    })
}

pub(crate) fn decode_list_offsets(
    response: &Response,
) -> Result<Vec<(TopicPartition, CodeAndOffset)>, Error> {
    read_by_topic(&mut after_throttle_time(response, 2)?, |reader| {
        let (code, _, offset) = (Code(reader.i16()?), reader.i64()?, reader.i64()?);
        reader.skip_if(response.version >= 4, 4)?; // Leader epoch.
        Ok((code, offset))
    })
}

/// Asks a partition's leader where an epoch ends in its log.
pub(crate) struct EpochQuery {
    pub(crate) current_epoch: Option<i32>,
    pub(crate) epoch: i32,
}

pub(crate) fn epoch_ends(queries: &[(TopicPartition, EpochQuery)]) -> Request<'_> {
    Api::OffsetForLeaderEpoch.versioned_request(move |version| {
        let body = Writer::default().when(version >= 3, |out| out.i32(-1));
        write_by_topic(body, queries, |out, query| {
            out.i32(query.current_epoch.unwrap_or(-1)).i32(query.epoch)
        })
    })
}

/// Decodes the end offset of each queried epoch. An offset is negative if the leader does not know it.
pub(crate) fn decode_epoch_ends(
    response: &Response,
) -> Result<BTreeMap<TopicPartition, CodeAndOffset>, Error> {
    let topics = after_throttle_time(response, 2)?.list(|reader| {
        let topic = reader.text()?;
        reader.list(|reader| {
            let (code, partition, _, end) =
                (Code(reader.i16()?), reader.i32()?, reader.i32()?, reader.i64()?);
            Ok((TopicPartition::new(topic, partition), (code, end)))
        })
    })?;
    Ok(topics.into_iter().flatten().collect())
}

pub(crate) struct FetchLimits {
    pub(crate) wait_ms: i32,
    pub(crate) min_bytes: i32,
    pub(crate) max_bytes: i32,
    pub(crate) read_committed: bool,
}

/// One partition of a fetch request, with its offset.
#[derive(Debug, Clone)]
pub(crate) struct FetchPartition {
    pub(crate) topic_partition: TopicPartition,
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) current_epoch: Option<i32>,
    pub(crate) offset: i64,
    pub(crate) max_bytes: i32,
}

/// Builds a fetch request. Brokers fill the response in request order. `by_id` requires that all topic ids
/// are known.
pub(crate) fn fetch<'a>(
    requested: &'a [FetchPartition],
    limits: &'a FetchLimits,
    by_id: bool,
) -> Request<'a> {
    let api = if by_id { Api::FetchById } else { Api::Fetch };
    api.versioned_request(move |version| {
        let is_flexible = api.is_flexible(version);
        let body = Writer::default().i32(-1).i32(limits.wait_ms).i32(limits.min_bytes).i32(limits.max_bytes);
        // No fetch session: each request is complete.
        let body = body.bool(limits.read_committed).when(version >= 7, |out| out.i32(0).i32(-1));

        // Group only consecutive partitions by topic, which preserves their order. A request may list a topic
        // several times.
        let runs: Vec<&[FetchPartition]> =
            requested.chunk_by(|a, b| a.topic_partition.topic == b.topic_partition.topic).collect();
        let body = runs.iter().fold(body.count(runs.len(), is_flexible), |out, run| {
            let out = match run[0].topic_id {
                Some(id) if by_id => out.topic_id(id),
                _ => out.name(&run[0].topic_partition.topic, is_flexible),
            };
            let out = run.iter().fold(out.count(run.len(), is_flexible), |out, requested| {
                out.i32(requested.topic_partition.partition)
                    .when(version >= 9, |out| out.i32(requested.current_epoch.unwrap_or(-1)))
                    .i64(requested.offset)
                    .when(version >= 12, |out| out.i32(-1)) // Last fetched epoch, for followers.
                    .when(version >= 5, |out| out.i64(-1)) // Log start offset, for followers.
                    .i32(requested.max_bytes)
                    .tags(is_flexible)
            });
            out.tags(is_flexible)
        });

        body.when(version >= 7, |out| out.count(0, is_flexible)) // Topics to remove from the session.
            .when(version >= 11, |out| out.name("", is_flexible)) // Rack.
            .tags(is_flexible)
    })
}

pub(crate) struct FetchedPartition {
    pub(crate) code: Code,
    /// The end of the readable records: the high watermark, or the last stable offset under `read_committed`.
    pub(crate) end: i64,
    /// The producer id and first offset of each aborted transaction.
    pub(crate) aborted: Vec<(i64, i64)>,
    /// The position of the record batches in the response.
    pub(crate) records: Range<usize>,
}

/// Decodes each partition's result, together with its index in `requested`.
pub(crate) fn decode_fetch(
    version: i16,
    bytes: &[u8],
    requested: &[FetchPartition],
    limits: &FetchLimits,
) -> Result<Vec<(usize, FetchedPartition)>, Error> {
    let by_id = version >= 13;
    let is_flexible = Api::Fetch.is_flexible(version);

    let mut reader = Reader(bytes);
    reader.skip_tags(is_flexible)?;
    reader.i32()?;
    if version >= 7 {
        let code = Code(reader.i16()?);
        if code != Code::NONE {
            return Err(Error::rejected("fetch records", code));
        }
        reader.i32()?;
    }

    // Partitions arrive in request order, so each search starts after the previous match.
    let mut next = 0;
    let topics = reader.items(is_flexible, |reader| {
        let (name, id) = match by_id {
            true => ("", Some(reader.topic_id()?)),
            false => (reader.name(is_flexible)?.unwrap_or_default(), None),
        };
        reader.items(is_flexible, |reader| {
            let partition = reader.i32()?;
            let code = Code(reader.i16()?);
            let high_watermark = reader.i64()?;
            let last_stable_offset = reader.i64()?;
            reader.skip_if(version >= 5, 8)?; // Log start offset.
            let aborted = reader.items(is_flexible, |reader| Ok((reader.i64()?, reader.i64()?)))?;
            reader.skip_if(version >= 11, 4)?; // Preferred read replica.
            let length = reader.count(is_flexible)?.unwrap_or(0);
            reader.take(length)?;
            let records_end = bytes.len() - reader.0.len();
            let records = records_end - length..records_end;

            let is_match = |at: &usize| {
                let FetchPartition { topic_partition, topic_id, .. } = &requested[*at];
                topic_partition.partition == partition
                    && if by_id { *topic_id == id } else { topic_partition.topic == name }
            };
            let at = (next..requested.len()).chain(0..next.min(requested.len())).find(is_match);
            next = at.map_or(next, |at| at + 1);
            let end = if limits.read_committed { last_stable_offset } else { high_watermark };
            Ok(at.map(|at| (at, FetchedPartition { code, end, aborted, records })))
        })
    })?;
    Ok(topics.into_iter().flatten().flatten().collect())
}

pub(crate) fn offset_fetch(group: &str, partitions: &[(TopicPartition, ())]) -> Request<'static> {
    Api::OffsetFetch.request(write_by_topic(Writer::default().text(group), partitions, |out, ()| out))
}

pub(crate) fn decode_offset_fetch(
    response: &Response,
) -> Result<Vec<(TopicPartition, CommittedOffset)>, Error> {
    let mut reader = after_throttle_time(response, 3)?;
    let offsets = read_by_topic(&mut reader, |reader| {
        let offset = reader.i64()?;
        reader.skip_if(response.version >= 5, 4)?; // Leader epoch.
        let metadata = reader.optional_text()?;
        // Read only the id's 32 digits, because some clients append bytes to the metadata that they commit.
        let digits = metadata.and_then(|metadata| metadata.strip_prefix(TOPIC_ID_PREFIX)?.get(..32));
        let topic_id = digits.and_then(|digits| u128::from_str_radix(digits, 16).ok());
        Ok((CommittedOffset { offset, topic_id: topic_id.map(TopicId) }, Code(reader.i16()?)))
    })?;
    let code = if response.version >= 2 { Code(reader.i16()?) } else { Code::NONE };
    let code = offsets.iter().map(|(_, (_, code))| *code).chain([code]).find(|code| *code != Code::NONE);
    match code {
        Some(code) => Err(Error::rejected("read the group's offsets", code)),
        None => Ok(offsets
            .into_iter()
            .map(|(topic_partition, (committed, _))| (topic_partition, committed))
            .collect()),
    }
}

/// A group's committed offset for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommittedOffset {
    /// The offset of the next record to read.
    pub offset: i64,
    /// The id of the topic that the offset belongs to. Other Kafka clients do not store it.
    pub topic_id: Option<TopicId>,
}

/// The prefix of the topic id in a committed offset's metadata.
const TOPIC_ID_PREFIX: &str = "topic-id:";

pub(crate) fn offset_commit<'a>(
    group: &'a str,
    offsets: &'a [(TopicPartition, CommittedOffset)],
) -> Request<'a> {
    Api::OffsetCommit.versioned_request(move |version| {
        let body = Writer::default()
            .text(group)
            .i32(-1)
            .text("")
            .when(version >= 7, |out| out.optional_text(None)) // Group instance id.
            .when(version <= 4, |out| out.i64(-1)); // Retention time.
        write_by_topic(body, offsets, |out, CommittedOffset { offset, topic_id }| {
            let metadata = topic_id.map(|id| format!("{TOPIC_ID_PREFIX}{:032x}", id.0));
            out.i64(*offset).when(version >= 6, |out| out.i32(-1)).optional_text(metadata.as_deref())
        })
    })
}

pub(crate) fn decode_offset_commit(response: &Response) -> Result<Code, Error> {
    first_error(after_throttle_time(response, 3)?)
}

pub(crate) fn decode_add_partitions(response: &Response) -> Result<Code, Error> {
    first_error(after_throttle_time(response, 0)?)
}

/// The first partition error in a response. Prefers any other code to `OPERATION_NOT_ATTEMPTED`, which only
/// results from another partition's error.
fn first_error(mut reader: Reader<'_>) -> Result<Code, Error> {
    let codes = read_by_topic(&mut reader, |reader| Ok(Code(reader.i16()?)))?;
    let errors = codes.into_iter().map(|(_, code)| code).filter(|code| *code != Code::NONE);
    Ok(errors.min_by_key(|code| *code == Code::OPERATION_NOT_ATTEMPTED).unwrap_or(Code::NONE))
}

/// The type of a coordinator: group or transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CoordinatorType {
    Group = 0,
    Transaction = 1,
}

pub(crate) fn find_coordinator(key: &str, kind: CoordinatorType) -> Request<'_> {
    Api::FindCoordinator.versioned_request(move |version| {
        Writer::default().text(key).when(version >= 1, |out| out.i8(kind as i8))
    })
}

/// Decodes the coordinator's broker id and address.
pub(crate) fn decode_find_coordinator(response: &Response) -> Result<(i32, String), Error> {
    let mut reader = after_throttle_time(response, 1)?;
    let code = Code(reader.i16()?);
    if code != Code::NONE {
        return Err(Error::rejected("find the coordinator", code));
    }
    if response.version >= 1 {
        reader.optional_text()?; // Error message.
    }
    let id = reader.i32()?;
    let host = reader.text()?;
    let port = reader.i32()?;
    Ok((id, if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }))
}

pub(crate) fn init_producer_id(transactional_id: Option<&str>, timeout_ms: i32) -> Request<'static> {
    Api::InitProducerId.request(Writer::default().optional_text(transactional_id).i32(timeout_ms))
}

pub(crate) fn decode_init_producer_id(response: &Response) -> Result<(Code, ProducerId), Error> {
    let mut reader = Reader(&response.body);
    reader.i32()?;
    Ok((Code(reader.i16()?), ProducerId { id: reader.i64()?, epoch: reader.i16()? }))
}

pub(crate) fn add_partitions(
    id: &str,
    producer: ProducerId,
    partitions: &[(TopicPartition, ())],
) -> Request<'static> {
    let body = Writer::default().text(id).i64(producer.id).i16(producer.epoch);
    Api::AddPartitionsToTxn.request(write_by_topic(body, partitions, |out, ()| out))
}

pub(crate) fn end_transaction(id: &str, producer: ProducerId, commit: bool) -> Request<'static> {
    Api::EndTxn.request(Writer::default().text(id).i64(producer.id).i16(producer.epoch).bool(commit))
}

pub(crate) fn decode_end_transaction(response: &Response) -> Result<Code, Error> {
    let mut reader = Reader(&response.body);
    reader.i32()?;
    Ok(Code(reader.i16()?))
}

/// Builds a produce request's body in parts, so that the batches are not copied. The body is the same in all
/// versions.
pub(crate) fn produce<'a>(
    transactional_id: Option<&str>,
    acks: i16,
    timeout_ms: i32,
    topic: &str,
    batches: &[(i32, &'a [u8])],
) -> Vec<Cow<'a, [u8]>> {
    let head = Writer::default().optional_text(transactional_id).i16(acks).i32(timeout_ms);
    let mut parts = vec![Cow::Owned(head.i32(1).text(topic).i32(batches.len() as i32).0)];
    for (partition, batch) in batches {
        parts.push(Cow::Owned(Writer::default().i32(*partition).i32(batch.len() as i32).0));
        parts.push(Cow::Borrowed(*batch));
    }
    parts
}

/// Decodes each batch's result and base offset. The offset is negative if the broker does not know it.
pub(crate) fn decode_produce(response: &Response) -> Result<Vec<(TopicPartition, CodeAndOffset)>, Error> {
    read_by_topic(&mut Reader(&response.body), |reader| {
        let code = Code(reader.i16()?);
        let base_offset = reader.i64()?;
        reader.take(8)?; // Log append time.
        reader.skip_if(response.version >= 5, 8)?; // Log start offset.
        Ok((code, base_offset))
    })
}

/// Requests the transactions that are still open.
pub(crate) fn list_transactions() -> Request<'static> {
    let states = ["Ongoing", "Empty", "PrepareAbort", "PrepareEpochFence"];
    let mut body = Writer::default().i8(states.len() as i8 + 1);
    for state in states {
        body = body.i8(state.len() as i8 + 1);
        body.0.extend_from_slice(state.as_bytes());
    }
    // No filter by producers, and no tagged fields.
    Api::ListTransactions.request(body.i8(1).i8(0))
}

/// Decodes the ids and states of a broker's transactions.
pub(crate) fn decode_list_transactions(response: &Response) -> Result<Vec<(String, String)>, Error> {
    let mut reader = Reader(&response.body);

    reader.skip_tags(true)?;
    reader.i32()?;
    let code = Code(reader.i16()?);
    if code != Code::NONE {
        return Err(Error::rejected("list transactions", code));
    }

    // Skip the state filters that the broker does not know.
    for _ in 0..reader.count(true)?.unwrap_or(0) {
        reader.name(true)?;
    }

    let mut transactions = Vec::new();
    for _ in 0..reader.count(true)?.unwrap_or(0) {
        let id = reader.name(true)?.unwrap_or_default().to_owned();
        reader.i64()?;
        transactions.push((id, reader.name(true)?.unwrap_or_default().to_owned()));
        reader.skip_tags(true)?;
    }
    Ok(transactions)
}
