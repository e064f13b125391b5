//! Tests frame order, credit-based flow control, and the end of a channel, a connection or a generation.

use streamkeeper_cluster_network::SUBTASKS_PER_LANE;
use streamkeeper_dataflow::transport::network::ChannelId;
use streamkeeper_dataflow::transport::network::FrameKind::{Control, Data};

use crate::support::{
    RUNTIME, Sender, channel, channel_pair, eventually, exchange, receiver, sender, settings,
};

const CAPACITY: usize = 64 << 10;

#[test]
fn frames_arrive_in_order_in_both_directions_over_one_connection() {
    let a = exchange();
    let b = exchange();
    let mut channels: Vec<_> = (0..3).map(|n| channel_pair(&a, &b, channel(1, n), CAPACITY)).collect();
    channels.extend((3..6).map(|n| channel_pair(&b, &a, channel(1, n), CAPACITY)));

    // Frames that are empty, that fit in one read, and that exceed the channel's capacity.
    let sizes = [0, 1, 15, 700, 5_000, 16_384, 40_000, 300_000];
    let frame = |n: usize| -> Vec<u8> { (0..sizes[n * 7 % 8]).map(|i| (i * 31 + n) as u8).collect() };

    std::thread::scope(|scope| {
        for (sender, receiver) in &mut channels {
            scope.spawn(move || {
                (0..300).for_each(|n| sender.send(if n % 3 == 0 { Control } else { Data }, &frame(n)));
            });
            scope.spawn(move || {
                (0..300).for_each(|n| receiver.expect(if n % 3 == 0 { Control } else { Data }, &frame(n)));
            });
        }
    });

    assert_eq!((a.stats().connections, b.stats().connections), (1, 1));
    assert!(a.stats().bytes_out >= 3 * 300 * 16 && a.stats().frames_dropped == 0);
}

#[test]
fn each_lane_has_its_own_connection() {
    let a = exchange();
    let b = exchange();
    let mut channels = Vec::new();
    for consumer in 0..3 * SUBTASKS_PER_LANE as u32 {
        channels.push(channel_pair(&a, &b, ChannelId { consumer, ..channel(1, 0) }, CAPACITY));
        channels.push(channel_pair(&b, &a, ChannelId { consumer, ..channel(1, 1) }, CAPACITY));
    }

    for (number, (sender, receiver)) in channels.iter_mut().enumerate() {
        sender.send_data(&number.to_le_bytes());
        receiver.expect(Data, &number.to_le_bytes());
    }
    assert_eq!((a.stats().connections, b.stats().connections), (3, 3));
}

/// Sends frames of 1,000 bytes until the channel is full, and counts them in `sent`.
fn fill(sender: &mut Sender, sent: &mut usize) {
    while sender.try_send(Data, &[*sent as u8; 1000]).expect("not lost") {
        *sent += 1;
    }
    assert!(*sent * 1000 <= CAPACITY + 1000, "{sent} frames");
}

#[test]
fn unread_channel_buffers_a_bounded_amount_and_blocks_no_other_channel() {
    let a = exchange();
    let b = exchange();
    let (mut blocked, mut unread) = channel_pair(&a, &b, channel(1, 0), CAPACITY);
    let (mut neighbour, mut read) = channel_pair(&a, &b, channel(1, 1), CAPACITY);

    // Simulate barrier alignment: the task on `b` stops reading this channel after the barrier.
    blocked.send(Control, b"barrier");
    unread.expect(Control, b"barrier");
    let mut sent = 0;
    fill(&mut blocked, &mut sent);

    for n in 0..1000u32 {
        neighbour.send_data(&n.to_le_bytes().repeat(1000));
        read.expect(Data, &n.to_le_bytes().repeat(1000));
    }
    neighbour.send(Control, b"barrier");
    read.expect(Control, b"barrier");

    // The in-flight limit may have grown because the barrier was consumed quickly, but it is still bounded.
    fill(&mut blocked, &mut sent);
    (0..sent).for_each(|n| unread.expect(Data, &[n as u8; 1000]));
    blocked.send_data(b"there is room again");
    unread.expect(Data, b"there is room again");
}

#[test]
fn control_frame_is_delivered_when_credit_is_exhausted() {
    let a = exchange();
    let b = exchange();
    let (mut sender, mut receiver) = channel_pair(&a, &b, channel(1, 0), CAPACITY);
    let size = CAPACITY;
    sender.send_data(&vec![1; size]);
    assert!(!sender.has_room());
    sender.push(Control, b"watermark");
    eventually("both arrive while nothing is consumed", || b.stats().bytes_in as usize >= 16 + size + 16 + 9);
    receiver.expect(Data, &vec![1; size]);
    receiver.expect(Control, b"watermark");
}

#[test]
fn batch_larger_than_the_credit_window_is_delivered() {
    let a = exchange();
    let b = exchange();
    let (mut sender, mut receiver) = channel_pair(&a, &b, channel(1, 0), CAPACITY);
    let large: Vec<u8> = (0..9_000_000u32).map(|n| (n >> 8) as u8).collect();
    for _ in 0..3 {
        sender.send_data(&large);
        sender.push(Control, b"watermark");
        assert!(!sender.has_room());
        receiver.expect(Data, &large);
        receiver.expect(Control, b"watermark");
    }
}

#[test]
fn sender_buffers_up_to_its_capacity_until_the_receiver_opens() {
    let a = exchange();
    let b = exchange();
    let mut early = sender(&a, b.address(), channel(1, 0), CAPACITY);
    let (mut other, mut other_receiver) = channel_pair(&a, &b, channel(1, 1), CAPACITY);

    let mut sent = 0;
    while early.try_send(Data, &[sent as u8; 5000]).expect("not lost") {
        sent += 1;
    }
    assert!(sent * 5000 <= CAPACITY + 5000);

    other.send_data(b"the connection is there");
    other_receiver.expect(Data, b"the connection is there");
    assert!(b.stats().bytes_in < 5000, "no frame should be sent before its receiver opens");

    let mut late = receiver(&b, a.address(), channel(1, 0), CAPACITY);
    (0..sent).for_each(|n| late.expect(Data, &[n as u8; 5000]));

    // Now the receiver opens before the sender.
    let mut early = receiver(&a, b.address(), channel(1, 2), CAPACITY);
    let mut late = sender(&b, a.address(), channel(1, 2), CAPACITY);
    late.send_data(b"here I am");
    early.expect(Data, b"here I am");
}

#[test]
fn channels_of_different_generations_are_independent() {
    let a = exchange();
    let b = exchange();
    let mut zombie = sender(&a, b.address(), channel(1, 0), CAPACITY);
    zombie.send_data(b"of generation 1");
    let (mut sender, mut receiver) = channel_pair(&a, &b, channel(2, 0), CAPACITY);
    sender.send_data(b"of generation 2");
    receiver.expect(Data, b"of generation 2");
    zombie.send_data(b"of generation 1");
    sender.send_data(b"of generation 2");
    receiver.expect(Data, b"of generation 2");
}

#[test]
fn dropped_receiver_stops_only_its_own_sender() {
    let a = exchange();
    let b = exchange();
    let (mut abandoned, receiver) = channel_pair(&a, &b, channel(1, 0), CAPACITY);
    let (mut other, mut other_receiver) = channel_pair(&a, &b, channel(1, 1), CAPACITY);
    abandoned.send_data(b"x");
    drop(receiver);
    eventually("the sender is blocked", || !abandoned.has_room());
    other.send_data(b"y");
    other_receiver.expect(Data, b"y");
    drop(b);
    other.wait_for_error();
    assert!(!abandoned.has_room(), "a sender whose receiver has closed should stay blocked, and not fail");
}

#[test]
fn frames_of_a_finished_sender_survive_the_exit_of_its_process() {
    let a = exchange();
    let b = exchange();
    let (mut first, mut receiver) = channel_pair(&a, &b, channel(1, 0), CAPACITY);
    let (mut other, mut other_receiver) = channel_pair(&a, &b, channel(1, 1), CAPACITY);

    first.send_data(&[1; 30_000]);
    receiver.expect(Data, &[1; 30_000]);
    (0..3).for_each(|_| first.push(Data, &[2; 30_000]));
    drop(first);
    (0..3).for_each(|_| receiver.expect(Data, &[2; 30_000]));

    // A connection delivers frames in order, so once this frame arrives, the first channel's end has too.
    other.send_data(b"later");
    other_receiver.expect(Data, b"later");

    drop(a);
    other_receiver.try_receive().expect_err("lost");
    assert!(receiver.poll().expect("the sender finished before the connection was lost").is_none());
}

#[test]
fn lost_connection_fails_only_its_channels_and_the_next_generation_reconnects() {
    let a = exchange();
    let b = exchange();
    let c = exchange();
    let (mut to_b, mut at_b) = channel_pair(&a, &b, channel(1, 0), CAPACITY);
    let (_from_b, mut at_a) = channel_pair(&b, &a, channel(1, 1), CAPACITY);
    let (mut to_c, mut at_c) = channel_pair(&a, &c, channel(1, 2), CAPACITY);
    to_b.send_data(b"x");
    at_b.expect(Data, b"x");

    let address = b.address().to_owned();
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("a port");
    drop(b);
    for error in [at_a.try_receive().expect_err("lost"), to_b.wait_for_error()] {
        assert!(error.is_recoverable() && error.to_string().contains(&address), "{error}");
    }

    to_c.send_data(b"y");
    at_c.expect(Data, b"y");
    eventually("the link is gone", || a.stats().connections == 1);

    let mut started = None;
    // Another process may hold the port briefly.
    eventually("the same port is free", || {
        let settings = settings(port, None);
        started = RUNTIME.block_on(streamkeeper_cluster_network::NetworkEnvironment::start(&settings)).ok();
        started.is_some()
    });
    let b = started.expect("the exchange should have started");

    let (mut to_b, mut at_b) = channel_pair(&a, &b, channel(2, 0), CAPACITY);
    to_b.send_data(b"z");
    at_b.expect(Data, b"z");
}

#[test]
fn unreachable_peer_is_named_in_the_error() {
    let mut settings = settings(0, None);
    settings.connect_timeout = std::time::Duration::from_millis(1);
    let a = RUNTIME
        .block_on(streamkeeper_cluster_network::NetworkEnvironment::start(&settings))
        .expect("started");
    for peer in ["127.0.0.1:1", "127.0.0.2:9", a.address()] {
        let mut receiver = receiver(&a, peer, channel(1, 0), CAPACITY);
        let error = receiver.try_receive().expect_err("the peer is unreachable");
        assert!(error.is_recoverable() && error.to_string().contains(peer), "{error}");
    }
}
