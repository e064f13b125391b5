//! Tests the consumer against a mock broker, for responses that a real broker cannot be made to send.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::*;
use crate::Code;
use crate::api::Api;
use crate::client::EARLIEST;
use crate::compression::Compression;
use crate::records::{Builder, ProducerId, batches};
use crate::wire::{Reader, Writer};

/// A partition of the one topic `t`.
#[derive(Debug, Clone, Default)]
struct MockPartition {
    /// The leader: 1 is the mock broker, 2 is an unreachable broker, and -1 is none.
    leader: i32,
    /// The error code in the partition's fetch responses.
    code: i16,
    /// The offset of the first record.
    first: i64,
    records: Vec<&'static str>,
    /// The end offset of each former leader epoch.
    epoch_ends: Vec<i64>,
}

#[derive(Debug, Default)]
struct TopicState {
    id: u128,
    partitions: Vec<MockPartition>,
}

struct Broker {
    address: String,
    topic_state: Arc<Mutex<TopicState>>,
}

impl Broker {
    fn start(id: u128, partitions: Vec<MockPartition>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let topic_state = Arc::new(Mutex::new(TopicState { id, partitions }));
        // The listener is dropped at once, so connections to this port are refused.
        let unreachable = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let thread_state = topic_state.clone();
        let ports = [listener.local_addr().unwrap().port(), unreachable];
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let stream = stream.unwrap();
                let topic_state = thread_state.clone();
                // Serve the connection until the client disconnects.
                std::thread::spawn(move || serve(stream, &topic_state, ports).is_none());
            }
        });
        Self { address, topic_state }
    }

    fn topic_state(&self) -> MutexGuard<'_, TopicState> {
        self.topic_state.lock()
    }

    fn consumer(&self, properties: &[(&str, &str)]) -> Consumer {
        self.paced_consumer(properties, Duration::ZERO)
    }

    fn paced_consumer(&self, properties: &[(&str, &str)], pause: Duration) -> Consumer {
        let servers = ("bootstrap.servers", self.address.as_str());
        let all_properties: BTreeMap<String, String> = properties
            .iter()
            .chain([&servers])
            .map(|(name, value)| ((*name).into(), (*value).into()))
            .collect();
        let mut settings = Settings::from_properties(&all_properties).unwrap();
        settings.new_pace = Some(Arc::new(move || Box::new(move || pause)));
        Consumer::start(settings, None, || {}).unwrap()
    }
}

fn serve(mut stream: TcpStream, topic_state: &Mutex<TopicState>, ports: [u16; 2]) -> Option<()> {
    loop {
        let mut length = [0; 4];
        stream.read_exact(&mut length).ok()?;
        let mut request = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut request).ok()?;
        let mut request = Reader(&request);
        let (key, _, correlation_id) = (request.i16().ok()?, request.i16().ok()?, request.i32().ok()?);
        request.text().ok()?;
        let apis =
            [(Api::Fetch, 13), (Api::ListOffsets, 5), (Api::Metadata, 10), (Api::OffsetForLeaderEpoch, 3)];
        let out = Writer::default().i32(correlation_id);
        let response = match key {
            18 => out.i16(0).list(apis.iter(), |out, (api, newest)| out.i16(api.key()).i16(0).i16(*newest)),
            _ => {
                let topic_state = topic_state.lock();
                match key {
                    3 => metadata_response(out, &topic_state, ports),
                    2 => list_offsets_response(out, &topic_state, request)?,
                    23 => epoch_ends_response(out, &topic_state, request)?,
                    _ => fetch_response(out, &topic_state, request)?,
                }
            }
        };
        if key == 1 {
            std::thread::sleep(Duration::from_millis(1));
        }
        let mut bytes = (response.0.len() as u32).to_be_bytes().to_vec();
        bytes.extend(response.0);
        stream.write_all(&bytes).ok()?;
    }
}

fn write_topic_id(mut out: Writer, id: u128) -> Writer {
    out.0.extend_from_slice(&id.to_be_bytes());
    out
}

fn metadata_response(out: Writer, topic_state: &TopicState, ports: [u16; 2]) -> Writer {
    let out = out.tags(true).i32(0).count(2, true);
    let out = (1..).zip(ports).fold(out, |out, (broker, port)| {
        out.i32(broker).name("127.0.0.1", true).i32(port.into()).i8(0).tags(true)
    });
    let out =
        write_topic_id(out.i8(0).i32(1).count(1, true).i16(0).name("t", true), topic_state.id).bool(false);
    let out = (0..).zip(&topic_state.partitions).fold(
        out.count(topic_state.partitions.len(), true),
        |out, (partition, MockPartition { leader, epoch_ends, .. })| {
            out.i16(0).i32(partition).i32(*leader).i32(epoch_ends.len() as i32).i8(1).i8(1).i8(1).tags(true)
        },
    );
    out.i32(0).tags(true).i32(0).tags(true)
}

fn list_offsets_response(out: Writer, topic_state: &TopicState, mut request: Reader<'_>) -> Option<Writer> {
    request.i32().ok()?;
    request.i8().ok()?;
    let queries = request.list(|topic| {
        topic.text()?;
        topic.list(|topic_partition| {
            Ok((topic_partition.i32()?, topic_partition.i32()?, topic_partition.i64()?))
        })
    });
    let queries = queries.ok()?.concat();
    Some(out.i32(0).i32(1).text("t").list(queries.iter(), |out, (partition, _, time)| {
        let MockPartition { first, records, .. } = &topic_state.partitions[*partition as usize];
        let offset = if *time == EARLIEST { *first } else { first + records.len() as i64 };
        out.i32(*partition).i16(0).i64(0).i64(offset).i32(0)
    }))
}

fn epoch_ends_response(out: Writer, topic_state: &TopicState, mut request: Reader<'_>) -> Option<Writer> {
    request.i32().ok()?;
    let queries = request.list(|topic| {
        topic.text()?;
        topic.list(|query| Ok((query.i32()?, query.i32()?, query.i32()?)))
    });
    Some(out.i32(0).i32(1).text("t").list(queries.ok()?.concat().iter(), |out, (partition, _, epoch)| {
        let MockPartition { first, records, epoch_ends, .. } = &topic_state.partitions[*partition as usize];
        let end = epoch_ends.get(*epoch as usize).copied().unwrap_or(first + records.len() as i64);
        out.i16(0).i32(*partition).i32(*epoch).i64(end)
    }))
}

fn fetch_response(out: Writer, topic_state: &TopicState, mut request: Reader<'_>) -> Option<Writer> {
    request.skip_tags(true).ok()?;
    request.take(25).ok()?;
    let topics = request.items(true, |topic| {
        let id = topic.topic_id()?;
        let partitions = topic.items(true, |topic_partition| {
            let partition = topic_partition.i32()?;
            let epoch = topic_partition.i32()?;
            let offset = topic_partition.i64()?;
            topic_partition.take(16)?;
            Ok((partition, epoch, offset))
        })?;
        Ok((id, partitions))
    });
    let (topic_id, partitions) = topics.ok()?.into_iter().next()?;
    let out = write_topic_id(out.tags(true).i32(0).i16(0).i32(0).count(1, true), topic_id.0)
        .count(partitions.len(), true);
    let out = partitions.into_iter().fold(out, |out, (partition, epoch, offset)| {
        let mock_partition = topic_state.partitions.get(partition as usize).cloned().unwrap_or_default();
        let MockPartition { code, first, records, .. } = &mock_partition;
        let end = first + records.len() as i64;
        let code = match *code {
            // UNKNOWN_TOPIC_ID
            0 if topic_id.0 != topic_state.id => 100,
            // FENCED_LEADER_EPOCH
            0 if (0..mock_partition.epoch_ends.len() as i32).contains(&epoch) => 74,
            0 if offset < *first || offset > end => Code::OFFSET_OUT_OF_RANGE.0,
            code => code,
        };
        let out = out.i32(partition).i16(code).i64(end).i64(end).i64(*first).count(0, true).i32(-1);
        let record = if code == 0 { records.get((offset - first) as usize) } else { None };
        let mut batch = record.map_or_else(Vec::new, |record| {
            let mut builder = Builder::default();
            builder.push(0, None, Some(record.as_bytes()), &[]);
            let producer = ProducerId { id: -1, epoch: -1 };
            builder.finish(Compression::None, producer, -1, false).unwrap()
        });
        if !batch.is_empty() {
            batch[..8].copy_from_slice(&offset.to_be_bytes());
            let epoch = mock_partition.epoch_ends.partition_point(|end| *end <= offset) as i32;
            batch[12..16].copy_from_slice(&epoch.to_be_bytes());
        }
        let mut out = out.count(batch.len(), true);
        out.0.extend(batch);
        out.tags(true)
    });
    Some(out.tags(true).tags(true))
}

fn topic_partition(partition: i32) -> TopicPartition {
    TopicPartition::new("t", partition)
}

/// Waits for the next event, and formats it.
fn describe_next_event(consumer: &Consumer) -> String {
    let deadline = Instant::now() + Duration::from_secs(20);
    while Instant::now() < deadline {
        match consumer.event() {
            None => std::thread::sleep(Duration::from_millis(1)),
            Some(Event::Waits(_)) => {}
            Some(Event::Fetched(FetchedBatches { partition, records, .. })) => {
                let batch = batches(&records).next().unwrap().unwrap();
                let payload = batch.payload().unwrap();
                let record = batch.records(&payload).next().unwrap().unwrap();
                let value = String::from_utf8_lossy(record.value.unwrap()).into_owned();
                return format!("{}:{} {value}", partition.partition, record.offset);
            }
            Some(event) => return format!("{event:?}"),
        }
    }
    panic!("timed out waiting for an event")
}

#[test]
fn unavailable_partition_does_not_block_the_others() {
    let records = || MockPartition { leader: 1, records: vec!["a", "b"], ..MockPartition::default() };
    let partitions = vec![
        records(),
        MockPartition { leader: -1, ..records() },
        MockPartition { leader: 2, ..records() },
        // The leader's disk fails.
        MockPartition { code: 56, ..records() },
    ];

    let broker = Broker::start(7, partitions);
    let consumer = broker.consumer(&[("default.api.timeout.ms", "200")]);
    for partition in 0..4 {
        consumer.go_on(topic_partition(partition), EARLIEST, Some(TopicId(7)), None);
    }

    assert_eq!([describe_next_event(&consumer), describe_next_event(&consumer)], ["0:0 a", "0:1 b"]);

    // Wait longer than the API timeout.
    std::thread::sleep(Duration::from_millis(500));
    broker.topic_state().partitions[0].records.push("c");
    assert_eq!(describe_next_event(&consumer), "0:2 c");
    assert!(consumer.has_unread(&topic_partition(1), EARLIEST), "the end offset is unknown");

    broker.topic_state().partitions[1..].iter_mut().for_each(|partition| *partition = records());
    let mut others: Vec<String> = (0..6).map(|_| describe_next_event(&consumer)).collect();
    others.sort_unstable();
    assert_eq!(others, ["1:0 a", "1:1 b", "2:0 a", "2:1 b", "3:0 a", "3:1 b"]);
}

#[test]
fn records_of_a_recreated_topic_follow_the_recreation_event() {
    let broker = Broker::start(
        7,
        vec![MockPartition { leader: 1, records: vec!["a", "b"], ..MockPartition::default() }],
    );

    let consumer = broker.consumer(&[]);
    consumer.add(topic_partition(0), 1);
    assert_eq!(
        describe_next_event(&consumer),
        format!("{:?}", Event::Identified(topic_partition(0), TopicId(7)))
    );
    assert_eq!(describe_next_event(&consumer), "0:1 b");

    // The old offset is also valid in the new topic.
    *broker.topic_state() = TopicState {
        id: 8,
        partitions: vec![MockPartition {
            leader: 1,
            records: vec!["c", "d", "e"],
            ..MockPartition::default()
        }],
    };

    let recreated = Event::Anew { partition: topic_partition(0), topic_id: TopicId(8), end: Some(2) };
    assert_eq!(describe_next_event(&consumer), format!("{recreated:?}"));
    assert_eq!(
        [describe_next_event(&consumer), describe_next_event(&consumer), describe_next_event(&consumer)],
        ["0:0 c", "0:1 d", "0:2 e"]
    );
}

#[test]
fn consumer_fails_if_all_leaders_are_unreachable_but_waits_for_an_election() {
    let unreachable = MockPartition { leader: 2, ..MockPartition::default() };
    let broker =
        Broker::start(7, vec![unreachable, MockPartition { leader: -1, ..MockPartition::default() }]);

    let consumer = broker.consumer(&[("default.api.timeout.ms", "300")]);
    consumer.go_on(topic_partition(0), 0, Some(TopicId(7)), None);
    let failed = describe_next_event(&consumer);
    assert!(failed.starts_with("Failed(Connection") && failed.contains("refused"), "{failed}");

    // Without a leader, the consumer keeps waiting, because a restart would not help.
    let consumer = broker.consumer(&[("default.api.timeout.ms", "100")]);
    consumer.go_on(topic_partition(1), 0, Some(TopicId(7)), None);
    std::thread::sleep(Duration::from_millis(500));
    assert!(consumer.event().is_none());

    broker.topic_state().partitions[1] =
        MockPartition { leader: 1, records: vec!["a"], ..MockPartition::default() };
    assert_eq!(describe_next_event(&consumer), "1:0 a");
}

#[test]
fn deleted_partition_is_reported_as_gone() {
    let with_records = |records| MockPartition { leader: 1, records, ..MockPartition::default() };
    let broker = Broker::start(7, vec![with_records(vec!["a"]), with_records(vec!["b"])]);
    let consumer = broker.consumer(&[("default.api.timeout.ms", "100")]);
    consumer.go_on(topic_partition(1), 0, Some(TopicId(7)), None);
    assert_eq!(describe_next_event(&consumer), "1:0 b");
    *broker.topic_state() = TopicState { id: 8, partitions: vec![with_records(vec!["c"])] };
    assert_eq!(describe_next_event(&consumer), format!("{:?}", Event::Gone(topic_partition(1))));
}

#[test]
fn deleted_records_are_skipped_only_with_a_reset_policy() {
    let trimmed_partition =
        || MockPartition { leader: 1, first: 5, records: vec!["f", "g"], ..MockPartition::default() };
    let broker = Broker::start(7, vec![trimmed_partition()]);
    let consumer = broker.consumer(&[]);
    consumer.go_on(topic_partition(0), 2, Some(TopicId(7)), None);
    let failed = describe_next_event(&consumer);
    assert!(
        failed.contains("offset 2 is out of range") && failed.contains("the earliest offset is 5"),
        "{failed}"
    );
    let consumer = broker.consumer(&[("auto.offset.reset", "earliest")]);
    consumer.go_on(topic_partition(0), 2, Some(TopicId(7)), None);
    let skipped = Event::Skipped { partition: topic_partition(0), from: 2, to: 5 };
    assert_eq!(
        [describe_next_event(&consumer), describe_next_event(&consumer)],
        [format!("{skipped:?}"), "0:5 f".into()]
    );
}

#[test]
fn truncated_log_is_read_from_the_divergent_offset_only_with_a_reset_policy() {
    let log =
        |records, epoch_ends| MockPartition { leader: 1, records, epoch_ends, ..MockPartition::default() };
    let broker = Broker::start(7, vec![log(vec!["a", "b"], vec![])]);
    let consumer = broker.consumer(&[("auto.offset.reset", "latest")]);
    consumer.go_on(topic_partition(0), 0, Some(TopicId(7)), None);
    assert_eq!([describe_next_event(&consumer), describe_next_event(&consumer)], ["0:0 a", "0:1 b"]);

    // After a clean leader election, the log is intact and reading continues.
    broker.topic_state().partitions[0] = log(vec!["a", "b", "c", "d"], vec![2]);
    assert_eq!([describe_next_event(&consumer), describe_next_event(&consumer)], ["0:2 c", "0:3 d"]);
    let epoch = consumer.epoch_at(&topic_partition(0), 4);

    broker.topic_state().partitions[0] = log(vec!["a", "b", "c", "x", "y"], vec![2, 3]);
    assert_eq!(
        describe_next_event(&consumer),
        format!("{:?}", Event::Skipped { partition: topic_partition(0), from: 4, to: 3 })
    );
    assert_eq!([describe_next_event(&consumer), describe_next_event(&consumer)], ["0:3 x", "0:4 y"]);

    let restored = broker.consumer(&[]);
    restored.resume(topic_partition(0), 4, Some(TopicId(7)), None, epoch);
    let failed = describe_next_event(&restored);
    assert!(failed.contains("log truncation detected at offset 3"), "{failed}");
}

/// Appends each record once the previous one has arrived, and returns the time that they took in all.
fn relay_records(broker: &Broker, consumer: &Consumer, count: usize) -> Duration {
    let start = Instant::now();
    consumer.go_on(topic_partition(0), 0, Some(TopicId(7)), None);
    for offset in 0..count {
        broker.topic_state().partitions[0].records.push("a");
        assert_eq!(describe_next_event(consumer), format!("0:{offset} a"));
    }
    start.elapsed()
}

#[test]
fn consumer_that_has_caught_up_pauses_between_its_fetches() {
    let pause = Duration::from_millis(50);
    let broker = Broker::start(7, vec![MockPartition { leader: 1, ..MockPartition::default() }]);
    assert!(relay_records(&broker, &broker.paced_consumer(&[], pause), 6) >= 5 * pause);
}

#[test]
fn backlog_and_explicit_fetch_timing_are_not_paced() {
    // If they were, 60 fetches would take a minute.
    let budget = Duration::from_secs(1);
    let count = 60;
    let limit = Duration::from_secs(30);
    for timing in [("fetch.min.bytes", "1"), ("fetch.max.wait.ms", "500")] {
        let broker = Broker::start(7, vec![MockPartition { leader: 1, ..MockPartition::default() }]);
        assert!(relay_records(&broker, &broker.paced_consumer(&[timing], budget), count) < limit);
    }

    let backlog = MockPartition { leader: 1, records: vec!["a"; count], ..MockPartition::default() };
    let broker = Broker::start(7, vec![backlog]);
    assert!(relay_records(&broker, &broker.paced_consumer(&[], budget), count) < limit);
}

#[test]
fn slow_caller_limits_the_prefetched_responses() {
    let backlog = MockPartition { leader: 1, records: vec!["a"; 20], ..MockPartition::default() };
    let broker = Broker::start(7, vec![backlog]);
    let consumer = broker.consumer(&[]);
    consumer.go_on(topic_partition(0), 0, Some(TopicId(7)), None);
    for offset in 0..20 {
        std::thread::sleep(Duration::from_millis(10));
        assert!(consumer.shared.state.lock().partitions[&topic_partition(0)].next <= offset + 3);
        assert_eq!(describe_next_event(&consumer), format!("0:{offset} a"));
    }
}

#[test]
fn partition_has_unread_records_until_a_broker_confirms_its_end() {
    let broker = Broker::start(
        7,
        vec![MockPartition { leader: 1, records: vec!["a", "b"], ..MockPartition::default() }],
    );
    let consumer = broker.consumer(&[]);
    consumer.go_on(topic_partition(0), 0, Some(TopicId(7)), Some(0));
    assert!(consumer.has_unread(&topic_partition(0), 0), "the restored end offset may be stale");
    assert_eq!(describe_next_event(&consumer), "0:0 a");
    assert!(consumer.has_unread(&topic_partition(0), 1));
    assert_eq!(describe_next_event(&consumer), "0:1 b");
    assert!(consumer.has_unread(&topic_partition(0), 1), "the caller has not read the last record");
    assert!(!consumer.has_unread(&topic_partition(0), 2));
}
