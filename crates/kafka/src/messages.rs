//! Encodes Kafka requests and decodes their responses.

use std::collections::BTreeMap;
use std::ops::{Deref, Range};
use std::sync::Arc;

use crate::api::{Api, BrokerVersions, Request, Response};
use crate::records::ProducerId;
use crate::wire::{Reader, Writer};
use crate::{Code, Error, TopicId, TopicPartition};

/// Starts to decode a response, after the throttle time that it has from version `throttled_since`.
fn after_throttle_time(response: &Response, throttled_since: i16) -> Result<Reader<'_>, Error> {
    let mut reader = Reader(&response.body);
    reader.skip_if(response.version >= throttled_since, 4)?;
    Ok(reader)
}

/// Writes items under their topics: `one` writes what follows a partition's number.
fn by_topic<T>(
    out: Writer,
    items: &[(TopicPartition, T)],
    mut one: impl FnMut(Writer, &T) -> Writer,
) -> Writer {
    let mut topics: Vec<&str> = items.iter().map(|(place, _)| place.topic.as_str()).collect();
    topics.sort_unstable();
    topics.dedup();
    out.list(topics.into_iter(), |out, topic| {
        let of_topic: Vec<_> = items.iter().filter(|(place, _)| place.topic == topic).collect();
        out.text(topic).list(of_topic.into_iter(), |out, (place, item)| one(out.i32(place.partition), item))
    })
}

/// Reads items under their topics.
fn of_topics<T>(
    answer: &mut Reader<'_>,
    mut one: impl FnMut(&mut Reader<'_>) -> Result<T, Error>,
) -> Result<Vec<(TopicPartition, T)>, Error> {
    let topics = answer.list(|answer| {
        let topic = answer.text()?.to_owned();
        answer.list(|answer| Ok((TopicPartition::new(topic.clone(), answer.i32()?), one(answer)?)))
    })?;
    Ok(topics.into_iter().flatten().collect())
}

pub(crate) struct Metadata {
    /// Numbers and addresses.
    pub(crate) brokers: Vec<(i32, String)>,
    /// Who creates and deletes topics.
    pub(crate) controller: i32,
    pub(crate) topics: Vec<Topic>,
}

#[derive(Debug, Clone)]
pub(crate) struct Topic {
    pub(crate) name: String,
    /// `None`: the broker does not know of ids.
    pub(crate) id: Option<TopicId>,
    pub(crate) code: Code,
    pub(crate) is_internal: bool,
    /// Numbers, and the leaders where there are some.
    pub(crate) partitions: Vec<(i32, Option<i32>)>,
    /// The current leader epochs by partition, where the broker reports them reliably.
    pub(crate) leader_epochs: BTreeMap<i32, i32>,
}

/// The versions that a broker takes of each request.
pub(crate) fn api_versions() -> Request<'static> {
    Api::ApiVersions.request(Writer::default())
}

pub(crate) fn api_versions_answer(response: &Response) -> Result<BrokerVersions, Error> {
    let mut answer = Reader(&response.body);
    match Code(answer.i16()?) {
        Code::NONE => {
            answer.list(|answer| Ok((answer.i16()?, answer.i16()?..=answer.i16()?))).map(BrokerVersions)
        }
        code => Err(Error::refused("query the broker's API versions", code)),
    }
}

/// Requests the metadata of these topics, or of all. `creates` allows the brokers to auto-create them.
pub(crate) fn metadata(topics: Option<&[String]>, creates: bool) -> Request<'_> {
    Api::Metadata.versioned(move |version| {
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
        body.when(version >= 4, |out| out.bool(creates))
            .when(version >= 8, |out| out.bool(false).bool(false)) // No authorized operations.
            .tags(is_flexible)
    })
}

pub(crate) fn metadata_answer(response: &Response) -> Result<Metadata, Error> {
    let version = response.version;
    let is_flexible = Api::Metadata.is_flexible(version);
    let mut answer = Reader(&response.body);
    answer.skip_tags(is_flexible)?;
    answer.skip_if(version >= 3, 4)?; // Throttle time.

    let brokers = answer.items(is_flexible, |answer| {
        let (id, host, port) = (answer.i32()?, answer.name(is_flexible)?.unwrap_or_default(), answer.i32()?);
        answer.name(is_flexible)?; // Rack.
        Ok((id, if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }))
    })?;
    if version >= 2 {
        answer.name(is_flexible)?; // Cluster id.
    }
    let controller = answer.i32()?;
    let topics = answer.items(is_flexible, |answer| topic_metadata(answer, version))?;
    Ok(Metadata { brokers, controller, topics })
}

fn topic_metadata(answer: &mut Reader<'_>, version: i16) -> Result<Topic, Error> {
    let is_flexible = Api::Metadata.is_flexible(version);
    let code = Code(answer.i16()?);
    let name = answer.name(is_flexible)?.unwrap_or_default().to_owned();
    // A topic from before there were ids has the id zero.
    let id = if version >= 10 { Some(answer.topic_id()?).filter(|id| id.0 != 0) } else { None };
    let is_internal = answer.i8()? != 0;

    let mut leader_epochs = BTreeMap::new();
    let partitions = answer.items(is_flexible, |answer| {
        let (_, partition, leader) = (answer.i16()?, answer.i32()?, answer.i32()?);
        let epoch = if version >= 7 { answer.i32()? } else { -1 };
        // Brokers before 2.4 report stale epochs during a reassignment.
        if version >= 9 && epoch >= 0 {
            leader_epochs.insert(partition, epoch);
        }
        // Replicas, those in sync, and those that are offline.
        for _ in 0..if version >= 5 { 3 } else { 2 } {
            let count = answer.count(is_flexible)?.unwrap_or(0);
            answer.take(count.saturating_mul(4))?;
        }
        Ok((partition, (leader >= 0).then_some(leader)))
    })?;
    answer.skip_if(version >= 8, 4)?; // Authorized operations.
    Ok(Topic { name, id, code, is_internal, partitions, leader_epochs })
}

/// With as many replicas as the brokers give a topic if nothing is said.
pub(crate) fn create_topic(name: &str, partitions: i32, timeout_ms: i32) -> Request<'static> {
    let body = Writer::default().i32(1).text(name).i32(partitions).i16(-1).i32(0).i32(0);
    Api::CreateTopics.request(body.i32(timeout_ms).bool(false))
}

pub(crate) fn delete_topic(name: &str, timeout_ms: i32) -> Request<'static> {
    Api::DeleteTopics.request(Writer::default().i32(1).text(name).i32(timeout_ms))
}

/// What became of the one topic that was created or deleted.
pub(crate) fn topic_answer(response: &Response) -> Result<Code, Error> {
    let mut answer = Reader(&response.body);
    let (_, _, _) = (answer.i32()?, answer.i32()?, answer.text()?);
    Ok(Code(answer.i16()?))
}

type CodeAndOffset = (Code, i64);

/// The offsets at certain times: -2 is the first there is, -1 behind the last.
pub(crate) fn list_offsets(times: &[(TopicPartition, i64)], read_committed: bool) -> Request<'_> {
    Api::ListOffsets.versioned(move |version| {
        let body = Writer::default().i32(-1).when(version >= 2, |out| out.bool(read_committed));
        by_topic(body, times, |out, time| out.when(version >= 4, |out| out.i32(-1)).i64(*time))
    })
}

pub(crate) fn list_offsets_answer(
    response: &Response,
) -> Result<Vec<(TopicPartition, CodeAndOffset)>, Error> {
    of_topics(&mut after_throttle_time(response, 2)?, |answer| {
        let (code, _, offset) = (Code(answer.i16()?), answer.i64()?, answer.i64()?);
        answer.skip_if(response.version >= 4, 4)?; // Leader epoch.
        Ok((code, offset))
    })
}

/// Asks a partition's leader where an epoch ends in its log.
pub(crate) struct EpochQuery {
    pub(crate) current_epoch: Option<i32>,
    pub(crate) epoch: i32,
}

pub(crate) fn epoch_ends(queries: &[(TopicPartition, EpochQuery)]) -> Request<'_> {
    Api::OffsetForLeaderEpoch.versioned(move |version| {
        let body = Writer::default().when(version >= 3, |out| out.i32(-1));
        by_topic(body, queries, |out, query| out.i32(query.current_epoch.unwrap_or(-1)).i32(query.epoch))
    })
}

/// Each epoch's end offset, which is negative if the leader does not know it.
pub(crate) fn epoch_ends_answer(
    response: &Response,
) -> Result<BTreeMap<TopicPartition, CodeAndOffset>, Error> {
    let topics = after_throttle_time(response, 2)?.list(|answer| {
        let topic = answer.text()?;
        answer.list(|answer| {
            let (code, partition, _, end) =
                (Code(answer.i16()?), answer.i32()?, answer.i32()?, answer.i64()?);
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
    pub(crate) place: TopicPartition,
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) current_epoch: Option<i32>,
    pub(crate) offset: i64,
    pub(crate) max_bytes: i32,
}

/// Brokers fill an answer in the order of the request. `by_id`: all topics have one.
pub(crate) fn fetch<'a>(wanted: &'a [FetchPartition], limits: &'a FetchLimits, by_id: bool) -> Request<'a> {
    let api = if by_id { Api::FetchById } else { Api::Fetch };
    api.versioned(move |version| {
        let is_flexible = api.is_flexible(version);
        let body = Writer::default().i32(-1).i32(limits.wait_ms).i32(limits.min_bytes).i32(limits.max_bytes);
        // No fetch session: each request is complete.
        let body = body.bool(limits.read_committed).when(version >= 7, |out| out.i32(0).i32(-1));

        // A topic may be named several times.
        let runs: Vec<&[FetchPartition]> = wanted.chunk_by(|a, b| a.place.topic == b.place.topic).collect();
        let body = runs.iter().fold(body.count(runs.len(), is_flexible), |out, run| {
            let out = match run[0].topic_id.filter(|_| by_id) {
                None => out.name(&run[0].place.topic, is_flexible),
                Some(id) => out.topic_id(id),
            };
            let out = run.iter().fold(out.count(run.len(), is_flexible), |out, wanted| {
                out.i32(wanted.place.partition)
                    .when(version >= 9, |out| out.i32(wanted.current_epoch.unwrap_or(-1)))
                    .i64(wanted.offset)
                    .when(version >= 12, |out| out.i32(-1)) // Last fetched epoch, for followers.
                    .when(version >= 5, |out| out.i64(-1)) // Log start offset, for followers.
                    .i32(wanted.max_bytes)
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
    /// Where records end that can be read at the moment: behind the last one, or before the first transaction that is open.
    pub(crate) end: i64,
    /// Producers of aborted transactions, with their first offsets.
    pub(crate) aborted: Vec<(i64, i64)>,
    pub(crate) records: ResponseSlice,
}

/// A zero-copy slice of a response.
#[derive(Debug, Clone)]
pub struct ResponseSlice {
    answer: Arc<Vec<u8>>,
    range: Range<usize>,
}

impl Deref for ResponseSlice {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.answer[self.range.clone()]
    }
}

/// What came of each partition, with its number in what was `wanted`.
pub(crate) fn fetch_answer(
    Response { version, body }: Response,
    wanted: &[FetchPartition],
    limits: &FetchLimits,
) -> Result<Vec<(usize, FetchedPartition)>, Error> {
    let by_id = version >= 13;
    let is_flexible = Api::Fetch.is_flexible(version);
    let bytes = Arc::new(body);
    let mut answer = Reader(&bytes);
    answer.skip_tags(is_flexible)?;
    answer.i32()?;
    if version >= 7 {
        let code = Code(answer.i16()?);
        if code != Code::NONE {
            return Err(Error::refused("fetch records", code));
        }
        answer.i32()?;
    }

    // They come as they were asked for, so that each is found behind the one before.
    let mut next = 0;
    let topics = answer.items(is_flexible, |answer| {
        let (name, id) = match by_id {
            true => ("", Some(answer.topic_id()?)),
            false => (answer.name(is_flexible)?.unwrap_or_default(), None),
        };
        answer.items(is_flexible, |answer| {
            let (partition, code) = (answer.i32()?, Code(answer.i16()?));
            let (end, stable) = (answer.i64()?, answer.i64()?);
            answer.skip_if(version >= 5, 8)?; // Log start offset.
            let aborted = answer.items(is_flexible, |answer| Ok((answer.i64()?, answer.i64()?)))?;
            answer.skip_if(version >= 11, 4)?; // Preferred read replica.
            let length = answer.count(is_flexible)?.unwrap_or(0);
            answer.take(length)?;
            let until = bytes.len() - answer.0.len();
            let records = ResponseSlice { answer: Arc::clone(&bytes), range: until - length..until };
            let is_meant = |at: &usize| {
                let FetchPartition { place, topic_id, .. } = &wanted[*at];
                place.partition == partition && if by_id { *topic_id == id } else { place.topic == name }
            };
            let at = (next..wanted.len()).chain(0..next.min(wanted.len())).find(is_meant);
            next = at.map_or(next, |at| at + 1);
            let end = if limits.read_committed { stable } else { end };
            Ok(at.map(|at| (at, FetchedPartition { code, end, aborted, records })))
        })
    })?;
    Ok(topics.into_iter().flatten().flatten().collect())
}

pub(crate) fn offset_fetch(group: &str, partitions: &[(TopicPartition, ())]) -> Request<'static> {
    Api::OffsetFetch.request(by_topic(Writer::default().text(group), partitions, |out, ()| out))
}

pub(crate) fn offset_fetch_answer(
    response: &Response,
) -> Result<Vec<(TopicPartition, CommittedOffset)>, Error> {
    let mut answer = after_throttle_time(response, 3)?;
    let offsets = of_topics(&mut answer, |answer| {
        let offset = answer.i64()?;
        answer.skip_if(response.version >= 5, 4)?; // Leader epoch.
        let note = answer.optional_text()?;
        // Some clients commit more bytes than they were given.
        let digits = note.and_then(|note| note.strip_prefix(TOPIC_ID)?.get(..32));
        let topic_id = digits.and_then(|digits| u128::from_str_radix(digits, 16).ok());
        Ok((CommittedOffset { offset, topic_id: topic_id.map(TopicId) }, Code(answer.i16()?)))
    })?;
    let code = if response.version >= 2 { Code(answer.i16()?) } else { Code::NONE };
    let code = offsets.iter().map(|(_, (_, code))| *code).chain([code]).find(|code| *code != Code::NONE);
    match code {
        Some(code) => Err(Error::refused("read the group's offsets", code)),
        None => Ok(offsets.into_iter().map(|(place, (committed, _))| (place, committed)).collect()),
    }
}

/// A group's committed offset for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommittedOffset {
    /// Of the next record to read.
    pub offset: i64,
    /// The topic that it is an offset of; others than we do not say it.
    pub topic_id: Option<TopicId>,
}

/// The prefix of the topic id in a committed offset's metadata.
const TOPIC_ID: &str = "topic-id:";

pub(crate) fn offset_commit<'a>(
    group: &'a str,
    offsets: &'a [(TopicPartition, CommittedOffset)],
) -> Request<'a> {
    Api::OffsetCommit.versioned(move |version| {
        let body = Writer::default()
            .text(group)
            .i32(-1)
            .text("")
            .when(version >= 7, |out| out.optional_text(None)) // Group instance id.
            .when(version <= 4, |out| out.i64(-1)); // Retention time.
        by_topic(body, offsets, |out, CommittedOffset { offset, topic_id }| {
            let note = topic_id.map(|id| format!("{TOPIC_ID}{:032x}", id.0));
            out.i64(*offset).when(version >= 6, |out| out.i32(-1)).optional_text(note.as_deref())
        })
    })
}

pub(crate) fn offset_commit_answer(response: &Response) -> Result<Code, Error> {
    first_error(after_throttle_time(response, 3)?)
}

pub(crate) fn add_partitions_answer(response: &Response) -> Result<Code, Error> {
    first_error(after_throttle_time(response, 0)?)
}

/// The first of the partitions' errors, preferring one that is not merely the consequence of another.
fn first_error(mut answer: Reader<'_>) -> Result<Code, Error> {
    let codes = of_topics(&mut answer, |answer| Ok(Code(answer.i16()?)))?;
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
    Api::FindCoordinator
        .versioned(move |version| Writer::default().text(key).when(version >= 1, |out| out.i8(kind as i8)))
}

/// The coordinator's number and address.
pub(crate) fn find_coordinator_answer(response: &Response) -> Result<(i32, String), Error> {
    let mut answer = after_throttle_time(response, 1)?;
    let code = Code(answer.i16()?);
    if code != Code::NONE {
        return Err(Error::refused("find the coordinator", code));
    }
    if response.version >= 1 {
        answer.optional_text()?; // Error message.
    }
    let (id, host, port) = (answer.i32()?, answer.text()?, answer.i32()?);
    Ok((id, if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }))
}

pub(crate) fn init_producer_id(transactional_id: Option<&str>, timeout_ms: i32) -> Request<'static> {
    Api::InitProducerId.request(Writer::default().optional_text(transactional_id).i32(timeout_ms))
}

pub(crate) fn init_producer_id_answer(response: &Response) -> Result<(Code, ProducerId), Error> {
    let mut answer = Reader(&response.body);
    answer.i32()?;
    Ok((Code(answer.i16()?), ProducerId { id: answer.i64()?, epoch: answer.i16()? }))
}

pub(crate) fn add_partitions(
    id: &str,
    producer: ProducerId,
    partitions: &[(TopicPartition, ())],
) -> Request<'static> {
    let body = Writer::default().text(id).i64(producer.id).i16(producer.epoch);
    Api::AddPartitionsToTxn.request(by_topic(body, partitions, |out, ()| out))
}

pub(crate) fn end_transaction(id: &str, producer: ProducerId, commit: bool) -> Request<'static> {
    Api::EndTxn.request(Writer::default().text(id).i64(producer.id).i16(producer.epoch).bool(commit))
}

pub(crate) fn end_transaction_answer(response: &Response) -> Result<Code, Error> {
    let mut answer = Reader(&response.body);
    answer.i32()?;
    Ok(Code(answer.i16()?))
}

pub(crate) fn produce(
    transactional_id: Option<&str>,
    acks: i16,
    timeout_ms: i32,
    batches: &[(TopicPartition, Vec<u8>)],
) -> Request<'static> {
    let body = Writer::default().optional_text(transactional_id).i16(acks).i32(timeout_ms);
    Api::Produce.request(by_topic(body, batches, |out, batch| out.bytes(batch)))
}

pub(crate) fn produce_answer(response: &Response) -> Result<Vec<(TopicPartition, Code)>, Error> {
    of_topics(&mut Reader(&response.body), |answer| {
        let code = Code(answer.i16()?);
        answer.take(16)?; // Base offset and log append time.
        answer.skip_if(response.version >= 5, 8)?; // Log start offset.
        Ok(code)
    })
}

/// Those that have not ended.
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

/// The ids and states of a broker's transactions.
pub(crate) fn list_transactions_answer(response: &Response) -> Result<Vec<(String, String)>, Error> {
    let mut answer = Reader(&response.body);
    answer.skip_tags(true)?;
    answer.i32()?;
    let code = Code(answer.i16()?);
    if code != Code::NONE {
        return Err(Error::refused("list transactions", code));
    }
    for _ in 0..answer.count(true)?.unwrap_or(0) {
        answer.name(true)?;
    }
    let mut found = Vec::new();
    for _ in 0..answer.count(true)?.unwrap_or(0) {
        let id = answer.name(true)?.unwrap_or_default().to_owned();
        answer.i64()?;
        found.push((id, answer.name(true)?.unwrap_or_default().to_owned()));
        answer.skip_tags(true)?;
    }
    Ok(found)
}
