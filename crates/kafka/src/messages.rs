//! Encodes Kafka requests and decodes their responses.

use std::ops::{Deref, Range};
use std::sync::Arc;

use crate::records::ProducerId;
use crate::wire::{Reader, Writer};
use crate::{Code, Error, TopicId, TopicPartition};

/// A Kafka API. Each uses its last version without tagged fields, unless it needs a feature of a later
/// version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::enum_variant_names, reason = "ApiVersions is Kafka's name")]
pub(crate) enum Api {
    Produce,
    Fetch,
    /// Names topics by their ids: what is asked of one that is gone is never answered by a new one of its name.
    FetchById,
    ListOffsets,
    Metadata,
    /// Tells the ids of topics.
    MetadataWithIds,
    OffsetCommit,
    OffsetFetch,
    FindCoordinator,
    SaslHandshake,
    ApiVersions,
    CreateTopics,
    DeleteTopics,
    InitProducerId,
    AddPartitionsToTxn,
    EndTxn,
    SaslAuthenticate,
    ListTransactions,
}

pub(crate) struct Request {
    pub(crate) api: Api,
    pub(crate) body: Writer,
}

impl Api {
    /// Its key, and the version.
    fn numbers(self) -> (i16, i16) {
        match self {
            Self::Produce => (0, 7),
            Self::Fetch => (1, 10),
            Self::FetchById => (1, 13),
            Self::ListOffsets => (2, 5),
            Self::Metadata => (3, 4),
            Self::MetadataWithIds => (3, 10),
            Self::OffsetCommit => (8, 7),
            Self::OffsetFetch => (9, 5),
            Self::FindCoordinator => (10, 2),
            Self::SaslHandshake => (17, 1),
            Self::ApiVersions => (18, 0),
            Self::CreateTopics => (19, 4),
            Self::DeleteTopics => (20, 3),
            Self::InitProducerId => (22, 1),
            Self::AddPartitionsToTxn => (24, 2),
            Self::EndTxn => (26, 2),
            Self::SaslAuthenticate => (36, 1),
            Self::ListTransactions => (66, 0),
        }
    }

    pub(crate) fn key(self) -> i16 {
        self.numbers().0
    }

    pub(crate) fn version(self) -> i16 {
        self.numbers().1
    }

    /// Whether its header has tagged fields.
    pub(crate) fn is_flexible(self) -> bool {
        matches!(self, Self::FetchById | Self::MetadataWithIds | Self::ListTransactions)
    }

    pub(crate) fn request(self, body: Writer) -> Request {
        Request { api: self, body }
    }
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
}

/// The versions that a broker takes of each request.
pub(crate) fn api_versions() -> Request {
    Api::ApiVersions.request(Writer::default())
}

/// Keys, with the oldest and the newest version.
pub(crate) fn api_versions_answer(answer: &[u8]) -> Result<Vec<(i16, i16, i16)>, Error> {
    let mut answer = Reader(answer);
    match Code(answer.i16()?) {
        Code::NONE => answer.list(|answer| Ok((answer.i16()?, answer.i16()?, answer.i16()?))),
        code => Err(Error::refused("query the broker's API versions", code)),
    }
}

/// About these topics, or all. `creates`: brokers that are set up to may create one that is not there.
pub(crate) fn metadata(topics: Option<&[String]>, creates: bool, with_ids: bool) -> Request {
    let body = match topics {
        None if with_ids => Writer::default().i8(0),
        None => Writer::default().i32(-1),
        Some(topics) => {
            let body = Writer::default().count(topics.len(), with_ids);
            topics.iter().fold(body, |mut out, topic| {
                if with_ids {
                    // It is asked for by its name.
                    out.0.extend_from_slice(&[0; 16]);
                }
                out.name(topic, with_ids).tags(with_ids)
            })
        }
    };
    let body = body.bool(creates);
    match with_ids {
        true => Api::MetadataWithIds.request(body.bool(false).bool(false).tags(true)),
        false => Api::Metadata.request(body),
    }
}

pub(crate) fn metadata_answer(answer: &[u8], with_ids: bool) -> Result<Metadata, Error> {
    let mut answer = Reader(answer);
    answer.skip_tags(with_ids)?;
    answer.i32()?;
    let brokers = answer.items(with_ids, |answer| {
        let (id, host, port) = (answer.i32()?, answer.name(with_ids)?.unwrap_or_default(), answer.i32()?);
        answer.name(with_ids)?;
        Ok((id, if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }))
    })?;
    answer.name(with_ids)?;
    let controller = answer.i32()?;
    let topics = answer.items(with_ids, |answer| {
        let (code, name) = (Code(answer.i16()?), answer.name(with_ids)?.unwrap_or_default().to_owned());
        // Zero: of a topic from before there were ids.
        let id = if with_ids { Some(answer.topic_id()?).filter(|id| id.0 != 0) } else { None };
        let is_internal = answer.i8()? != 0;
        let partitions = answer.items(with_ids, |answer| {
            let (_, partition, leader) = (answer.i16()?, answer.i32()?, answer.i32()?);
            if with_ids {
                answer.i32()?;
            }
            // Replicas, those in sync, and those that are offline.
            for _ in 0..if with_ids { 3 } else { 2 } {
                let count = answer.count(with_ids)?.unwrap_or(0);
                answer.take(count.saturating_mul(4))?;
            }
            Ok((partition, (leader >= 0).then_some(leader)))
        })?;
        if with_ids {
            answer.i32()?;
        }
        Ok(Topic { name, id, code, is_internal, partitions })
    })?;
    Ok(Metadata { brokers, controller, topics })
}

/// With as many replicas as the brokers give a topic if nothing is said.
pub(crate) fn create_topic(name: &str, partitions: i32, timeout_ms: i32) -> Request {
    let body = Writer::default().i32(1).text(name).i32(partitions).i16(-1).i32(0).i32(0);
    Api::CreateTopics.request(body.i32(timeout_ms).bool(false))
}

pub(crate) fn delete_topic(name: &str, timeout_ms: i32) -> Request {
    Api::DeleteTopics.request(Writer::default().i32(1).text(name).i32(timeout_ms))
}

/// What became of the one topic that was created or deleted.
pub(crate) fn topic_answer(answer: &[u8]) -> Result<Code, Error> {
    let mut answer = Reader(answer);
    let (_, _, _) = (answer.i32()?, answer.i32()?, answer.text()?);
    Ok(Code(answer.i16()?))
}

type CodeAndOffset = (Code, i64);

/// The offsets at certain times: -2 is the first there is, -1 behind the last.
pub(crate) fn list_offsets(times: &[(TopicPartition, i64)], read_committed: bool) -> Request {
    let body = Writer::default().i32(-1).bool(read_committed);
    Api::ListOffsets.request(by_topic(body, times, |out, time| out.i32(-1).i64(*time)))
}

pub(crate) fn list_offsets_answer(answer: &[u8]) -> Result<Vec<(TopicPartition, CodeAndOffset)>, Error> {
    let mut answer = Reader(answer);
    answer.i32()?;
    of_topics(&mut answer, |answer| {
        let (code, _, offset, _) = (Code(answer.i16()?), answer.i64()?, answer.i64()?, answer.i32()?);
        Ok((code, offset))
    })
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
    pub(crate) offset: i64,
    pub(crate) max_bytes: i32,
}

/// Brokers fill an answer in the order of the request. `by_id`: all topics have one.
pub(crate) fn fetch(wanted: &[FetchPartition], limits: &FetchLimits, by_id: bool) -> Request {
    let body = Writer::default().i32(-1).i32(limits.wait_ms).i32(limits.min_bytes).i32(limits.max_bytes);
    // No session: each request has all there is to know.
    let body = body.bool(limits.read_committed).i32(0).i32(-1);
    // A topic may be named several times.
    let runs: Vec<&[FetchPartition]> = wanted.chunk_by(|a, b| a.place.topic == b.place.topic).collect();
    let body = runs.iter().fold(body.count(runs.len(), by_id), |mut out, run| {
        out = match run[0].topic_id.filter(|_| by_id) {
            None => out.text(&run[0].place.topic),
            Some(id) => {
                out.0.extend_from_slice(&id.0.to_be_bytes());
                out
            }
        };
        let out = run.iter().fold(out.count(run.len(), by_id), |out, wanted| {
            let out = out.i32(wanted.place.partition).i32(-1).i64(wanted.offset);
            let out = if by_id { out.i32(-1) } else { out };
            out.i64(-1).i32(wanted.max_bytes).tags(by_id)
        });
        out.tags(by_id)
    });
    // Nothing to forget.
    let body = body.count(0, by_id);
    match by_id {
        true => Api::FetchById.request(body.name("", true).tags(true)),
        false => Api::Fetch.request(body),
    }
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
    bytes: Vec<u8>,
    wanted: &[FetchPartition],
    limits: &FetchLimits,
    by_id: bool,
) -> Result<Vec<(usize, FetchedPartition)>, Error> {
    let bytes = Arc::new(bytes);
    let mut answer = Reader(&bytes);
    answer.skip_tags(by_id)?;
    answer.i32()?;
    let code = Code(answer.i16()?);
    if code != Code::NONE {
        return Err(Error::refused("fetch records", code));
    }
    answer.i32()?;
    // They come as they were asked for, so that each is found behind the one before.
    let mut next = 0;
    let topics = answer.items(by_id, |answer| {
        let (name, id) = match by_id {
            true => ("", Some(answer.topic_id()?)),
            false => (answer.text()?, None),
        };
        answer.items(by_id, |answer| {
            let (partition, code) = (answer.i32()?, Code(answer.i16()?));
            let (end, stable, _) = (answer.i64()?, answer.i64()?, answer.i64()?);
            let aborted = answer.items(by_id, |answer| Ok((answer.i64()?, answer.i64()?)))?;
            if by_id {
                answer.i32()?;
            }
            let length = answer.count(by_id)?.unwrap_or(0);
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

pub(crate) fn offset_fetch(group: &str, partitions: &[(TopicPartition, ())]) -> Request {
    Api::OffsetFetch.request(by_topic(Writer::default().text(group), partitions, |out, ()| out))
}

pub(crate) fn offset_fetch_answer(answer: &[u8]) -> Result<Vec<(TopicPartition, CommittedOffset)>, Error> {
    let mut answer = Reader(answer);
    answer.i32()?;
    let offsets = of_topics(&mut answer, |answer| {
        let (offset, _, note) = (answer.i64()?, answer.i32()?, answer.optional_text()?);
        // Some clients commit more bytes than they were given.
        let digits = note.and_then(|note| note.strip_prefix(TOPIC_ID)?.get(..32));
        let topic_id = digits.and_then(|digits| u128::from_str_radix(digits, 16).ok());
        Ok((CommittedOffset { offset, topic_id: topic_id.map(TopicId) }, Code(answer.i16()?)))
    })?;
    let code = Code(answer.i16()?);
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

pub(crate) fn offset_commit(group: &str, offsets: &[(TopicPartition, CommittedOffset)]) -> Request {
    let body = Writer::default().text(group).i32(-1).text("").optional_text(None);
    Api::OffsetCommit.request(by_topic(body, offsets, |out, CommittedOffset { offset, topic_id }| {
        let note = topic_id.map(|id| format!("{TOPIC_ID}{:032x}", id.0));
        out.i64(*offset).i32(-1).optional_text(note.as_deref())
    }))
}

/// Each partition's code alone.
pub(crate) fn codes_answer(answer: &[u8]) -> Result<Code, Error> {
    let mut answer = Reader(answer);
    answer.i32()?;
    let codes = of_topics(&mut answer, |answer| Ok(Code(answer.i16()?)))?;
    Ok(codes.into_iter().map(|(_, code)| code).find(|code| *code != Code::NONE).unwrap_or(Code::NONE))
}

/// The type of a coordinator: group or transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CoordinatorType {
    Group = 0,
    Transaction = 1,
}

pub(crate) fn find_coordinator(key: &str, kind: CoordinatorType) -> Request {
    Api::FindCoordinator.request(Writer::default().text(key).i8(kind as i8))
}

/// The coordinator's number and address.
pub(crate) fn find_coordinator_answer(answer: &[u8]) -> Result<(i32, String), Error> {
    let mut answer = Reader(answer);
    answer.i32()?;
    let code = Code(answer.i16()?);
    if code != Code::NONE {
        return Err(Error::refused("find the coordinator", code));
    }
    answer.optional_text()?;
    let (id, host, port) = (answer.i32()?, answer.text()?, answer.i32()?);
    Ok((id, if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }))
}

pub(crate) fn init_producer_id(transactional_id: Option<&str>, timeout_ms: i32) -> Request {
    Api::InitProducerId.request(Writer::default().optional_text(transactional_id).i32(timeout_ms))
}

pub(crate) fn init_producer_id_answer(answer: &[u8]) -> Result<(Code, ProducerId), Error> {
    let mut answer = Reader(answer);
    answer.i32()?;
    Ok((Code(answer.i16()?), ProducerId { id: answer.i64()?, epoch: answer.i16()? }))
}

pub(crate) fn add_partitions(id: &str, producer: ProducerId, partitions: &[(TopicPartition, ())]) -> Request {
    let body = Writer::default().text(id).i64(producer.id).i16(producer.epoch);
    Api::AddPartitionsToTxn.request(by_topic(body, partitions, |out, ()| out))
}

pub(crate) fn end_transaction(id: &str, producer: ProducerId, commit: bool) -> Request {
    Api::EndTxn.request(Writer::default().text(id).i64(producer.id).i16(producer.epoch).bool(commit))
}

pub(crate) fn end_transaction_answer(answer: &[u8]) -> Result<Code, Error> {
    let mut answer = Reader(answer);
    answer.i32()?;
    Ok(Code(answer.i16()?))
}

pub(crate) fn produce(
    transactional_id: Option<&str>,
    acks: i16,
    timeout_ms: i32,
    batches: &[(TopicPartition, Vec<u8>)],
) -> Request {
    let body = Writer::default().optional_text(transactional_id).i16(acks).i32(timeout_ms);
    Api::Produce.request(by_topic(body, batches, |out, batch| out.bytes(batch)))
}

pub(crate) fn produce_answer(answer: &[u8]) -> Result<Vec<(TopicPartition, Code)>, Error> {
    of_topics(&mut Reader(answer), |answer| {
        let code = Code(answer.i16()?);
        answer.take(24)?;
        Ok(code)
    })
}

/// Those that have not ended.
pub(crate) fn list_transactions() -> Request {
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
pub(crate) fn list_transactions_answer(answer: &[u8]) -> Result<Vec<(String, String)>, Error> {
    let mut answer = Reader(answer);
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
