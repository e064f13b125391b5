//! Standby shards: read-only copies of a table's latest checkpoint, which serve readers while its job restarts.
//!
//! A standby shard takes precedence over the shard of a task, so that a restart loop does not interrupt readers.
//!
//! Invariant: a standby shard is unregistered before any shard of its process publishes a later checkpoint. A reader
//! that has seen such a checkpoint in another process never gets the standby's rows.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::error::OperatorResult;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::graph::serving::{JobProgress, RegisterStandby, StandbySlot};

use super::versions::TableVersion;
use super::{
    Request, SERVED_SHARDS, Shard, ShardError, ShardQuery, ShardResponse, Version, restoring_error,
    task_shard,
};

/// For this long, subscribers wait for the restarted task instead. They reread the table from each shard that they
/// follow, and most restarts are short.
const FOLLOW_DELAY: Duration = Duration::from_secs(2);

/// The standby shards, by checkpoint chain and subtask.
static STANDBY_SHARDS: Mutex<BTreeMap<String, BTreeMap<usize, Arc<StandbyShard>>>> =
    Mutex::new(BTreeMap::new());

/// Routes each request to the restored checkpoint, or to the shard of the restarted task.
struct StandbyShard {
    chain_id: String,
    subtask: usize,
    checkpoint: CheckpointId,
    /// The version of the rows. It is the one with which the job's next attempt starts.
    version: Version,
    registered_at: Instant,
    /// Set once the checkpoint is restored.
    rows: OnceLock<Arc<dyn Shard>>,
}

/// A guard that keeps a standby shard registered until it is dropped.
struct StandbyRegistration(Arc<StandbyShard>);

/// Lets the runtime register a table's standby shards. `open` restores one subtask's rows as a read-only shard.
pub fn registrar(
    open: impl Fn(&OperatorContext) -> OperatorResult<Arc<dyn Shard>> + Send + Sync + 'static,
) -> RegisterStandby {
    let open = Arc::new(open);
    Arc::new(move |chain_id, subtask, checkpoint, attempt| {
        let registration = register(chain_id, subtask, checkpoint, attempt);
        let (shard, open) = (registration.0.clone(), open.clone());
        let restore = move |context: &OperatorContext, progress: JobProgress| {
            let rows = open(context)?;
            rows.on_progress(progress);
            shard.rows.get_or_init(|| rows);
            Ok(())
        };
        StandbySlot { registration: Box::new(registration), restore: Box::new(restore) }
    })
}

/// Registers a standby shard for `checkpoint`, from which `attempt` is about to start. The subtask must have none.
fn register(chain_id: &str, subtask: usize, checkpoint: CheckpointId, attempt: u32) -> StandbyRegistration {
    // A task of an earlier attempt may still be stopping, and may have missed the checkpoint's completion.
    if let Some(shards) = SERVED_SHARDS.lock().get_mut(chain_id) {
        shards.remove(&subtask);
    }

    let shard = Arc::new(StandbyShard {
        chain_id: chain_id.to_owned(),
        subtask,
        checkpoint,
        version: Version { attempt, checkpoint: 0 },
        registered_at: Instant::now(),
        rows: OnceLock::new(),
    });
    STANDBY_SHARDS.lock().entry(chain_id.to_owned()).or_default().insert(subtask, shard.clone());
    StandbyRegistration(shard)
}

pub(super) fn find(chain_id: &str, subtask: usize) -> Option<Arc<dyn Shard>> {
    let shard = STANDBY_SHARDS.lock().get(chain_id)?.get(&subtask)?.clone();
    Some(shard)
}

impl Drop for StandbyRegistration {
    fn drop(&mut self) {
        let StandbyShard { chain_id, subtask, .. } = &*self.0;
        let mut standby_shards = STANDBY_SHARDS.lock();
        let Some(shards) = standby_shards.get_mut(chain_id) else { return };
        shards.retain(|number, shard| number != subtask || !Arc::ptr_eq(shard, &self.0));
        if shards.is_empty() {
            standby_shards.remove(chain_id);
        }
    }
}

impl StandbyShard {
    fn route(&self, request: &Request<'_>, version: Option<&TableVersion>) -> Option<Arc<dyn Shard>> {
        let restored = || self.rows.get().cloned();
        let running = || task_shard(&self.chain_id, self.subtask);

        let is_requested = version.is_some_and(|requested| requested.version == self.version);
        let is_superseded = request.seen.is_some_and(|seen| seen.checkpoint > self.checkpoint);
        let is_early_subscriber =
            matches!(request.question, ShardQuery::Follow) && self.registered_at.elapsed() < FOLLOW_DELAY;
        if is_requested {
            restored().or_else(running)
        } else if is_superseded || is_early_subscriber {
            running()
        } else if request.seen > Some(self.version) {
            // Another shard has served a later attempt, and all shards of a scan must have the same version.
            running().or_else(restored)
        } else {
            restored().or_else(running)
        }
    }
}

impl Shard for StandbyShard {
    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn ShardResponse>, ShardError> {
        self.ask_at(request, None)
    }

    fn ask_at(
        &self,
        request: &Request<'_>,
        version: Option<&TableVersion>,
    ) -> Result<Box<dyn ShardResponse>, ShardError> {
        self.route(request, version).ok_or_else(restoring_error)?.ask_at(request, version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ExpectedSchema, serve, served};

    /// A shard that responds with its name as the error.
    struct NamedShard(&'static str);

    impl Shard for NamedShard {
        fn ask(&self, _: &Request<'_>) -> Result<Box<dyn ShardResponse>, ShardError> {
            Err(ShardError::Gone(self.0.into()))
        }
    }

    #[test]
    fn standby_serves_until_a_reader_has_seen_a_later_checkpoint() {
        let chain_id = "standby test";
        let responder = |seen: Option<(u32, CheckpointId)>| {
            let seen = seen.map(|(attempt, checkpoint)| Version { attempt, checkpoint });
            let request = Request { wanted: &ExpectedSchema::default(), seen, question: ShardQuery::All };
            match served(chain_id, 0).and_then(|shard| shard.ask(&request)) {
                Err(ShardError::Gone(name)) => name.message,
                _ => "none".to_owned(),
            }
        };

        let _stopping = serve(chain_id, 0, Arc::new(NamedShard("failed task")));
        let standby = register(chain_id, 0, 7, 3);
        assert_eq!(responder(None), "none");

        standby.0.rows.get_or_init(|| Arc::new(NamedShard("standby")));
        assert_eq!([None, Some((2, 7)), Some((4, 0))].map(responder), ["standby"; 3]);
        assert_eq!(responder(Some((4, 8))), "none");

        let _restarted = serve(chain_id, 0, Arc::new(NamedShard("task")));
        assert_eq!(responder(Some((3, 0))), "standby");
        assert_eq!([Some((4, 0)), Some((4, 8))].map(responder), ["task"; 2]);

        drop(standby);
        assert_eq!(responder(None), "task");
    }
}
