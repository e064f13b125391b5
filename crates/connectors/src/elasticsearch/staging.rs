//! Writes appended rows exactly once, although the server has no transactions.
//!
//! A replay may order and distribute rows differently, so a row gets its document id only from a completed
//! checkpoint. Until then, it waits in a *chunk*: a document of a staging index, which holds many rows. A
//! checkpoint holds only the names of its chunks, so memory use does not grow with the interval or a backlog.
//! A commit creates each row's document under an id made of the chunk's id and the row's position, and then
//! deletes the chunk.
//!
//! Invariant: a chunk is missing only if it was committed. An aborted chunk is replaced by a marker.

use std::io::Write as _;
use std::sync::Arc;

use serde_json::{Value, json};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_net::blocking::Method;

use super::bulk::{Action, Bulk, BulkActionType};
use super::sender::BulkSender;

pub(super) const AT_LEAST_ONCE_REMEDY: &str =
    "To accept duplicates after a restart instead, set 'sink.delivery-guarantee' = 'at-least-once'";

/// The size of a chunk's rows, unless it has a single larger row.
const MAX_CHUNK_BYTES: usize = 384 << 10;
/// How many stale chunks one search returns.
const ABORT_PAGE_SIZE: usize = 1000;
/// How much of the target's name is used. An index name has at most 255 bytes.
const MAX_NAME_CHARS: usize = 200;

/// The name of the staging index for an `index` option. Each target has its own, so that privileges can differ.
pub(super) fn index_name(target: &str) -> String {
    let is_allowed = |character: &char| character.is_ascii_alphanumeric() || "-_.".contains(*character);
    let target: String = target.chars().filter(is_allowed).take(MAX_NAME_CHARS).collect();
    format!("streamkeeper-staging-{}", target.to_ascii_lowercase())
}

/// The staging index of a sink, and the committer of its chunks.
pub(super) struct Staging {
    pub(super) index: String,
    pub(super) uid: String,
    pub(super) sender: BulkSender,
    /// Whether the server requires mapping types.
    pub(super) has_types: bool,
    pub(super) max_actions: usize,
    pub(super) ignores_failures: bool,
}

impl Staging {
    /// Calls an endpoint of a staging index. Returns `None` if the index does not exist.
    fn request(
        &self,
        method: &Method,
        index: &str,
        endpoint: &str,
        body: &str,
    ) -> OperatorResult<Option<Value>> {
        let contents = self.sender.index(index.to_owned());
        self.sender.backoff.run(|| contents.request(method, endpoint, body))
    }

    fn create_index(&self) -> OperatorResult<()> {
        if self.request(&Method::GET, &self.index, "_count", "")?.is_some() {
            return Ok(());
        }
        let fields = json!({"sink": {"type": "keyword"}, "attempt": {"type": "long"}});
        let mapping = json!({"dynamic": false, "properties": fields});
        let (endpoint, mappings) = if self.has_types {
            ("?include_type_name=true", json!({"_doc": mapping}))
        } else {
            ("", mapping)
        };
        let settings = json!({"number_of_shards": 1, "auto_expand_replicas": "0-1"});
        let definition = json!({"settings": settings, "mappings": mappings});
        self.request(&Method::PUT, &self.index, endpoint, &definition.to_string()).map(drop)
    }

    /// The label by which the chunks of this sink in one checkpoint chain are found.
    fn label(&self, chain_id: &str) -> String {
        format!("{chain_id} {}", self.uid)
    }

    /// Commits the chunk `INDEX/ID`. Returns false if it is missing.
    fn commit_chunk(&self, committable: &[u8], is_restored: bool) -> OperatorResult<bool> {
        let name = String::from_utf8_lossy(committable);
        let lost =
            |cause: &str| OperatorError::fatal(format!("cannot commit the staged rows {name}: {cause}"));
        let (index, id) = name.split_once('/').ok_or_else(|| lost("the checkpoint is corrupt"))?;
        let endpoint = format!("_doc/{id}");
        let chunk = self.request(&Method::GET, index, &endpoint, "")?;
        let chunk = chunk.ok_or_else(|| lost("their index does not exist"))?;
        if chunk["found"] == false {
            return Ok(false);
        }
        let rows = chunk["_source"]["rows"].as_str();
        let rows =
            rows.ok_or_else(|| lost("they were discarded when the job restored an earlier checkpoint"))?;

        let bulk = create_actions(id, rows);
        let mut sender = self.sender.clone();
        let mut actions = bulk.actions.clone();
        if is_restored {
            actions = sender.without_created(&bulk, actions)?;
        }
        for actions in actions.chunks(self.max_actions) {
            for rejection in sender.send(&bulk, actions.to_vec())? {
                if !self.ignores_failures {
                    let message = format!(
                        "{}. Its row is part of a checkpoint, in {name}: change the mapping or set \
                         'failure-handler' = 'ignore', and resume the job",
                        rejection.describe(&bulk)
                    );
                    return Err(OperatorError::service(message, false));
                }
                rejection.ignore(&bulk);
            }
        }
        self.request(&Method::DELETE, index, &endpoint, "")?;
        Ok(true)
    }

    /// Replaces the chunks of attempts before `attempt`, or of all attempts, by markers.
    fn abort_stale_chunks(&self, chain_id: &str, attempt: Option<u32>) -> OperatorResult<()> {
        let filters = json!([
            {"term": {"sink": self.label(chain_id)}},
            {"range": {"attempt": {"lt": attempt.unwrap_or(u32::MAX)}}},
        ]);
        let search =
            json!({"size": ABORT_PAGE_SIZE, "_source": false, "query": {"bool": {"filter": filters}}});
        loop {
            self.request(&Method::POST, &self.index, "_refresh", "")?;
            let found = self.request(&Method::POST, &self.index, "_search", &search.to_string())?;
            let found = found.unwrap_or_default();
            let hits = found["hits"]["hits"].as_array().map_or(&[][..], Vec::as_slice);
            for id in hits.iter().filter_map(|hit| hit["_id"].as_str()) {
                interrupt::check()?;
                self.request(&Method::PUT, &self.index, &format!("_doc/{id}"), r#"{"aborted":true}"#)?;
            }
            if hits.len() < ABORT_PAGE_SIZE {
                return Ok(());
            }
        }
    }
}

/// The actions that create a chunk's documents. Each row has a line with its target, and one with its document.
fn create_actions(chunk_id: &str, rows: &str) -> Bulk {
    let mut bulk = Bulk::default();
    let mut lines = rows.lines();
    while let (Some(target), Some(document)) = (lines.next(), lines.next()) {
        let position = bulk.actions.len() as u64;
        let target_start = bulk.bytes.len();
        let _ = write!(bulk.bytes, "{target},\"_id\":\"{chunk_id}-{position:x}\"");
        let document_start = bulk.bytes.len();
        bulk.bytes.extend_from_slice(document.as_bytes());
        bulk.actions.push(Action {
            action_type: BulkActionType::Create,
            target: target_start..document_start,
            ambiguous_key: document_start..document_start,
            document: document_start..bulk.bytes.len(),
            row: position,
        });
    }
    bulk
}

impl Committer for Staging {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        for committable in committables {
            interrupt::check()?;
            if !self.commit_chunk(committable, false)? {
                return Err(OperatorError::fatal(format!(
                    "cannot commit the staged rows {}: another client has deleted them. Restore an earlier checkpoint",
                    String::from_utf8_lossy(committable)
                )));
            }
        }
        Ok(())
    }

    fn commit_restored(&self, committables: &[Committable]) -> OperatorResult<()> {
        committables.iter().try_for_each(|committable| self.commit_chunk(committable, true).map(drop))
    }

    fn recover(
        &self,
        chain_id: &str,
        attempt: Option<u32>,
        committables: &[Committable],
    ) -> OperatorResult<()> {
        self.commit_restored(committables)?;
        if attempt == Some(0) { Ok(()) } else { self.abort_stale_chunks(chain_id, attempt) }
    }

    fn abort_stale_output(&self, chain_id: &str, attempt: Option<u32>) -> OperatorResult<()> {
        self.abort_stale_chunks(chain_id, attempt)
    }

    /// A user can delete the staging index.
    fn expires(&self) -> bool {
        true
    }

    fn is_latency_sensitive(&self) -> bool {
        true
    }

    fn conclude(
        &self,
        chain_id: &str,
        attempt: u32,
        committables: &[Committable],
        held: &[Committable],
    ) -> OperatorResult<()> {
        match held {
            [] => self.recover(chain_id, Some(attempt), committables),
            _ => self.commit_restored(committables),
        }
    }
}

/// Collects the rows of one subtask into chunks.
pub(super) struct ChunkWriter {
    staging: Arc<Staging>,
    label: String,
    attempt: u32,
    /// The random start of this writer's chunk ids. Attempt and checkpoint numbers can repeat.
    id_prefix: JobId,
    chunk_count: u64,
    /// The rows of the next chunk.
    rows: Vec<u8>,
    /// The chunks that were stored since the last barrier.
    committables: Vec<Committable>,
}

impl ChunkWriter {
    /// Creates the staging index if it is missing, so that a missing privilege fails the job before its first row.
    pub(super) fn open(staging: &Arc<Staging>, context: &OperatorContext) -> OperatorResult<Self> {
        staging.create_index().map_err(|error| with_remedy(error, &staging.index))?;
        Ok(Self {
            staging: Arc::clone(staging),
            label: staging.label(&context.lineage),
            attempt: context.attempt,
            id_prefix: JobId::random(),
            chunk_count: 0,
            rows: Vec::new(),
            committables: Vec::new(),
        })
    }

    pub(super) fn push(&mut self, target: &[u8], document: &[u8]) -> OperatorResult<()> {
        if self.rows.len() + target.len() + document.len() > MAX_CHUNK_BYTES {
            self.store_chunk()?;
        }
        for line in [target, document] {
            self.rows.extend_from_slice(line);
            self.rows.push(b'\n');
        }
        Ok(())
    }

    pub(super) fn take_committables(&mut self) -> OperatorResult<Vec<Committable>> {
        self.store_chunk()?;
        Ok(std::mem::take(&mut self.committables))
    }

    fn store_chunk(&mut self) -> OperatorResult<()> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let index = &self.staging.index;
        let id = format!("{}-{:x}", self.id_prefix, self.chunk_count);
        let rows = std::str::from_utf8(&self.rows).map_err(OperatorError::fatal)?;
        let chunk = json!({"sink": self.label, "attempt": self.attempt, "rows": rows});

        let stored = self.staging.request(&Method::PUT, index, &format!("_doc/{id}"), &chunk.to_string());
        if stored.map_err(|error| with_remedy(error, index))?.is_none() {
            return Err(OperatorError::recoverable(format!(
                "cannot stage rows: index '{index}' was deleted"
            )));
        }
        self.committables.push(format!("{index}/{id}").into_bytes());
        self.chunk_count += 1;
        self.rows.clear();
        Ok(())
    }
}

/// Adds the remedy to the failure of a request that inspects the target.
pub(super) fn with_target_remedy(error: OperatorError) -> OperatorError {
    if error.is_recoverable() {
        return error;
    }
    error.map_message(|message| {
        format!(
            "{message}. Exactly-once delivery needs the privilege view_index_metadata on the target, and for an alias \
             or a data stream also read and maintenance. {AT_LEAST_ONCE_REMEDY}"
        )
    })
}

fn with_remedy(error: OperatorError, index: &str) -> OperatorError {
    if error.is_recoverable() {
        return error;
    }
    error.map_message(|message| {
        format!(
            "cannot stage rows: {message}. Exactly-once delivery needs all privileges on the index '{index}'. \
             {AT_LEAST_ONCE_REMEDY}"
        )
    })
}
