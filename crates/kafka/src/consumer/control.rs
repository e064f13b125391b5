//! The consumer's control thread: resolves partition leaders and start offsets, commits offsets, and
//! discovers new partitions.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use super::fetch::fetch_all;
use super::truncation::validate_positions;
use super::{Discover, Event, MissingResource, Position, Shared, State};
use crate::client::{BACKOFF, Client, CommittedOffset, EARLIEST, LATEST};
use crate::messages::Topic;
use crate::settings::{Reset, Settings};
use crate::{Code, Error, TopicPartition};

/// A wait that lasts this long is reported, and then reported periodically.
const WAIT_REPORT_DELAY: Duration = Duration::from_secs(4);
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum delay between leader lookups for a partition that stays unavailable.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum delay before a failed partition discovery is retried.
const DISCOVERY_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(super) type UnresolvedPartitions = Vec<(TopicPartition, Position)>;

/// Runs until the consumer is gone, or something has failed that does not pass.
pub(super) fn steer(shared: &Arc<Shared>, discover: Option<&(Duration, Discover)>) {
    let mut client = Client::new(Settings { patience: Duration::ZERO, ..shared.settings.clone() });
    let now = Instant::now();
    let (mut tell_at, mut discover_at) = (now, discover.map(|_| now));
    let mut commits_fail_since: Option<Instant> = None;
    while let Some((sought, commit)) = next_work(shared, discover_at) {
        // Whoever is told may need the state.
        let verdict = judge(&mut shared.state(), shared.settings.patience);
        match verdict {
            ConsumerHealth::Reads => {}
            ConsumerHealth::Waits(text) => {
                if tell_at <= Instant::now() {
                    tell_at = Instant::now() + WAIT_REPORT_INTERVAL;
                    shared.waits(text);
                }
            }
            ConsumerHealth::Fails(error) => {
                shared.tell(Event::Failed(error));
                return;
            }
            ConsumerHealth::Gone(places) => {
                for place in places {
                    shared.tell(Event::Gone(place));
                }
            }
        }
        if let Some(group) = shared.settings.group.as_deref().filter(|_| !commit.is_empty()) {
            match client.commit(group, &commit) {
                Ok(()) => commits_fail_since = None,
                // The next checkpoint commits later ones.
                Err(error)
                    if commits_fail_since.get_or_insert_with(Instant::now).elapsed() < WAIT_REPORT_DELAY =>
                {
                    tracing::debug!("{error}");
                }
                Err(error) => shared.waits(format!(
                    "{error}: the group's committed offsets are stale. The job itself relies on its \
                     checkpoints"
                )),
            }
        }
        let mut result = if sought.is_empty() { Ok(()) } else { seek(shared, &mut client, sought) };
        if std::mem::take(&mut shared.state().wants_ends) {
            list_ends(shared, &mut client);
        }
        if std::mem::take(&mut shared.state().is_anew) {
            discover_at = discover.map(|_| Instant::now());
        }
        if let Some((interval, discover)) = discover
            && discover_at.is_some_and(|at| at <= Instant::now())
        {
            let found = discover(&mut client);
            let wait = if found.is_ok() { *interval } else { DISCOVERY_RETRY_DELAY.min(*interval) };
            discover_at = Some(Instant::now() + wait);
            match found {
                Ok(partitions) => {
                    shared.tell(Event::Partitions(partitions));
                }
                Err(error) if error.is_transient() => {
                    shared.waits(format!("cannot discover new partitions: {error}"))
                }
                Err(error) => result = result.and(Err(error)),
            }
        }
        match result {
            Err(error) if !error.is_transient() => {
                shared.tell(Event::Failed(error));
                return;
            }
            Err(error) => shared.state().trouble = Some(error),
            Ok(()) => {}
        }
    }
}

/// Waits until there are partitions to be found, offsets to commit, or it is time to look for new partitions. `None`: the consumer is gone.
fn next_work(
    shared: &Shared,
    discover_at: Option<Instant>,
) -> Option<(UnresolvedPartitions, Vec<(TopicPartition, CommittedOffset)>)> {
    let mut state = shared.state();
    loop {
        if state.closed {
            return None;
        }
        let now = Instant::now();
        let without_leader = state.partitions.values().filter(|position| position.leader.is_none());
        let until = without_leader.map(|position| position.seek_at).chain(discover_at).min();
        let wait = until.map_or(Duration::from_secs(3600), |until| until.saturating_duration_since(now));
        if wait.is_zero() || !state.commit.is_empty() || state.wants_ends {
            let mut sought = UnresolvedPartitions::new();
            for (place, position) in &mut state.partitions {
                if position.leader.is_none() && position.seek_at <= now {
                    position.seek_at = now + (position.has_waited() / 8).clamp(BACKOFF, MAX_RETRY_DELAY);
                    sought.push((place.clone(), position.clone()));
                }
            }
            return Some((sought, std::mem::take(&mut state.commit)));
        }
        state = shared.changed.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner).0;
    }
}

/// Lists the partitions' end offsets, so that the lag stays current while nothing is fetched.
fn list_ends(shared: &Shared, client: &mut Client) {
    let mut by_leader = BTreeMap::<i32, Vec<(TopicPartition, i64)>>::new();
    for (partition, position) in &shared.state().partitions {
        if let Some(leader) = position.leader {
            by_leader.entry(leader).or_default().push((partition.clone(), LATEST));
        }
    }
    for (leader, times) in by_leader {
        match client.offsets_of(leader, &times) {
            Ok(ends) => {
                let mut state = shared.state();
                for (partition, end) in ends {
                    if let Some(position) = state.partitions.get_mut(&partition) {
                        position.listed_end = end;
                    }
                }
            }
            // The fetcher meets the same error, and handles it.
            Err(error) => tracing::debug!("cannot list end offsets: {error}"),
        }
    }
}

enum ConsumerHealth {
    /// There is nothing to say.
    Reads,
    /// Some partitions have had no leader for long.
    Waits(String),
    /// Nothing was read for so long that it is better to begin anew.
    Fails(Error),
    /// These partitions are gone, and were removed.
    Gone(Vec<TopicPartition>),
}

/// What follows from what could not be read. It is asked before leaders are looked for: one that does not answer would seem to be there.
fn judge(state: &mut State, patience: Duration) -> ConsumerHealth {
    let has_waited =
        |position: &Position, at_most: Duration| position.leader.is_none() && position.has_waited() > at_most;
    let is_blind = state.partitions.values().all(|position| has_waited(position, patience));
    // A topic that is deleted ends a job that reads nothing else.
    let is_gone = |position: &Position| {
        has_waited(position, patience)
            && position.missing.is_some_and(|what| what == MissingResource::Partition || !is_blind)
    };
    let gone = state.partitions.iter().filter(|(_, position)| is_gone(position));
    let gone: Vec<TopicPartition> = gone.map(|(place, _)| place.clone()).collect();
    if !gone.is_empty() {
        state.partitions.retain(|_, position| !is_gone(position));
        return ConsumerHealth::Gone(gone);
    }
    if is_blind && !state.partitions.is_empty() {
        // The brokers will choose a leader when one that has the records is back: to begin anew does not help.
        let trouble = state.trouble.take_if(|error| error.code() != Some(Code::LEADER_NOT_AVAILABLE));
        if let Some(error) = trouble {
            return ConsumerHealth::Fails(error);
        }
    }
    let waiting =
        state.partitions.values().filter(|position| has_waited(position, WAIT_REPORT_DELAY)).count();
    if waiting == 0 {
        return ConsumerHealth::Reads;
    }
    let reason = state.trouble.as_ref().map_or_else(String::new, |error| format!("{error}; "));
    let all = state.partitions.len();
    ConsumerHealth::Waits(format!("{reason}{waiting} of {all} partitions of this reader are unavailable"))
}

/// Finds the leaders of partitions, and where to begin in those where it is not known.
fn seek(shared: &Arc<Shared>, client: &mut Client, sought: UnresolvedPartitions) -> Result<(), Error> {
    let mut names: Vec<String> = sought.iter().map(|(place, _)| place.topic.clone()).collect();
    names.dedup();
    let topics = client.topics(Some(&names))?;
    let mut by_leader = BTreeMap::<i32, UnresolvedPartitions>::new();
    for (place, mut position) in sought {
        let topic = topics.iter().find(|topic| topic.name == place.topic);
        let leader = match leader(topic, &place) {
            Ok(leader) => leader,
            Err(error) if error.is_transient() => {
                let mut state = shared.state();
                if let Some(position) = state.partitions.get_mut(&place) {
                    let is_there = topic.is_some_and(|topic| topic.code == Code::NONE);
                    let missing = if is_there { MissingResource::Partition } else { MissingResource::Topic };
                    let is_missing = error.code() == Some(Code::UNKNOWN_TOPIC_OR_PARTITION);
                    position.missing = is_missing.then_some(missing);
                }
                state.trouble = Some(error);
                continue;
            }
            Err(error) => return Err(error),
        };
        match (position.topic_id, topic.and_then(|topic| topic.id)) {
            (Some(known), Some(topic_id)) if known != topic_id => {
                let end = position.end;
                position = Position::new(EARLIEST, Some(topic_id), shared.settings.partition_max_bytes);
                shared.note(&place, &position);
                shared.state().is_anew = true;
                // What was fetched of the old topic was told before.
                shared.tell(Event::Anew { partition: place.clone(), topic_id, end });
            }
            (None, Some(topic_id)) => {
                position.topic_id = Some(topic_id);
                shared.note(&place, &position);
                shared.tell(Event::Identified(place.clone(), topic_id));
            }
            _ => {}
        }
        position.leader = Some(leader);
        position.current_epoch = topic.and_then(|topic| topic.leader_epochs.get(&place.partition).copied());
        by_leader.entry(leader).or_default().push((place, position));
    }

    let mut result = Ok(());
    for (leader, led) in by_leader {
        let started = validate_positions(shared, client, leader, led).and_then(|valid| {
            let (unresolved, ready) =
                valid.into_iter().partition(|(_, position)| position.is_skipped || position.next < 0);
            lead(shared, client, ready);
            resolve_offsets(shared, client, leader, unresolved)
        });
        match started {
            // The partitions of other brokers continue.
            Err(error) if error.is_transient() => result = Err(error),
            started => started?,
        }
    }
    result
}

/// Looks up the offsets of partitions that have none yet or are out of range, and starts fetching them.
fn resolve_offsets(
    shared: &Arc<Shared>,
    client: &mut Client,
    leader: i32,
    unresolved: UnresolvedPartitions,
) -> Result<(), Error> {
    if unresolved.is_empty() {
        return Ok(());
    }
    let time = |position: &Position| match (position.is_skipped, shared.settings.reset) {
        (true, Some(Reset::Latest)) => LATEST,
        (true, _) => EARLIEST,
        (false, _) => position.next,
    };
    let times: Vec<_> = unresolved.iter().map(|(place, position)| (place.clone(), time(position))).collect();
    let offsets = client.offsets_of(leader, &times)?;

    let mut resolved = Vec::new();
    for (place, mut position) in unresolved {
        let Some((_, offset)) = offsets.iter().find(|(known, _)| *known == place) else { continue };
        if position.is_skipped {
            skip(shared, &place, position.next, *offset)?;
        } else if position.next == LATEST {
            shared.tell(Event::Begun(place.clone(), *offset));
        }
        position.reset_to(*offset);
        resolved.push((place, position));
    }
    lead(shared, client, resolved);
    Ok(())
}

fn leader(topic: Option<&Topic>, place: &TopicPartition) -> Result<i32, Error> {
    let code = topic.map_or(Code::UNKNOWN_TOPIC_OR_PARTITION, |topic| topic.code);
    if code != Code::NONE {
        return Err(Error::refused(format!("read topic '{}'", place.topic), code));
    }
    let mut partitions = topic.iter().flat_map(|topic| &topic.partitions);
    match partitions.find(|(partition, _)| *partition == place.partition) {
        Some((_, Some(leader))) => Ok(*leader),
        Some((_, None)) => {
            Err(Error::refused(format!("find the leader of {place}"), Code::LEADER_NOT_AVAILABLE))
        }
        None => Err(Error::refused(format!("find {place}"), Code::UNKNOWN_TOPIC_OR_PARTITION)),
    }
}

/// An offset is gone: whether to go on at another one is the user's choice.
fn skip(shared: &Shared, partition: &TopicPartition, from: i64, to: i64) -> Result<(), Error> {
    if shared.settings.reset.is_none() {
        return Err(Error::Settings(format!(
            "{partition}: offset {from} is out of range; the earliest offset is {to}. Records were \
             deleted before they were read, or the topic was recreated. Set \
             'properties.auto.offset.reset' = 'earliest' to continue with the available records"
        )));
    }
    shared.tell(Event::Skipped { partition: partition.clone(), from, to });
    Ok(())
}

/// Takes note of leaders, and starts threads for those that have none.
fn lead(shared: &Arc<Shared>, client: &Client, found: UnresolvedPartitions) {
    let mut state = shared.state();
    let State { partitions, addresses, fetching, .. } = &mut *state;
    for (place, sought) in found {
        // It may have been removed meanwhile.
        let Some(position) = partitions.get_mut(&place) else { continue };
        *position = Position { missing: None, ..sought };
        let Some(leader) = position.leader else { continue };
        if let Some(address) = client.address(leader) {
            addresses.insert(leader, address.to_owned());
        }
        if fetching.insert(leader) {
            let of_thread = shared.clone();
            let thread = std::thread::Builder::new().name(format!("kafka-{leader}"));
            if let Err(error) = thread.spawn(move || fetch_all(&of_thread, leader)) {
                fetching.remove(&leader);
                position.release();
                tracing::warn!("cannot start a thread to read Kafka: {error}");
            }
        }
    }
}

impl Shared {
    /// Takes note of what was found out about a partition, unless it was removed meanwhile.
    fn note(&self, place: &TopicPartition, found: &Position) {
        if let Some(position) = self.state().partitions.get_mut(place) {
            *position = found.clone();
        }
    }

    /// Tells what is waited for, unless the reader has more to do than it can.
    fn waits(&self, text: String) {
        if self.events.try_send(Event::Waits(text)).is_ok() {
            (self.wake)();
        }
    }
}
