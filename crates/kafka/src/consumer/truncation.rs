//! Detects log truncation by leader epoch (KIP-320).
//!
//! After an unclean leader election, offsets that were already read can hold other records. So whenever a
//! partition's leader is resolved, the consumer asks the leader for the end offset of the epoch that it last
//! read. If that offset is before the consumer's position, the logs diverge there.

use super::control::UnresolvedPartitions;
use super::{Event, Position, Shared};
use crate::api::Api;
use crate::client::Client;
use crate::messages::{self, EpochQuery};
use crate::{Code, Error, TopicPartition};

/// Validates the positions in one leader's partitions, and rewinds those whose log was truncated. Returns the
/// partitions that can be fetched; the others are resolved again later.
pub(super) fn validate_positions(
    shared: &Shared,
    client: &mut Client,
    leader: i32,
    partitions: UnresolvedPartitions,
) -> Result<UnresolvedPartitions, Error> {
    let query = |(partition, position): &(TopicPartition, Position)| {
        Some((
            partition.clone(),
            EpochQuery { current_epoch: position.current_epoch, epoch: position.epoch? },
        ))
    };
    let queries: Vec<_> = partitions.iter().filter_map(query).collect();
    if queries.is_empty() || !client.broker_connection(leader)?.supports(Api::OffsetForLeaderEpoch) {
        return Ok(partitions);
    }
    let ends = messages::decode_epoch_ends(&client.call(leader, messages::epoch_ends(&queries))?)?;

    let mut valid = Vec::new();
    for (partition, mut position) in partitions {
        match ends.get(&partition).copied() {
            Some((Code::NONE, end)) if (0..position.next).contains(&end) => {
                rewind(shared, &partition, &mut position, end)?;
            }
            // Ignore an authorization failure: brokers before 2.3 require cluster permissions for this.
            None | Some((Code::NONE | Code::CLUSTER_AUTHORIZATION_FAILED, _)) => {}
            Some((code, _)) => {
                let error = Error::rejected(format!("validate the offset in {partition}"), code);
                if !error.is_transient() {
                    return Err(error);
                }
                shared.state.lock().last_error = Some(error);
                continue;
            }
        }
        valid.push((partition, position));
    }
    Ok(valid)
}

/// Rewinds the position to `to`, the first divergent offset. As in Kafka's client, fails unless
/// `auto.offset.reset` is set.
fn rewind(
    shared: &Shared,
    partition: &TopicPartition,
    position: &mut Position,
    to: i64,
) -> Result<(), Error> {
    let from = position.next;
    if shared.settings.reset.is_none() {
        return Err(Error::Settings(format!(
            "{partition}: log truncation detected at offset {to}, after it was read up to offset {from}. The \
             broker has lost those records, as after an unclean leader election. Set \
             'properties.auto.offset.reset' = 'earliest' to continue at offset {to}"
        )));
    }

    shared.send_event(Event::Skipped { partition: partition.clone(), from, to });
    position.reset_to(to);
    Ok(())
}
