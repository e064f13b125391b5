//! Tests the consumer against a mock broker, for responses that a real broker cannot be made to send.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::*;
use crate::Code;
use crate::api::Api;
use crate::records::{Builder, Compression, ProducerId, batches};
use crate::wire::{Reader, Writer};

/// A partition of the one topic `t`.
#[derive(Debug, Clone, Default)]
struct Fake {
    /// 1 is the broker, 2 is one that nobody reaches, -1 none.
    leader: i32,
    /// What it answers to a fetch.
    code: i16,
    /// The offset of the first record.
    first: i64,
    records: Vec<&'static str>,
    /// The end offset of each former leader epoch.
    epoch_ends: Vec<i64>,
}

#[derive(Debug, Default)]
struct World {
    id: u128,
    partitions: Vec<Fake>,
}

struct Broker {
    address: String,
    world: Arc<Mutex<World>>,
}

impl Broker {
    fn start(id: u128, partitions: Vec<Fake>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let world = Arc::new(Mutex::new(World { id, partitions }));
        // Nobody listens there any more.
        let away = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let (of_thread, ports) = (world.clone(), [listener.local_addr().unwrap().port(), away]);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (stream, world) = (stream.unwrap(), of_thread.clone());
                // Whoever was connected is gone in the end.
                std::thread::spawn(move || serve(stream, &world, ports).is_none());
            }
        });
        Self { address, world }
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn consumer(&self, more: &[(&str, &str)]) -> Consumer {
        let servers = ("bootstrap.servers", self.address.as_str());
        let given: BTreeMap<String, String> =
            more.iter().chain([&servers]).map(|(name, value)| ((*name).into(), (*value).into())).collect();
        Consumer::start(Settings::from_properties(&given).unwrap(), None, || {}).unwrap()
    }
}

fn serve(mut stream: TcpStream, world: &Mutex<World>, ports: [u16; 2]) -> Option<()> {
    loop {
        let mut length = [0; 4];
        stream.read_exact(&mut length).ok()?;
        let mut request = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut request).ok()?;
        let mut request = Reader(&request);
        let (key, _, number) = (request.i16().ok()?, request.i16().ok()?, request.i32().ok()?);
        request.text().ok()?;
        let apis =
            [(Api::Fetch, 13), (Api::ListOffsets, 5), (Api::Metadata, 10), (Api::OffsetForLeaderEpoch, 3)];
        let out = Writer::default().i32(number);
        let answer = match key {
            18 => out.i16(0).list(apis.iter(), |out, (api, newest)| out.i16(api.key()).i16(0).i16(*newest)),
            _ => {
                let world = world.lock().unwrap_or_else(PoisonError::into_inner);
                match key {
                    3 => metadata(out, &world, ports),
                    2 => offsets(out, &world, request)?,
                    23 => epoch_ends(out, &world, request)?,
                    _ => fetch(out, &world, request)?,
                }
            }
        };
        if key == 1 {
            std::thread::sleep(Duration::from_millis(1));
        }
        let mut bytes = (answer.0.len() as u32).to_be_bytes().to_vec();
        bytes.extend(answer.0);
        stream.write_all(&bytes).ok()?;
    }
}

fn id(mut out: Writer, id: u128) -> Writer {
    out.0.extend_from_slice(&id.to_be_bytes());
    out
}

fn metadata(out: Writer, world: &World, ports: [u16; 2]) -> Writer {
    let out = out.tags(true).i32(0).count(2, true);
    let out = (1..).zip(ports).fold(out, |out, (broker, port)| {
        out.i32(broker).name("127.0.0.1", true).i32(port.into()).i8(0).tags(true)
    });
    let out = id(out.i8(0).i32(1).count(1, true).i16(0).name("t", true), world.id).bool(false);
    let out = (0..).zip(&world.partitions).fold(
        out.count(world.partitions.len(), true),
        |out, (partition, Fake { leader, epoch_ends, .. })| {
            out.i16(0).i32(partition).i32(*leader).i32(epoch_ends.len() as i32).i8(1).i8(1).i8(1).tags(true)
        },
    );
    out.i32(0).tags(true).i32(0).tags(true)
}

fn offsets(out: Writer, world: &World, mut request: Reader<'_>) -> Option<Writer> {
    request.i32().ok()?;
    request.i8().ok()?;
    let asked = request.list(|topic| {
        topic.text()?;
        topic.list(|place| Ok((place.i32()?, place.i32()?, place.i64()?)))
    });
    let asked = asked.ok()?.concat();
    Some(out.i32(0).i32(1).text("t").list(asked.iter(), |out, (partition, _, time)| {
        let Fake { first, records, .. } = &world.partitions[*partition as usize];
        let offset = if *time == EARLIEST { *first } else { first + records.len() as i64 };
        out.i32(*partition).i16(0).i64(0).i64(offset).i32(0)
    }))
}

fn epoch_ends(out: Writer, world: &World, mut request: Reader<'_>) -> Option<Writer> {
    request.i32().ok()?;
    let queries = request.list(|topic| {
        topic.text()?;
        topic.list(|query| Ok((query.i32()?, query.i32()?, query.i32()?)))
    });
    Some(out.i32(0).i32(1).text("t").list(queries.ok()?.concat().iter(), |out, (partition, _, epoch)| {
        let Fake { first, records, epoch_ends, .. } = &world.partitions[*partition as usize];
        let end = epoch_ends.get(*epoch as usize).copied().unwrap_or(first + records.len() as i64);
        out.i16(0).i32(*partition).i32(*epoch).i64(end)
    }))
}

fn fetch(out: Writer, world: &World, mut request: Reader<'_>) -> Option<Writer> {
    request.skip_tags(true).ok()?;
    request.take(25).ok()?;
    let topics = request.items(true, |topic| {
        let id = topic.topic_id()?;
        let places = topic.items(true, |place| {
            let (partition, epoch, offset) = (place.i32()?, place.i32()?, place.i64()?);
            place.take(16)?;
            Ok((partition, epoch, offset))
        })?;
        Ok((id, places))
    });
    let (of, places) = topics.ok()?.into_iter().next()?;
    let out = id(out.tags(true).i32(0).i16(0).i32(0).count(1, true), of.0).count(places.len(), true);
    let out = places.into_iter().fold(out, |out, (partition, epoch, offset)| {
        let fake = world.partitions.get(partition as usize).cloned().unwrap_or_default();
        let Fake { code, first, records, .. } = &fake;
        let end = first + records.len() as i64;
        let code = match *code {
            // UNKNOWN_TOPIC_ID
            0 if of.0 != world.id => 100,
            // FENCED_LEADER_EPOCH
            0 if (0..fake.epoch_ends.len() as i32).contains(&epoch) => 74,
            0 if offset < *first || offset > end => Code::OFFSET_OUT_OF_RANGE.0,
            code => code,
        };
        let out = out.i32(partition).i16(code).i64(end).i64(end).i64(*first).count(0, true).i32(-1);
        let record = records.get((offset - first) as usize).filter(|_| code == 0);
        let mut batch = record.map_or_else(Vec::new, |record| {
            let mut builder = Builder::default();
            builder.push(0, None, Some(record.as_bytes()), &[]);
            let producer = ProducerId { id: -1, epoch: -1 };
            builder.finish(Compression::None, producer, -1, false).unwrap()
        });
        if !batch.is_empty() {
            batch[..8].copy_from_slice(&offset.to_be_bytes());
            let epoch = fake.epoch_ends.partition_point(|end| *end <= offset) as i32;
            batch[12..16].copy_from_slice(&epoch.to_be_bytes());
        }
        let mut out = out.count(batch.len(), true);
        out.0.extend(batch);
        out.tags(true)
    });
    Some(out.tags(true).tags(true))
}

fn place(partition: i32) -> TopicPartition {
    TopicPartition::new("t", partition)
}

/// What comes next, as text.
fn next(consumer: &Consumer) -> String {
    let end = Instant::now() + Duration::from_secs(20);
    while Instant::now() < end {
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
    panic!("nothing comes")
}

#[test]
fn a_partition_that_cannot_be_read_holds_up_no_other() {
    let records = || Fake { leader: 1, records: vec!["a", "b"], ..Fake::default() };
    let partitions = vec![
        records(),
        Fake { leader: -1, ..records() },
        Fake { leader: 2, ..records() },
        // The leader's disk fails.
        Fake { code: 56, ..records() },
    ];
    let broker = Broker::start(7, partitions);
    let consumer = broker.consumer(&[("default.api.timeout.ms", "200")]);
    for partition in 0..4 {
        consumer.go_on(place(partition), EARLIEST, Some(TopicId(7)), None);
    }
    assert_eq!([next(&consumer), next(&consumer)], ["0:0 a", "0:1 b"]);
    // Longer than anybody would wait for all of them.
    std::thread::sleep(Duration::from_millis(500));
    broker.world().partitions[0].records.push("c");
    assert_eq!(next(&consumer), "0:2 c");
    assert!(consumer.has_unread(&place(1), EARLIEST), "nobody knows what it has");
    broker.world().partitions[1..].iter_mut().for_each(|partition| *partition = records());
    let mut others: Vec<String> = (0..6).map(|_| next(&consumer)).collect();
    others.sort_unstable();
    assert_eq!(others, ["1:0 a", "1:1 b", "2:0 a", "2:1 b", "3:0 a", "3:1 b"]);
}

#[test]
fn records_of_a_topic_that_was_made_anew_come_behind_the_word_that_it_was() {
    let broker = Broker::start(7, vec![Fake { leader: 1, records: vec!["a", "b"], ..Fake::default() }]);
    let consumer = broker.consumer(&[]);
    consumer.add(place(0), 1);
    assert_eq!(next(&consumer), format!("{:?}", Event::Identified(place(0), TopicId(7))));
    assert_eq!(next(&consumer), "0:1 b");
    // The old offset is one of the new topic, too.
    *broker.world() = World {
        id: 8,
        partitions: vec![Fake { leader: 1, records: vec!["c", "d", "e"], ..Fake::default() }],
    };
    let anew = Event::Anew { partition: place(0), topic_id: TopicId(8), end: Some(2) };
    assert_eq!(next(&consumer), format!("{anew:?}"));
    assert_eq!([next(&consumer), next(&consumer), next(&consumer)], ["0:0 c", "0:1 d", "0:2 e"]);
}

#[test]
fn whoever_can_read_nothing_at_all_says_why_and_begins_anew() {
    let away = Fake { leader: 2, ..Fake::default() };
    let broker = Broker::start(7, vec![away, Fake { leader: -1, ..Fake::default() }]);
    let consumer = broker.consumer(&[("default.api.timeout.ms", "300")]);
    consumer.go_on(place(0), 0, Some(TopicId(7)), None);
    let failed = next(&consumer);
    assert!(failed.starts_with("Failed(Connection") && failed.contains("refused"), "{failed}");
    // That it has no leader would be the same after a restart.
    let consumer = broker.consumer(&[("default.api.timeout.ms", "100")]);
    consumer.go_on(place(1), 0, Some(TopicId(7)), None);
    std::thread::sleep(Duration::from_millis(500));
    assert!(consumer.event().is_none());
    broker.world().partitions[1] = Fake { leader: 1, records: vec!["a"], ..Fake::default() };
    assert_eq!(next(&consumer), "1:0 a");
}

#[test]
fn a_partition_that_is_not_there_any_more_is_given_up() {
    let of = |records| Fake { leader: 1, records, ..Fake::default() };
    let broker = Broker::start(7, vec![of(vec!["a"]), of(vec!["b"])]);
    let consumer = broker.consumer(&[("default.api.timeout.ms", "100")]);
    consumer.go_on(place(1), 0, Some(TopicId(7)), None);
    assert_eq!(next(&consumer), "1:0 b");
    *broker.world() = World { id: 8, partitions: vec![of(vec!["c"])] };
    assert_eq!(next(&consumer), format!("{:?}", Event::Gone(place(1))));
}

#[test]
fn records_that_are_gone_are_skipped_only_if_that_was_asked_for() {
    let gone = || Fake { leader: 1, first: 5, records: vec!["f", "g"], ..Fake::default() };
    let broker = Broker::start(7, vec![gone()]);
    let consumer = broker.consumer(&[]);
    consumer.go_on(place(0), 2, Some(TopicId(7)), None);
    let failed = next(&consumer);
    assert!(
        failed.contains("offset 2 is out of range") && failed.contains("the earliest offset is 5"),
        "{failed}"
    );
    let consumer = broker.consumer(&[("auto.offset.reset", "earliest")]);
    consumer.go_on(place(0), 2, Some(TopicId(7)), None);
    let skipped = Event::Skipped { partition: place(0), from: 2, to: 5 };
    assert_eq!([next(&consumer), next(&consumer)], [format!("{skipped:?}"), "0:5 f".into()]);
}

#[test]
fn truncated_log_is_read_from_the_divergent_offset_only_with_a_reset_policy() {
    let log = |records, epoch_ends| Fake { leader: 1, records, epoch_ends, ..Fake::default() };
    let broker = Broker::start(7, vec![log(vec!["a", "b"], vec![])]);
    let consumer = broker.consumer(&[("auto.offset.reset", "latest")]);
    consumer.go_on(place(0), 0, Some(TopicId(7)), None);
    assert_eq!([next(&consumer), next(&consumer)], ["0:0 a", "0:1 b"]);

    // A clean election.
    broker.world().partitions[0] = log(vec!["a", "b", "c", "d"], vec![2]);
    assert_eq!([next(&consumer), next(&consumer)], ["0:2 c", "0:3 d"]);
    let epoch = consumer.epoch_at(&place(0), 4);

    broker.world().partitions[0] = log(vec!["a", "b", "c", "x", "y"], vec![2, 3]);
    assert_eq!(next(&consumer), format!("{:?}", Event::Skipped { partition: place(0), from: 4, to: 3 }));
    assert_eq!([next(&consumer), next(&consumer)], ["0:3 x", "0:4 y"]);

    let restored = broker.consumer(&[]);
    restored.resume(place(0), 4, Some(TopicId(7)), None, epoch);
    let failed = next(&restored);
    assert!(failed.contains("log truncation detected at offset 3"), "{failed}");
}

#[test]
fn a_partition_is_read_to_its_end_only_if_a_broker_says_so() {
    let broker = Broker::start(7, vec![Fake { leader: 1, records: vec!["a", "b"], ..Fake::default() }]);
    let consumer = broker.consumer(&[]);
    consumer.go_on(place(0), 0, Some(TopicId(7)), Some(0));
    assert!(consumer.has_unread(&place(0), 0), "it may have grown since");
    assert_eq!(next(&consumer), "0:0 a");
    assert!(consumer.has_unread(&place(0), 1));
    assert_eq!(next(&consumer), "0:1 b");
    assert!(consumer.has_unread(&place(0), 1), "its last record was not handed on");
    assert!(!consumer.has_unread(&place(0), 2));
}
