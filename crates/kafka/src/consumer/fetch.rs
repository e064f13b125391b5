//! The fetcher thread for one broker. It runs as long as the broker leads an assigned partition.
//!
//! A broker fills its response in request order, up to a size limit, and returns a batch above the
//! per-partition limit only if it comes first. So the partitions that have waited longest are requested
//! first, which keeps reading fair.
//!
//! A fetcher that has caught up follows its [`Pace`]. The pause is not left to `fetch.min.bytes`, with which the broker
//! would check the waiting fetch after every produce request.

use std::time::Instant;

use super::buffers::{BufferPool, ResponseSlice};
use super::{Event, FetchedBatches, Position, Shared, State};
use crate::api::{Api, Response};
use crate::connection::Connection;
use crate::messages::{self, FetchLimits, FetchPartition, FetchedPartition};
use crate::records::{last_leader_epoch, next_offset};
use crate::settings::Pace;
use crate::{Code, Error};

/// While the caller keeps up, its partitions may return this much in all per round trip. A slower caller would only
/// buffer the larger responses.
const FAST_READER_FETCH_BYTES: usize = 4 << 20;

pub(super) fn run_fetcher(shared: &Shared, broker: i32) {
    let address = shared.state.lock().addresses.get(&broker).cloned().unwrap_or_default();
    match fetch_from(shared, broker, &address) {
        Ok(()) => {}
        Err(error) if error.is_transient() => {
            tracing::debug!("{error}; refreshing the partition leaders");
            shared.invalidate_leader(broker, error);
        }
        Err(error) => {
            shared.send_event(Event::Failed(error));
        }
    }
}

impl Shared {
    /// Pauses until the next paced fetch is due, unless one of the broker's partitions has a backlog.
    fn pause(&self, broker: i32, pace: &mut Pace) {
        let may_pause = |state: &mut State| {
            let mut assigned = state.partitions.values().filter(|position| position.leader == Some(broker));
            !state.closed && assigned.all(Position::has_caught_up)
        };
        let pause = pace();
        self.changed.wait_while_for(&mut self.state.lock(), may_pause, pause);
    }

    /// Applies a fetch response to the positions, and adds an event for each partition with records.
    fn on_response(
        &self,
        response: &ResponseSlice,
        requested: &[FetchPartition],
        results: Vec<(usize, FetchedPartition)>,
        events: &mut Vec<Event>,
    ) -> Result<(), Error> {
        let mut state = self.state.lock();
        state.end_offsets_updated_at = Some(Instant::now());

        for (at, fetched) in results {
            let FetchPartition { topic_partition, offset, .. } = &requested[at];
            if fetched.code != Code::NONE {
                let error = Error::rejected(format!("read {topic_partition}"), fetched.code);
                let is_out_of_range = fetched.code == Code::OFFSET_OUT_OF_RANGE;
                if !is_out_of_range && !error.is_transient() {
                    return Err(error);
                }
                state.last_error = Some(error);
                if let Some(position) = state.partitions.get_mut(topic_partition) {
                    position.is_out_of_range = is_out_of_range;
                    position.invalidate_leader();
                }
                self.changed.notify_all();
                continue;
            }

            let records = &response[fetched.records.clone()];
            let next = match records.is_empty() {
                true => None,
                false => Some(next_offset(records).ok_or_else(|| {
                    Error::Malformed(format!(
                        "{topic_partition}, offset {offset}: a batch does not fit into a fetch response"
                    ))
                })?),
            };
            if state.apply_response(&requested[at], next, last_leader_epoch(records), &fetched) {
                events.push(Event::Fetched(FetchedBatches {
                    partition: topic_partition.clone(),
                    offset: *offset,
                    records: response.with_range(fetched.records),
                    aborted: fetched.aborted,
                }));
            }
        }
        Ok(())
    }

    /// Marks a broker's partitions for a new leader lookup.
    fn invalidate_leader(&self, broker: i32, error: Error) {
        let mut state = self.state.lock();
        state.active_fetchers.remove(&broker);
        state.fetches_sent_at.remove(&broker);
        state.last_error = Some(error);
        let positions = state.partitions.values_mut().filter(|position| position.leader == Some(broker));
        positions.for_each(Position::invalidate_leader);
        drop(state);
        self.changed.notify_all();
    }
}

impl State {
    /// The partitions to fetch from a broker, least recently served first. The limits of all partitions are raised
    /// to `min_total_bytes` together.
    fn partitions_to_fetch(&self, broker: i32, min_total_bytes: usize) -> Vec<FetchPartition> {
        let min_bytes = (min_total_bytes / self.partitions.len().max(1)) as i32;
        let assigned = self.partitions.iter().filter(|(_, position)| position.leader == Some(broker));
        let mut assigned: Vec<_> = assigned.collect();
        assigned.sort_by_key(|(_, position)| position.last_fetch);
        let requested = assigned.into_iter().map(|(topic_partition, position)| FetchPartition {
            topic_partition: topic_partition.clone(),
            topic_id: position.topic_id,
            current_epoch: position.current_epoch,
            offset: position.next,
            max_bytes: position.max_bytes.max(min_bytes),
        });
        requested.collect()
    }
}

fn fetch_from(shared: &Shared, broker: i32, address: &str) -> Result<(), Error> {
    let settings = &shared.settings;
    let limits = FetchLimits {
        wait_ms: settings.fetch_max_wait.as_millis() as i32,
        min_bytes: settings.fetch_min_bytes,
        max_bytes: settings.fetch_max_bytes,
        read_committed: settings.read_committed,
    };
    let mut connection = Connection::open(address, settings)?;
    let supports_topic_ids = connection.supports(Api::FetchById);
    let mut buffers = BufferPool::new();
    let new_pace = if settings.has_fetch_timing { None } else { settings.new_pace.as_ref() };
    let mut pace = new_pace.map(|new_pace| new_pace());
    loop {
        let buffer = buffers.take();
        let is_limited = buffers.was_exhausted || settings.has_partition_fetch_limit;
        let min_bytes = if is_limited { 0 } else { FAST_READER_FETCH_BYTES };
        let requested = {
            let mut state = shared.state.lock();
            let requested = state.partitions_to_fetch(broker, min_bytes);
            if state.closed || requested.is_empty() {
                state.active_fetchers.remove(&broker);
                return Ok(());
            }
            state.fetches_sent_at.insert(broker, Instant::now());
            requested
        };

        let by_id = supports_topic_ids && requested.iter().all(|requested| requested.topic_id.is_some());
        connection.send(messages::fetch(&requested, &limits, by_id))?;
        let Response { version, body } = connection.receive_into(buffer)?;
        shared.state.lock().fetches_sent_at.remove(&broker);
        let results = messages::decode_fetch(version, &body, &requested, &limits)?;

        // Deliver the records even after an error, because their positions have advanced.
        let mut events = Vec::new();
        let applied = shared.on_response(&buffers.share(body), &requested, results, &mut events);
        let has_records = !events.is_empty();
        if has_records && !shared.send_events(events) {
            return Ok(());
        }
        applied?;

        // The next fetch of a quiet partition waits at the broker, so that its first record is not delayed.
        if has_records && let Some(pace) = &mut pace {
            shared.pause(broker, pace);
        }
    }
}

impl State {
    /// Updates a position from a fetch response whose records, if any, end at `next` and in the leader
    /// epoch `epoch`. Returns whether there are records to deliver.
    fn apply_response(
        &mut self,
        requested: &FetchPartition,
        next: Option<i64>,
        epoch: Option<i32>,
        fetched: &FetchedPartition,
    ) -> bool {
        self.fetch_count += 1;

        let Some(position) = self.partitions.get_mut(&requested.topic_partition) else { return false };
        position.unavailable_since = None;
        position.end = Some(fetched.end);
        position.epoch = epoch.or(position.epoch).or(requested.current_epoch);

        let Some(next) = next else { return false };
        position.next = next.max(requested.offset);
        position.delivered_offset = position.next;
        position.last_fetch = self.fetch_count;

        // A batch above the limit is returned only when it comes first. Raise the limit, so that such batches
        // can share a response.
        let fetched_bytes = i32::try_from(fetched.records.len()).unwrap_or(i32::MAX);
        if fetched_bytes > requested.max_bytes {
            position.max_bytes = fetched_bytes;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TopicPartition;
    use crate::messages::decode_fetch;
    use crate::wire::Writer;

    const LIMITS: FetchLimits =
        FetchLimits { wait_ms: 0, min_bytes: 1, max_bytes: 100, read_committed: false };

    fn state_with_partitions(count: i32) -> State {
        let led = |partition| {
            let position = Position { leader: Some(1), ..Position::new(0, None, 10) };
            (TopicPartition::new("t", partition), position)
        };
        State { partitions: (0..count).map(led).collect(), ..State::default() }
    }

    /// A fetch response in which every partition ends at offset 1000. A partition returns `batch` bytes if
    /// they fit the limits or it comes first.
    fn fetch_response(requested: &[FetchPartition], batch: impl Fn(&FetchPartition) -> i32) -> Vec<u8> {
        let mut remaining_bytes = LIMITS.max_bytes;
        let mut is_first = true;
        let out = Writer::default().i32(0).i16(0).i32(0);
        let runs: Vec<&[FetchPartition]> =
            requested.chunk_by(|a, b| a.topic_partition.topic == b.topic_partition.topic).collect();
        out.list(runs.into_iter(), |out, run| {
            out.text(&run[0].topic_partition.topic).list(run.iter(), |out, requested| {
                let size = batch(requested);
                let is_included = is_first || size <= remaining_bytes.min(requested.max_bytes);
                is_first = false;
                remaining_bytes -= if is_included { size } else { 0 };
                let out =
                    out.i32(requested.topic_partition.partition).i16(0).i64(1000).i64(1000).i64(0).i32(-1);
                out.bytes(&vec![0; if is_included { size as usize } else { 0 }])
            })
        })
        .0
    }

    /// Fetches once, and returns the partitions that had records.
    fn fetch(state: &mut State, batch: impl Fn(&FetchPartition) -> i32) -> Vec<i32> {
        let requested = state.partitions_to_fetch(1, 0);
        let mut served = Vec::new();
        let response = fetch_response(&requested, batch);
        for (at, fetched) in decode_fetch(10, &response, &requested, &LIMITS).unwrap() {
            let next = (!fetched.records.is_empty()).then_some(requested[at].offset + 1);
            if state.apply_response(&requested[at], next, None, &fetched) {
                served.push(requested[at].topic_partition.partition);
            }
        }
        served
    }

    #[test]
    fn partitions_with_a_backlog_are_read_fairly() {
        let mut state = state_with_partitions(25);
        for _ in 0..10 {
            assert_eq!(fetch(&mut state, |_| 10).len(), 10, "ten partitions fill a response");
        }
        assert!(state.partitions.values().all(|position| position.next == 4));
    }

    #[test]
    fn fast_reader_gets_larger_responses_only_while_it_keeps_up() {
        let mut state = state_with_partitions(2);
        let requested = state.partitions_to_fetch(1, 80);
        let response = fetch_response(&requested, |_| 40);
        for (at, fetched) in decode_fetch(10, &response, &requested, &LIMITS).unwrap() {
            assert_eq!(fetched.records.len(), 40);
            state.apply_response(&requested[at], Some(1), None, &fetched);
        }
        assert!(state.partitions_to_fetch(1, 0).iter().all(|requested| requested.max_bytes == 10));
    }

    #[test]
    fn oversized_batch_is_fetched_and_raises_the_partition_limit() {
        let mut state = state_with_partitions(4);
        let size = |requested: &FetchPartition| if requested.topic_partition.partition == 0 { 5 } else { 30 };
        // Each response has only one oversized batch, until the partitions' fetch limits have been raised.
        assert_eq!(fetch(&mut state, size), [0]);
        assert_eq!(fetch(&mut state, size), [1, 0]);
        assert_eq!(fetch(&mut state, size), [2, 1, 0]);
        assert_eq!(fetch(&mut state, size), [3, 2, 1, 0]);
        assert_eq!(fetch(&mut state, size).len(), 4);
    }
}
