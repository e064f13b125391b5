//! The consumer's control thread: resolves partition leaders and start offsets, commits offsets, and
//! discovers new partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_diagnostics::warn;
use streamkeeper_net::endpoints::inherit_job;

use super::fetch::run_fetcher;
use super::truncation::validate_positions;
use super::{Discover, Event, MissingResource, Position, Shared, State};
use crate::client::{BACKOFF, Client, EARLIEST, LATEST};
use crate::messages::{CommittedOffset, Topic};
use crate::settings::{Reset, Settings};
use crate::{Code, Error, TopicPartition};

/// How long partitions may be unavailable, or commits may fail, before the user is warned.
const WAIT_REPORT_DELAY: Duration = Duration::from_secs(4);
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum delay between leader lookups for a partition that stays unavailable.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum delay before a failed partition discovery is retried.
const DISCOVERY_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(super) type UnresolvedPartitions = Vec<(TopicPartition, Position)>;

/// Runs the control loop until the consumer is dropped or a permanent error occurs.
pub(super) fn run_control_loop(shared: &Arc<Shared>, discover: Option<&(Duration, Discover)>) {
    let mut client = Client::new(Settings { patience: Duration::ZERO, ..shared.settings.clone() });
    let now = Instant::now();
    let mut next_report_at = now;
    let mut discover_at = discover.map(|_| now);
    let mut commits_failing_since: Option<Instant> = None;
    while let Some((unresolved, commit)) = next_work(shared, discover_at) {
        // Release the state lock before sending events, because the receiver may need it.
        let health = check_health(&mut shared.state.lock(), shared.settings.patience);
        match health {
            ConsumerHealth::Healthy => {}
            ConsumerHealth::Waiting(text) => {
                if next_report_at <= Instant::now() {
                    next_report_at = Instant::now() + WAIT_REPORT_INTERVAL;
                    shared.report_wait(text);
                }
            }
            ConsumerHealth::Failed(error) => {
                shared.send_event(Event::Failed(error));
                return;
            }
            ConsumerHealth::Gone(partitions) => {
                for topic_partition in partitions {
                    shared.send_event(Event::Gone(topic_partition));
                }
            }
        }

        if !commit.is_empty()
            && let Some(group) = shared.settings.group.as_deref()
        {
            match client.commit(group, &commit) {
                Ok(()) => commits_failing_since = None,
                // A failed commit is not retried, because the next checkpoint commits newer offsets.
                Err(error)
                    if commits_failing_since.get_or_insert_with(Instant::now).elapsed()
                        < WAIT_REPORT_DELAY =>
                {
                    tracing::debug!("{error}");
                }
                Err(error) => shared.report_wait(format!(
                    "{error}: the group's committed offsets are stale. The job itself relies on its \
                     checkpoints"
                )),
            }
        }

        let mut result =
            if unresolved.is_empty() { Ok(()) } else { resolve_leaders(shared, &mut client, unresolved) };
        if std::mem::take(&mut shared.state.lock().needs_end_offsets) {
            list_end_offsets(shared, &mut client);
        }
        if std::mem::take(&mut shared.state.lock().topic_was_recreated) {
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
                    shared.send_event(Event::Partitions(partitions));
                }
                Err(error) if error.is_transient() => {
                    shared.report_wait(format!("cannot discover new partitions: {error}"))
                }
                Err(error) => result = result.and(Err(error)),
            }
        }

        match result {
            Err(error) if !error.is_transient() => {
                shared.send_event(Event::Failed(error));
                return;
            }
            Err(error) => shared.state.lock().last_error = Some(error),
            Ok(()) => {}
        }
    }
}

/// Waits until there are leaders to resolve, offsets to commit or list, or partition discovery is due.
/// Returns `None` once the consumer is dropped.
fn next_work(
    shared: &Shared,
    discover_at: Option<Instant>,
) -> Option<(UnresolvedPartitions, Vec<(TopicPartition, CommittedOffset)>)> {
    let mut state = shared.state.lock();
    loop {
        if state.closed {
            return None;
        }
        let now = Instant::now();
        let without_leader = state.partitions.values().filter(|position| position.leader.is_none());
        let until = without_leader.map(|position| position.next_lookup_at).chain(discover_at).min();
        let wait = until.map_or(Duration::from_secs(3600), |until| until.saturating_duration_since(now));
        if wait.is_zero() || !state.offsets_to_commit.is_empty() || state.needs_end_offsets {
            let mut unresolved = UnresolvedPartitions::new();
            for (topic_partition, position) in &mut state.partitions {
                if position.leader.is_none() && position.next_lookup_at <= now {
                    position.next_lookup_at =
                        now + (position.unavailable_time() / 8).clamp(BACKOFF, MAX_RETRY_DELAY);
                    unresolved.push((topic_partition.clone(), position.clone()));
                }
            }
            return Some((unresolved, std::mem::take(&mut state.offsets_to_commit)));
        }
        shared.changed.wait_for(&mut state, wait);
    }
}

/// Lists the partitions' end offsets, so that the lag stays current while nothing is fetched.
fn list_end_offsets(shared: &Shared, client: &mut Client) {
    let mut by_leader = BTreeMap::<i32, Vec<(TopicPartition, i64)>>::new();
    for (partition, position) in &shared.state.lock().partitions {
        if let Some(leader) = position.leader {
            by_leader.entry(leader).or_default().push((partition.clone(), LATEST));
        }
    }
    for (leader, times) in by_leader {
        match client.list_offsets(leader, &times) {
            Ok(ends) => {
                let mut state = shared.state.lock();
                for (partition, end) in ends {
                    if let Some(position) = state.partitions.get_mut(&partition) {
                        position.listed_end_offset = end;
                    }
                }
            }
            // Only log the error, because the fetcher gets the same error and handles it.
            Err(error) => tracing::debug!("cannot list end offsets: {error}"),
        }
    }
}

enum ConsumerHealth {
    /// There is nothing to report.
    Healthy,
    /// Some partitions have been without a leader for a long time.
    Waiting(String),
    /// No partition has been readable for the whole timeout, so the job should restart.
    Failed(Error),
    /// These partitions no longer exist, and were unassigned.
    Gone(Vec<TopicPartition>),
}

/// Decides how to react to unavailable partitions. Call it before resolving leaders: afterwards an
/// unreachable leader would look available.
fn check_health(state: &mut State, timeout: Duration) -> ConsumerHealth {
    let unavailable_for = |position: &Position, limit: Duration| {
        position.leader.is_none() && position.unavailable_time() > limit
    };
    let all_unavailable = state.partitions.values().all(|position| unavailable_for(position, timeout));

    // Unassign a deleted topic only while another partition is readable. Otherwise the job fails below.
    let is_gone = |position: &Position| {
        unavailable_for(position, timeout)
            && position
                .missing
                .is_some_and(|resource| resource == MissingResource::Partition || !all_unavailable)
    };
    let gone = state.partitions.iter().filter(|(_, position)| is_gone(position));
    let gone: Vec<TopicPartition> = gone.map(|(topic_partition, _)| topic_partition.clone()).collect();
    if !gone.is_empty() {
        state.partitions.retain(|_, position| !is_gone(position));
        return ConsumerHealth::Gone(gone);
    }

    if all_unavailable && !state.partitions.is_empty() {
        // Keep waiting for a missing leader, which a restart cannot fix: the brokers elect one when a replica
        // with the records returns.
        let last_error = state.last_error.take_if(|error| error.code() != Some(Code::LEADER_NOT_AVAILABLE));
        if let Some(error) = last_error {
            return ConsumerHealth::Failed(error);
        }
    }

    let waiting =
        state.partitions.values().filter(|position| unavailable_for(position, WAIT_REPORT_DELAY)).count();
    if waiting == 0 {
        return ConsumerHealth::Healthy;
    }
    let reason = state.last_error.as_ref().map_or_else(String::new, |error| format!("{error}; "));
    let all = state.partitions.len();
    ConsumerHealth::Waiting(format!("{reason}{waiting} of {all} partitions of this reader are unavailable"))
}

/// Resolves the partitions' leaders, and their start offsets where those are unknown.
fn resolve_leaders(
    shared: &Arc<Shared>,
    client: &mut Client,
    unresolved: UnresolvedPartitions,
) -> Result<(), Error> {
    let mut names: Vec<String> =
        unresolved.iter().map(|(topic_partition, _)| topic_partition.topic.clone()).collect();
    names.dedup();
    let topics = client.topic_metadata(Some(&names))?;

    let mut by_leader = BTreeMap::<i32, UnresolvedPartitions>::new();
    for (topic_partition, mut position) in unresolved {
        let topic = topics.iter().find(|topic| topic.name == topic_partition.topic);
        let leader = match leader(topic, &topic_partition) {
            Ok(leader) => leader,
            Err(error) if error.is_transient() => {
                let mut state = shared.state.lock();
                if let Some(position) = state.partitions.get_mut(&topic_partition) {
                    let topic_exists = topic.is_some_and(|topic| topic.code == Code::NONE);
                    let missing =
                        if topic_exists { MissingResource::Partition } else { MissingResource::Topic };
                    let is_missing = error.code() == Some(Code::UNKNOWN_TOPIC_OR_PARTITION);
                    position.missing = is_missing.then_some(missing);
                }
                state.last_error = Some(error);
                continue;
            }
            Err(error) => return Err(error),
        };

        match (position.topic_id, topic.and_then(|topic| topic.id)) {
            (Some(previous_id), Some(topic_id)) if previous_id != topic_id => {
                let end = position.end;
                position = Position::new(EARLIEST, Some(topic_id), shared.settings.partition_max_bytes);
                shared.update_position(&topic_partition, &position);
                shared.state.lock().topic_was_recreated = true;
                // All batches fetched from the old topic precede this event.
                shared.send_event(Event::Anew { partition: topic_partition.clone(), topic_id, end });
            }
            (None, Some(topic_id)) => {
                position.topic_id = Some(topic_id);
                shared.update_position(&topic_partition, &position);
                shared.send_event(Event::Identified(topic_partition.clone(), topic_id));
            }
            _ => {}
        }

        position.leader = Some(leader);
        position.current_epoch =
            topic.and_then(|topic| topic.leader_epochs.get(&topic_partition.partition).copied());
        by_leader.entry(leader).or_default().push((topic_partition, position));
    }

    let mut result = Ok(());
    for (leader, partitions) in by_leader {
        let started = validate_positions(shared, client, leader, partitions).and_then(|valid| {
            let (unresolved, ready) =
                valid.into_iter().partition(|(_, position)| position.is_out_of_range || position.next < 0);
            start_fetching(shared, client, ready);
            resolve_offsets(shared, client, leader, unresolved)
        });
        match started {
            // Return a transient error only after the loop, so that the partitions of other brokers still
            // start.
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
    let time = |position: &Position| match (position.is_out_of_range, shared.settings.reset) {
        (true, Some(Reset::Latest)) => LATEST,
        (true, _) => EARLIEST,
        (false, _) => position.next,
    };
    let times: Vec<_> = unresolved
        .iter()
        .map(|(topic_partition, position)| (topic_partition.clone(), time(position)))
        .collect();
    let offsets = client.list_offsets(leader, &times)?;

    let mut resolved = Vec::new();
    for (topic_partition, mut position) in unresolved {
        let Some((_, offset)) = offsets.iter().find(|(listed, _)| *listed == topic_partition) else {
            continue;
        };
        if position.is_out_of_range {
            skip_out_of_range(shared, &topic_partition, position.next, *offset)?;
        } else if position.next == LATEST {
            shared.send_event(Event::Begun(topic_partition.clone(), *offset));
        }
        position.reset_to(*offset);
        resolved.push((topic_partition, position));
    }
    start_fetching(shared, client, resolved);
    Ok(())
}

fn leader(topic: Option<&Topic>, topic_partition: &TopicPartition) -> Result<i32, Error> {
    let code = topic.map_or(Code::UNKNOWN_TOPIC_OR_PARTITION, |topic| topic.code);
    if code != Code::NONE {
        return Err(Error::rejected(format!("read topic '{}'", topic_partition.topic), code));
    }
    let mut partitions = topic.iter().flat_map(|topic| &topic.partitions);
    match partitions.find(|(partition, _)| *partition == topic_partition.partition) {
        Some((_, Some(leader))) => Ok(*leader),
        Some((_, None)) => {
            Err(Error::rejected(format!("find the leader of {topic_partition}"), Code::LEADER_NOT_AVAILABLE))
        }
        None => Err(Error::rejected(format!("find {topic_partition}"), Code::UNKNOWN_TOPIC_OR_PARTITION)),
    }
}

/// Reports that the out-of-range offset `from` is reset to `to`. Fails unless `auto.offset.reset` is set.
fn skip_out_of_range(shared: &Shared, partition: &TopicPartition, from: i64, to: i64) -> Result<(), Error> {
    if shared.settings.reset.is_none() {
        return Err(Error::Settings(format!(
            "{partition}: offset {from} is out of range; the earliest offset is {to}. Records were \
             deleted before they were read, or the topic was recreated. Set \
             'properties.auto.offset.reset' = 'earliest' to continue with the available records"
        )));
    }
    shared.send_event(Event::Skipped { partition: partition.clone(), from, to });
    Ok(())
}

/// Stores the resolved leaders, and starts a fetcher thread for each leader that lacks one.
fn start_fetching(shared: &Arc<Shared>, client: &Client, positions: UnresolvedPartitions) {
    let mut state = shared.state.lock();
    let State { partitions, addresses, active_fetchers, .. } = &mut *state;
    for (topic_partition, resolved) in positions {
        // The partition may have been unassigned in the meantime.
        let Some(position) = partitions.get_mut(&topic_partition) else { continue };
        *position = Position { missing: None, ..resolved };
        let Some(leader) = position.leader else { continue };
        if let Some(address) = client.address(leader) {
            addresses.insert(leader, address.to_owned());
        }
        if active_fetchers.insert(leader) {
            let thread_state = shared.clone();
            let thread = std::thread::Builder::new().name(format!("kafka-{leader}"));
            if let Err(error) = thread.spawn(inherit_job(move || run_fetcher(&thread_state, leader))) {
                active_fetchers.remove(&leader);
                position.invalidate_leader();
                warn!(Retry, "cannot start a thread to read Kafka: {error}");
            }
        }
    }
    shared.changed.notify_all();
}

impl Shared {
    /// Stores a partition's position, unless the partition was unassigned in the meantime.
    fn update_position(&self, topic_partition: &TopicPartition, updated: &Position) {
        if let Some(position) = self.state.lock().partitions.get_mut(topic_partition) {
            *position = updated.clone();
        }
    }

    /// Reports the reason for a wait, unless the event queue is full.
    fn report_wait(&self, text: String) {
        if self.events.try_send(vec![Event::Waits(text)]).is_ok() {
            (self.wake)();
        }
    }
}
