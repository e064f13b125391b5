//! Sends a producer's batches to the partitions' leaders, and handles their responses.
//!
//! Requests are pipelined on one connection per broker, from the producer's own thread. Responses are read
//! when they have arrived. The thread waits for one only when a batch cannot be sent otherwise, which is
//! backpressure. So no backlog builds up ahead of a slow broker, and a flush takes few round trips.
//!
//! Invariants: a broker has at most `max.in.flight.requests.per.connection` requests in flight, each with at
//! most one batch per partition. Every batch that was sent gets exactly one response, or is reported as lost.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use super::queue::Outcome;
use super::{Partition, Producer};
use crate::api::Api;
use crate::connection::Connection;
use crate::{Code, Error, TopicPartition, messages};

/// A produce connection. It is separate from the client's connections, whose calls are synchronous.
pub(super) struct Pipeline {
    connection: Connection,
    /// The requests in flight, oldest first.
    requests: VecDeque<SentRequest>,
}

struct SentRequest {
    partitions: Vec<usize>,
    sent_at: Instant,
}

impl Producer {
    /// Sends all batches, except those that wait for a leader or a retry.
    pub(super) fn dispatch(&mut self) -> Result<(), Error> {
        loop {
            self.receive_arrived()?;
            self.fill_pipelines()?;
            let Some(broker) = self.blocking_broker() else { return Ok(()) };
            self.receive_response(broker)?;
        }
    }

    /// Finds a broker whose outstanding response blocks an unsent batch. If there are several such brokers,
    /// returns the one with the oldest request.
    fn blocking_broker(&self) -> Option<i32> {
        let now = Instant::now();
        let waiting = self.partitions.iter().filter(|partition| partition.queue.has_unsent());
        let brokers = waiting.filter_map(|partition| {
            let ready_leader = partition.ready_leader(self.is_idempotent(), now);
            partition.queue.awaited_broker().or(ready_leader)
        });
        self.oldest_request(brokers).map(|(_, broker)| broker)
    }

    /// The send time and the broker of the oldest request in flight to one of `brokers`.
    fn oldest_request(&self, brokers: impl Iterator<Item = i32>) -> Option<(Instant, i32)> {
        let sent_at = |broker| Some(self.pipelines.get(&broker)?.requests.front()?.sent_at);
        brokers.filter_map(|broker| Some((sent_at(broker)?, broker))).min()
    }

    /// The send time and the broker of the oldest request in flight.
    pub(super) fn oldest_in_flight(&self) -> Option<(Instant, i32)> {
        self.oldest_request(self.pipelines.keys().copied())
    }

    /// Whether a broker can be sent another request.
    pub(super) fn has_capacity(&self, broker: i32) -> bool {
        let Some(Pipeline { connection, requests }) = self.pipelines.get(&broker) else { return true };
        // Let the pipeline drain if re-authentication is due, because that needs an idle connection.
        let limit = if connection.must_reauthenticate() { 1 } else { self.client.settings.max_in_flight };
        requests.len() < limit
    }

    /// Sends as many requests as the brokers have capacity for.
    pub(super) fn fill_pipelines(&mut self) -> Result<(), Error> {
        self.refresh_metadata()?;
        self.add_partitions_to_transaction()?;

        let now = Instant::now();
        let waiting = self.partitions.iter().filter(|partition| partition.queue.has_unsent());
        let leaders: BTreeSet<i32> = waiting.filter_map(|partition| partition.leader).collect();
        for leader in leaders {
            while self.has_capacity(leader) {
                let partitions = self.partitions_for_next_request(leader, now);
                if partitions.is_empty() {
                    break;
                }
                self.send_request(leader, partitions)?;
            }
        }
        Ok(())
    }

    /// Registers partitions with the transaction coordinator before their first batch in the transaction.
    fn add_partitions_to_transaction(&mut self) -> Result<(), Error> {
        let (Some(id), Some(producer)) = (&self.transactional_id, self.producer) else { return Ok(()) };
        let is_blocked = |(number, partition): (i32, &Partition)| {
            partition.queue.has_unsent() && !self.in_transaction.contains(&number)
        };
        if !(0..).zip(&self.partitions).any(is_blocked) {
            return Ok(());
        }

        // Include the partitions with open batches, each of which would otherwise cost a round trip later.
        let mut added = Vec::new();
        for (number, partition) in (0..).zip(&self.partitions) {
            let has_records = partition.queue.has_unsent() || partition.opened_at.is_some();
            // Record the partition first: the coordinator may add it even if the call fails.
            if has_records && self.in_transaction.insert(number) {
                added.push((TopicPartition::new(&self.topic, number), ()));
            }
        }
        self.transaction_began_at.get_or_insert_with(Instant::now);
        self.client.add_partitions(id, producer, &added)
    }

    /// Selects the partitions whose next batches fit into one request to `leader`.
    fn partitions_for_next_request(&self, leader: i32, now: Instant) -> Vec<usize> {
        let mut numbers = Vec::new();
        let mut size = 0;
        for (number, partition) in self.partitions.iter().enumerate() {
            let Some(batch) = partition.queue.next_batch() else { continue };
            let fits = size == 0 || size + batch.len() <= self.client.settings.max_request_size;
            if fits && partition.ready_leader(self.is_idempotent(), now) == Some(leader) {
                numbers.push(number);
                size += batch.len();
            }
        }
        numbers
    }

    /// Sends a leader the next batch of each of these partitions.
    fn send_request(&mut self, leader: i32, partitions: Vec<usize>) -> Result<(), Error> {
        self.await_lease_to_produce()?;
        let mut pipeline = match self.take_pipeline(leader) {
            Ok(pipeline) => pipeline,
            Err(error) => {
                partitions.iter().for_each(|number| self.partitions[*number].queue.on_sent(leader));
                let request = SentRequest { partitions, sent_at: Instant::now() };
                return self.on_lost_requests(leader, [request], error);
            }
        };

        let written = self.write_request(&mut pipeline.connection, &partitions);
        partitions.iter().for_each(|number| self.partitions[*number].queue.on_sent(leader));
        pipeline.requests.push_back(SentRequest { partitions, sent_at: Instant::now() });
        if let Err(error) = written {
            return self.on_lost_requests(leader, pipeline.requests, error);
        }
        self.pipelines.insert(leader, pipeline);
        Ok(())
    }

    fn write_request(&self, connection: &mut Connection, partitions: &[usize]) -> Result<(), Error> {
        let next_batch =
            |number: &usize| Some((*number as i32, self.partitions[*number].queue.next_batch()?));
        let batches: Vec<(i32, &[u8])> = partitions.iter().filter_map(next_batch).collect();

        let settings = &self.client.settings;
        let timeout_ms = settings.request_timeout.as_millis() as i32;
        // Force `acks=all` in a transaction, so that committed records survive the loss of their leader.
        let acks = if self.transactional_id.is_some() { -1 } else { settings.acks };
        let body =
            messages::produce(self.transactional_id.as_deref(), acks, timeout_ms, &self.topic, &batches);
        connection.send_parts(Api::Produce, &body)
    }

    /// Takes a leader's pipeline from the cache, or connects. The caller must put the pipeline back unless
    /// its connection fails.
    fn take_pipeline(&mut self, leader: i32) -> Result<Pipeline, Error> {
        if let Some(pipeline) = self.pipelines.remove(&leader) {
            return Ok(pipeline);
        }

        let Some(address) = self.client.address(leader) else {
            let action = format!("write to topic '{}' at broker {leader}", self.topic);
            return Err(Error::rejected(action, Code::LEADER_NOT_AVAILABLE));
        };
        let connection = Connection::open(address, &self.client.settings)?;
        self.reset_without_lease(leader, connection.socket())?;
        // Connecting can take longer than a lease lasts.
        self.await_lease_to_produce()?;
        Ok(Pipeline { connection, requests: VecDeque::new() })
    }

    /// Handles the responses that have arrived, without waiting for others.
    pub(super) fn receive_arrived(&mut self) -> Result<(), Error> {
        let brokers: Vec<i32> = self.pipelines.keys().copied().collect();
        for broker in brokers {
            while let Some(pipeline) = self.pipelines.get_mut(&broker)
                && pipeline.connection.has_response()
            {
                self.receive_response(broker)?;
            }
        }
        Ok(())
    }

    /// Waits for the response to a broker's oldest request, which must exist.
    pub(super) fn receive_response(&mut self, broker: i32) -> Result<(), Error> {
        let Some(mut pipeline) = self.pipelines.remove(&broker) else { return Ok(()) };
        let codes =
            match pipeline.connection.receive().and_then(|response| messages::decode_produce(&response)) {
                Ok(codes) => codes,
                Err(error) => return self.on_lost_requests(broker, pipeline.requests, error),
            };
        let request = pipeline.requests.pop_front();
        self.pipelines.insert(broker, pipeline);

        for number in request.into_iter().flat_map(|request| request.partitions) {
            let Some((_, (code, base_offset))) =
                codes.iter().find(|(reported, _)| reported.partition == number as i32)
            else {
                let partition = self.topic_partition(number);
                return Err(Error::Malformed(format!(
                    "a broker's produce response has no result for {partition}"
                )));
            };
            if self.on_batch_response(number, *code, *base_offset)? {
                return Err(Error::rejected(format!("write to {}", self.topic_partition(number)), *code));
            }
        }
        Ok(())
    }

    /// Schedules the retry of the requests whose connection has failed with `error`.
    fn on_lost_requests(
        &mut self,
        broker: i32,
        requests: impl IntoIterator<Item = SentRequest>,
        error: Error,
    ) -> Result<(), Error> {
        self.release_socket(broker);

        let mut has_timed_out = false;
        for number in requests.into_iter().flat_map(|request| request.partitions) {
            has_timed_out |= self.on_batch_response(number, Code::NETWORK_EXCEPTION, -1)?;
        }
        if has_timed_out || !error.is_transient() {
            return Err(error);
        }
        tracing::debug!("{error}");
        Ok(())
    }

    /// Handles the response to a partition's batch. Returns whether the batch's retries have exceeded the
    /// delivery timeout.
    fn on_batch_response(&mut self, number: usize, code: Code, base_offset: i64) -> Result<bool, Error> {
        let now = Instant::now();
        let queue = &mut self.partitions[number].queue;
        let settled_before = queue.settled_records();
        match queue.on_response(code, now)? {
            Outcome::Acknowledged => {
                self.written.record_count += queue.settled_records() - settled_before;
                self.written.start_offsets.entry(number as i32).or_insert(base_offset.max(0));
            }
            Outcome::Discarded => {}
            Outcome::Split { half_bytes } => self.batch_size = self.batch_size.min(half_bytes),
            Outcome::Retry => {
                // Refresh the metadata soon, because the leader may have changed.
                self.refresh_at = self.refresh_at.min(now + self.backoff);
                return Ok(queue.back_off(now, self.backoff) > self.client.settings.delivery_timeout);
            }
            Outcome::Rejected(records) => self.on_rejected_batch(number, &records, code)?,
        }
        Ok(false)
    }
}
