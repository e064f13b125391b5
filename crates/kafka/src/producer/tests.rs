use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::*;
use crate::Remedy;
use crate::mock::Mock;
use crate::mock::log::{NOT_LEADER, OUT_OF_ORDER};

const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;

fn push(producer: &mut Producer, partition: usize, value: &str) {
    producer.push(partition, 0, (None, Some(value.as_bytes())), &[]).unwrap();
}

#[test]
fn partition_without_a_leader_does_not_block_the_others() {
    let mock = Mock::start(&[1, -1, 1]);
    let mut producer = Producer::open(mock.settings(&[]), "t").unwrap();
    assert_eq!((producer.available(0), producer.available(1)), (0, 2));
    for row in ["a", "b"] {
        (0..3).for_each(|partition| push(&mut producer, partition, row));
        producer.send().unwrap();
    }
    // The second send has awaited the response to the first row.
    assert_eq!((mock.values(0)[0].as_str(), mock.values(1).len()), ("a", 0));
    mock.with_state(|state| state.leaders = vec![1, 1, 1, 1]);
    producer.flush().unwrap();
    assert!((0..3).all(|partition| mock.values(partition) == ["a", "b"]));
    assert_eq!((producer.partitions(), producer.is_settled()), (4, true), "the new partition is discovered");
}

#[test]
fn throttle_time_does_not_count_towards_the_request_timeout() {
    let mock = Mock::start(&[1, 1]);
    mock.with_state(|state| state.throttle_time = Duration::from_millis(1500));
    let properties =
        [("enable.idempotence", "false"), ("request.timeout.ms", "1000"), ("fetch.max.wait.ms", "1")];
    let mut producer = Producer::open(mock.settings(&properties), "t").unwrap();

    // The second request is in flight before the first response, and the third follows it.
    mock.with_state(|state| state.is_paused = true);
    for partition in 0..2 {
        push(&mut producer, partition, "a");
        producer.send().unwrap();
    }
    mock.with_state(|state| state.is_paused = false);
    producer.flush().unwrap();
    push(&mut producer, 0, "b");
    producer.flush().unwrap();
    assert_eq!([mock.values(0), mock.values(1)].concat(), ["a", "b", "a"]);
}

#[test]
fn batches_stay_in_order_across_leader_changes() {
    let mock = Mock::start(&[2, 2]);
    let mut producer = Producer::open(mock.settings(&[]), "t").unwrap();
    for (round, leader) in [2, 1, 2, 2, 1].into_iter().enumerate() {
        mock.with_state(|state| state.leaders = vec![leader; 2]);
        producer.refresh_at = Instant::now();
        (0..2).for_each(|partition| push(&mut producer, partition, &round.to_string()));
        producer.send().unwrap();
    }
    producer.flush().unwrap();
    assert!((0..2).all(|partition| mock.values(partition) == ["0", "1", "2", "3", "4"]));
}

#[test]
fn oversized_batches_are_split_until_the_broker_accepts_them() {
    for compression in ["none", "gzip"] {
        let mock = Mock::start(&[1]);
        mock.with_state(|state| state.max_bytes = 300);
        let settings = mock.settings(&[("compression.type", compression)]);
        let mut producer = Producer::open(settings, "t").unwrap();
        let mut hash = 1u32;
        let mut rows = || {
            let row = std::iter::repeat_with(|| {
                hash = hash.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                format!("{hash:08x}")
            });
            row.take(10).collect::<String>()
        };
        let rows: Vec<String> = (0..40).map(|_| rows()).collect();
        rows.iter().for_each(|row| push(&mut producer, 0, row));
        producer.flush().unwrap();
        assert_eq!(mock.values(0), rows);
        mock.with_state(|state| state.codes.entry(0).or_default().extend([7, -1, 56]));
        rows.iter().for_each(|row| push(&mut producer, 0, row));
        producer.flush().unwrap();
        assert_eq!(mock.values(0).len(), 80);
        if compression == "none" {
            let large = producer.push(0, 9, (Some(b"k17"), Some(&[b'x'; 500])), &[]);
            let error = large.and_then(|()| producer.flush()).unwrap_err().to_string();
            assert!(error.contains("the record with the key 'k17' (5"), "{error}");
        }
    }
}

#[test]
fn long_wait_for_brokers_is_reported_with_its_reason() {
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = free.local_addr().unwrap().to_string();
    drop(free);
    let properties = [("bootstrap.servers", servers.as_str()), ("default.api.timeout.ms", "4500")];
    let properties =
        properties.map(|(name, value)| (name.to_owned(), value.to_owned())).into_iter().collect();
    let (sender, reasons) = std::sync::mpsc::channel();
    let client = Client::new(Settings::from_properties(&properties).unwrap())
        .on_wait(move |reason| sender.send(reason.to_owned()).unwrap());
    assert!(Producer::of(client, "t").is_err());
    let reasons: Vec<String> = reasons.iter().collect();
    assert!(reasons.len() == 1 && reasons[0].contains(&servers), "{reasons:?}");
}

#[test]
fn write_errors_name_the_rejected_record_or_the_cause() {
    let mock = Mock::start(&[1]);
    let mut producer = Producer::open(mock.settings(&[("delivery.timeout.ms", "200")]), "t").unwrap();
    let mut rejected = |code: i16, times| {
        mock.with_state(|state| state.codes.entry(0).or_default().extend(vec![code; times]));
        push(&mut producer, 0, "{\"id\": 1}");
        producer.flush().unwrap_err()
    };
    let error = rejected(87, 1);
    assert!(!error.is_transient() && error.to_string().contains("begins with '{\"id\": 1}'"), "{error}");
    let mut producer = Producer::open(mock.settings(&[("delivery.timeout.ms", "200")]), "t").unwrap();
    mock.with_state(|state| state.codes.entry(0).or_default().extend([19; 100]));
    push(&mut producer, 0, "row");
    let error = producer.flush().unwrap_err();
    assert!(error.is_transient() && error.to_string().contains("min.insync.replicas"), "{error}");
}

/// Sends one record per request to a broker that does not respond, until the producer holds one back. Returns
/// the number of requests in flight.
fn requests_in_flight(properties: &[(&str, &str)]) -> usize {
    let mock = Mock::start(&[1]);
    let mut producer =
        Producer::open(mock.settings(&[properties, &[("linger.ms", "0")]].concat()), "t").unwrap();
    push(&mut producer, 0, "0");
    producer.flush().unwrap();

    mock.with_state(|state| state.is_paused = true);
    let mut requests = 0;
    for row in 1..20 {
        push(&mut producer, 0, &row.to_string());
        producer.poll().unwrap();
        requests += usize::from(producer.open_bytes == 0);
    }

    mock.with_state(|state| state.is_paused = false);
    producer.flush().unwrap();
    assert_eq!(mock.values(0), (0..20).map(|row| row.to_string()).collect::<Vec<_>>());
    requests
}

#[test]
fn requests_are_pipelined_up_to_the_limit_without_blocking() {
    assert_eq!(requests_in_flight(&[]), 5);
    assert_eq!(requests_in_flight(&[("max.in.flight.requests.per.connection", "2")]), 2);
    assert_eq!(requests_in_flight(&[("max.in.flight.requests.per.connection", "1000000")]), 5);
    assert_eq!(requests_in_flight(&[("enable.idempotence", "false")]), 1);
}

#[test]
fn records_stay_in_order_when_the_first_batch_of_a_producer_id_is_retried() {
    let mock = Mock::start(&[1]);
    let mut producer = Producer::open(mock.settings(&[("batch.size", "0")]), "t").unwrap();
    for transaction in ["first", "second"] {
        producer.begin(transaction.to_owned());
        mock.with_state(|state| state.codes.entry(0).or_default().push_back(19));
        ["a", "b", "c"].iter().for_each(|row| push(&mut producer, 0, row));
        producer.flush().unwrap();
    }
    assert_eq!(mock.values(0), ["a", "b", "c", "a", "b", "c"]);
}

#[test]
fn loss_of_acknowledged_records_requires_a_restart() {
    let mock = Mock::start(&[1]);
    let mut producer = Producer::open(mock.settings(&[("batch.size", "0")]), "t").unwrap();
    ["a", "b"].iter().for_each(|row| push(&mut producer, 0, row));
    producer.flush().unwrap();

    mock.with_state(|state| state.logs.entry(0).or_default().truncate());
    ["c", "d"].iter().for_each(|row| push(&mut producer, 0, row));
    let error = producer.flush().unwrap_err();
    assert_eq!((error.code(), error.remedy()), (Some(OUT_OF_ORDER), Remedy::Restart));
    assert_eq!(mock.values(0), ["a"]);
}

#[test]
fn keyless_records_move_to_the_next_available_partition_after_each_batch() {
    let mock = Mock::start(&[1, -1, 1]);
    let mut producer = Producer::open(mock.settings(&[("batch.size", "75")]), "t").unwrap();
    let mut partition = 0;
    for row in ["a", "b", "c", "d", "e"] {
        partition = producer.push_rotating(partition, 0, (None, Some(row.as_bytes())), &[]).unwrap();
    }
    producer.flush().unwrap();
    assert_eq!(mock.values(0), ["a", "b", "e"]);
    assert_eq!(mock.values(2), ["c", "d"]);
}

/// The number of records in each partition's open batch.
fn open_records(producer: &Producer) -> Vec<i32> {
    producer.partitions.iter().map(|partition| partition.records.count()).collect()
}

#[test]
fn full_batch_is_sent_while_other_partitions_linger() {
    let mock = Mock::start(&[1, 1]);
    let settings = mock.settings(&[("batch.size", "75"), ("linger.ms", "600000")]);
    let mut producer = Producer::open(settings, "t").unwrap();
    push(&mut producer, 1, "x");
    ["a", "b", "c"].iter().for_each(|row| push(&mut producer, 0, row));
    producer.poll().unwrap();
    assert_eq!((open_records(&producer), producer.oldest_in_flight().is_some()), (vec![1, 1], true));
    assert_eq!(producer.sticky_partition(1), 1);

    producer.await_acknowledgements(0).unwrap();
    assert_eq!(mock.values(0), ["a", "b"]);
    assert!(producer.poll().unwrap().unwrap() > Duration::from_secs(500));
}

#[test]
fn only_a_transaction_without_a_linger_time_retains_its_records_for_a_second() {
    let send_one = |properties: &[(&str, &str)], is_transactional: bool| {
        let mock = Mock::start(&[1]);
        let mut producer = Producer::open(mock.settings(properties), "t").unwrap();
        if is_transactional {
            producer.begin("transaction".to_owned());
        }
        let started = std::time::Instant::now();
        push(&mut producer, 0, "a");
        std::thread::sleep(Duration::from_millis(10));
        let delay = producer.poll().unwrap().unwrap();

        let is_sent_at_once = open_records(&producer) == [0];
        if !is_sent_at_once {
            std::thread::sleep(delay);
            producer.poll().unwrap();
        }
        assert_eq!(open_records(&producer), [0]);
        assert_eq!(producer.transaction().is_some(), is_transactional);

        producer.flush().unwrap();
        assert_eq!(mock.values(0), ["a"]);
        (is_sent_at_once, started.elapsed())
    };
    assert!(send_one(&[], false).0);
    assert!(send_one(&[("linger.ms", "5")], true).0);
    assert!(send_one(&[], true).1 >= Duration::from_millis(999));
}

#[test]
fn largest_open_batches_are_sent_when_memory_is_full() {
    let mock = Mock::start(&[1; 10]);
    let mut producer = Producer::open(mock.settings(&[("buffer.memory", "2000")]), "t").unwrap();
    push(&mut producer, 0, "rare");
    for row in 0..900 {
        push(&mut producer, 1 + row % 9, "some value");
        assert!(producer.open_bytes + producer.unacknowledged_bytes() < 3_100);
        assert!(producer.open_bytes < 1_100);
    }
    assert_eq!(open_records(&producer)[0], 1);

    producer.flush().unwrap();
    assert!((1..10).all(|partition| mock.values(partition).len() == 100));
}

#[test]
fn producer_without_a_lease_sends_nothing_until_it_is_renewed() {
    let mock = Mock::start(&[1]);
    let mut producer = Producer::open(mock.settings(&[]), "t").unwrap();
    let checks = AtomicU32::new(0);
    let broker = mock.clone();
    producer.require_lease(move || {
        let is_held = checks.fetch_add(1, Ordering::Relaxed) >= 3;
        assert!(is_held || broker.values(0).is_empty());
        is_held
    });

    push(&mut producer, 0, "a");
    producer.flush().unwrap();
    assert_eq!(mock.values(0), ["a"]);
}

#[test]
fn replaced_producer_does_not_retry_a_request() {
    let mock = Mock::start(&[1]);
    let mut producer = Producer::open(mock.settings(&[]).with_cancellation(|| true), "t").unwrap();
    // The lease ends when the broker rejects the first request.
    mock.with_state(|state| state.codes.insert(0, [NOT_LEADER.0].into()));
    let broker = mock.clone();
    producer.require_lease(move || broker.with_state(|state| !state.codes[&0].is_empty()));

    push(&mut producer, 0, "old");
    let error = loop {
        if let Err(error) = producer.send() {
            break error;
        }
    };
    assert!(error.to_string().contains("no lease"), "{error}");
    assert!(mock.values(0).is_empty());
}

#[test]
fn transactional_id_is_unusable_if_the_lease_ends_during_its_registration() {
    let mock = Mock::start(&[1]);
    let mut producer = Producer::open(mock.settings(&[]).with_cancellation(|| true), "t").unwrap();
    let checks = AtomicU32::new(0);
    producer.require_lease(move || checks.fetch_add(1, Ordering::Relaxed) == 0);

    producer.begin("id".into());
    assert!(producer.identify().is_err());
    assert_eq!(producer.producer, None);
}

#[test]
fn connection_with_a_request_in_flight_is_reset_when_the_lease_ends() {
    let mock = Mock::start(&[1]);
    let mut producer = Producer::open(mock.settings(&[]).with_cancellation(|| true), "t").unwrap();
    let is_held = Arc::new(AtomicBool::new(true));
    let lease = Arc::clone(&is_held);
    producer.require_lease(move || lease.load(Ordering::Relaxed));
    mock.with_state(|state| state.is_paused = true);
    push(&mut producer, 0, "old");
    producer.send().unwrap();

    is_held.store(false, Ordering::Relaxed);
    let started = Instant::now();
    assert!(producer.flush().is_err());
    assert!(started.elapsed() < producer.client.settings.request_timeout);
    assert!(producer.pipelines.is_empty());
    mock.with_state(|state| state.is_paused = false);
}

#[test]
fn listing_continues_after_a_broker_that_cannot_list_its_transactions() {
    let mock = Mock::start(&[1]);
    let mut client = Client::new(mock.settings(&[]));
    mock.with_state(|state| state.listing_codes = [COORDINATOR_LOAD_IN_PROGRESS].into());

    let open = client.open_transactions().unwrap();
    assert_eq!(open.transactions, [("open".to_owned(), true)]);
    assert_eq!(open.error.map(|error| error.remedy()), Some(Remedy::Retry));
    assert!(client.open_transactions().unwrap().error.is_none());
}
