//! The fetcher thread for one broker. It runs as long as the broker leads an assigned partition.
//!
//! A broker fills its response in request order, up to a size limit, and returns a batch above the
//! per-partition limit only if it comes first. So the partitions that have waited longest are requested
//! first, which keeps reading fair.

use std::time::Instant;

use super::{Event, FetchedBatches, Position, Shared, State};
use crate::api::Api;
use crate::connection::Connection;
use crate::messages::{self, FetchLimits, FetchPartition, FetchedPartition};
use crate::records::{last_leader_epoch, next_offset};
use crate::{Code, Error};

pub(super) fn fetch_all(shared: &Shared, broker: i32) {
    let address = shared.state().addresses.get(&broker).cloned().unwrap_or_default();
    match fetch_from(shared, broker, &address) {
        Ok(()) => {}
        Err(error) if error.is_transient() => {
            tracing::debug!("{error}; refreshing the partition leaders");
            shared.release(broker, error);
        }
        Err(error) => {
            shared.tell(Event::Failed(error));
        }
    }
}

impl Shared {
    /// The partitions of a broker have to be found again.
    fn release(&self, broker: i32, error: Error) {
        let mut state = self.state();
        state.fetching.remove(&broker);
        state.trouble = Some(error);
        let of_broker = state.partitions.values_mut().filter(|position| position.leader == Some(broker));
        of_broker.for_each(Position::release);
        drop(state);
        self.changed.notify_all();
    }
}

impl State {
    /// What to ask a broker for: first of those partitions that have had no records for the longest.
    fn wanted(&self, broker: i32) -> Vec<FetchPartition> {
        let led = self.partitions.iter().filter(|(_, position)| position.leader == Some(broker));
        let mut led: Vec<_> = led.collect();
        led.sort_by_key(|(_, position)| position.fetch);
        let wanted = led.into_iter().map(|(place, position)| FetchPartition {
            place: place.clone(),
            topic_id: position.topic_id,
            current_epoch: position.current_epoch,
            offset: position.next,
            max_bytes: position.max_bytes,
        });
        wanted.collect()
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
    let takes_ids = connection.supports(Api::FetchById);
    loop {
        let wanted = {
            let mut state = shared.state();
            let wanted = state.wanted(broker);
            if state.closed || wanted.is_empty() {
                state.fetching.remove(&broker);
                return Ok(());
            }
            wanted
        };
        let by_id = takes_ids && wanted.iter().all(|wanted| wanted.topic_id.is_some());
        let answer = connection.call(messages::fetch(&wanted, &limits, by_id))?;
        shared.state().ends_at = Some(Instant::now());
        let mut is_released = false;
        for (at, fetched) in messages::fetch_answer(answer, &wanted, &limits)? {
            let FetchPartition { place, offset, .. } = &wanted[at];
            if fetched.code != Code::NONE {
                let error = Error::refused(format!("read {place}"), fetched.code);
                let is_skipped = fetched.code == Code::OFFSET_OUT_OF_RANGE;
                if !is_skipped && !error.is_transient() {
                    return Err(error);
                }
                let mut state = shared.state();
                state.trouble = Some(error);
                if let Some(position) = state.partitions.get_mut(place) {
                    position.is_skipped = is_skipped;
                    position.release();
                }
                is_released = true;
                continue;
            }
            let next = match fetched.records.is_empty() {
                true => None,
                false => Some(next_offset(&fetched.records).ok_or_else(|| {
                    Error::Malformed(format!(
                        "{place}, offset {offset}: a batch does not fit into a fetch response"
                    ))
                })?),
            };
            if !shared.state().take_answer(&wanted[at], next, &fetched) {
                continue;
            }
            let FetchedPartition { records, aborted, .. } = fetched;
            let event = FetchedBatches { partition: place.clone(), offset: *offset, records, aborted };
            if !shared.tell(Event::Fetched(event)) {
                return Ok(());
            }
        }
        if is_released {
            shared.changed.notify_all();
        }
    }
}

impl State {
    /// Takes note of an answer, which has records up to `next` if it has any. Whether somebody has to be told.
    fn take_answer(
        &mut self,
        wanted: &FetchPartition,
        next: Option<i64>,
        fetched: &FetchedPartition,
    ) -> bool {
        self.fetches += 1;
        let Some(position) = self.partitions.get_mut(&wanted.place) else { return false };
        position.waits_since = None;
        position.end = Some(fetched.end);
        position.epoch = last_leader_epoch(&fetched.records).or(position.epoch).or(wanted.current_epoch);
        let Some(next) = next else { return false };
        position.next = next.max(wanted.offset);
        position.told = position.next;
        position.fetch = self.fetches;
        // A larger batch comes alone: if as much is asked for, others come beside it.
        let had = i32::try_from(fetched.records.len()).unwrap_or(i32::MAX);
        position.max_bytes = position.max_bytes.max(had);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TopicPartition;
    use crate::messages::fetch_answer;
    use crate::wire::Writer;

    const LIMITS: FetchLimits =
        FetchLimits { wait_ms: 0, min_bytes: 1, max_bytes: 100, read_committed: false };

    fn partitions(count: i32) -> State {
        let led = |partition| {
            let position = Position { leader: Some(1), ..Position::new(0, None, 10) };
            (TopicPartition::new("t", partition), position)
        };
        State { partitions: (0..count).map(led).collect(), ..State::default() }
    }

    /// The answer of a broker in which all partitions have records up to 1000: `batch` bytes each in as many as fit, and more if they come
    /// first.
    fn answer(wanted: &[FetchPartition], batch: impl Fn(&FetchPartition) -> i32) -> Vec<u8> {
        let mut room = LIMITS.max_bytes;
        let mut is_first = true;
        let out = Writer::default().i32(0).i16(0).i32(0);
        let runs: Vec<&[FetchPartition]> = wanted.chunk_by(|a, b| a.place.topic == b.place.topic).collect();
        out.list(runs.into_iter(), |out, run| {
            out.text(&run[0].place.topic).list(run.iter(), |out, wanted| {
                let size = batch(wanted);
                let is_given = is_first || size <= room.min(wanted.max_bytes);
                is_first = false;
                room -= if is_given { size } else { 0 };
                let out = out.i32(wanted.place.partition).i16(0).i64(1000).i64(1000).i64(0).i32(-1);
                out.bytes(&vec![0; if is_given { size as usize } else { 0 }])
            })
        })
        .0
    }

    /// Fetches once; the partitions that had records.
    fn fetch(state: &mut State, batch: impl Fn(&FetchPartition) -> i32) -> Vec<i32> {
        let wanted = state.wanted(1);
        let mut had = Vec::new();
        let response = crate::api::Response { version: 10, body: answer(&wanted, batch) };
        for (at, fetched) in fetch_answer(response, &wanted, &LIMITS).unwrap() {
            let next = (!fetched.records.is_empty()).then_some(wanted[at].offset + 1);
            if state.take_answer(&wanted[at], next, &fetched) {
                had.push(wanted[at].place.partition);
            }
        }
        had
    }

    #[test]
    fn partitions_with_a_backlog_are_read_alike() {
        let mut state = partitions(25);
        for _ in 0..10 {
            assert_eq!(fetch(&mut state, |_| 10).len(), 10, "as many as an answer takes");
        }
        assert!(state.partitions.values().all(|position| position.next == 4));
    }

    #[test]
    fn what_is_larger_than_the_limit_arrives_and_from_then_on_beside_others() {
        let mut state = partitions(4);
        let size = |wanted: &FetchPartition| if wanted.place.partition == 0 { 5 } else { 30 };
        // Larger batches come one at a time, until it is known how large they are.
        assert_eq!(fetch(&mut state, size), [0]);
        assert_eq!(fetch(&mut state, size), [1, 0]);
        assert_eq!(fetch(&mut state, size), [2, 1, 0]);
        assert_eq!(fetch(&mut state, size), [3, 2, 1, 0]);
        assert_eq!(fetch(&mut state, size).len(), 4);
    }
}
