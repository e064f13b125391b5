//! Starts a job master.
//!
//! It first locates the job's checkpoints (`checkpoints`), then selects the spec to run (`version`), then
//! adopts running tasks (`adoption`). If any of these steps fails, nothing has been started.
//!
//! An unreadable checkpoint is tolerated if all tasks keep running, and the previous master has left its
//! [snapshot](streamkeeper_dataflow::job::master_snapshot). The next checkpoint then replaces the lost one.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use parking_lot::Mutex;
use streamkeeper_cluster_common::journal::JobJournal;
use streamkeeper_coordination::jobs::JobsView;
use streamkeeper_dataflow::base::fencing::Writer;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::executor::metrics_of;
use streamkeeper_dataflow::graph::pacing::aligned_timeout;
use streamkeeper_dataflow::job::{JobConfig, MasterSetup, job_config, start_master};
use streamkeeper_diagnostics::{relay_warning, warn};

use super::LeaderContext;
use super::adoption::{self, AdoptionPlan, ReplanReason};
use super::checkpoints::{self, ExistingTasks, JobCheckpoints};
use super::version::{self, JobVersion};
use super::workers::{JobWorkers, PointerInZooKeeper};
use super::{elasticity, roll_forward};
use crate::jobmanager::documents::{AssignmentDetails, RecoveredJob, is_suspended, writers};
use crate::jobmanager::leader::dispatcher;
use crate::jobmanager::leader::event::Event;
use crate::jobmanager::leader::fence::Fence;
use crate::jobmanager::leader::job::backoff::StartError;
use crate::jobmanager::leader::job::start::{StartRequest, StartedJob, are_paused, has_live_tasks};
use crate::jobmanager::leader::masters::StartedMaster;
use crate::jobmanager::view::vertices::describe_vertices;
use crate::planner::JobPlan;
use crate::rpc::message::{Command, OpenJob};
use crate::sealed;
use crate::spec_details::event_time_reset;

/// The maximum delay of the first checkpoint, if that checkpoint completes an upgrade or updates an outdated
/// checkpoint pointer in ZooKeeper. The delay gives a new version time to fail on its first rows.
const MAX_AWAITED_CHECKPOINT_DELAY_MS: i64 = 5_000;

/// That delay for a pipeline, whose targets and next version wait for the checkpoint.
const MAX_PIPELINE_CHECKPOINT_DELAY_MS: i64 = 200;

/// Plans a job, starts its master, and reports the result to the main thread.
pub(crate) fn start(context: &LeaderContext, request: StartRequest, fence: Arc<Fence>) {
    let job = request.job;
    let id = request.master;
    let is_placed = request.recovered.details.is_some();
    match try_start(context, request, fence) {
        Ok((master, started)) => {
            let event = Event::Started(context.store.epoch(), job, id, master, Box::new(started));
            // Ignore a send error: the receiver is gone once the JobManager has stopped.
            let _ = context.events.send(event);
        }
        Err(why) => {
            let why = if is_placed { why.into_recoverable() } else { why };
            context.notify_dispatcher(dispatcher::Event::Started(job, id, Err(why)));
        }
    }
}

/// Updates `recovered` to the checkpoint that the job resumes from. Returns whether the checkpoint pointer in
/// ZooKeeper was outdated.
fn resolve_restore_checkpoint(
    context: &LeaderContext,
    job: JobId,
    recovered: &mut RecoveredJob,
    tasks: ExistingTasks,
) -> Result<bool, StartError> {
    let is_pointer_outdated = roll_forward::roll_forward_placed_job(context, job, recovered, tasks)
        .map_err(StartError::Recoverable)?;
    checkpoints::locate_resume_checkpoint(context, job, recovered, tasks != ExistingTasks::None)?;
    Ok(is_pointer_outdated)
}

/// The stored writer of a job, or else a new one. `restored` is the checkpoint that a new job has imported.
fn writer_of(
    recovered: &RecoveredJob,
    jobs: &JobsView,
    storage: &CheckpointStorage,
    restored: Option<CheckpointId>,
) -> Result<Writer, StartError> {
    if let Some(stored) = recovered.details.as_ref().and_then(|details| details.writer.clone()) {
        return Ok(stored);
    }
    let restored_writer = match recovered.completed_checkpoint().or(restored) {
        Some(checkpoint) => storage.manifest(checkpoint)?.writer,
        None => None,
    };
    // The id is random, because a client can choose the job's id.
    Ok(writers::choose(jobs, &recovered.spec, restored_writer, Writer::starting_now(new_chain_id())))
}

fn try_start(
    context: &LeaderContext,
    request: StartRequest,
    fence: Arc<Fence>,
) -> Result<(StartedMaster, StartedJob), StartError> {
    let StartRequest {
        job,
        master: id,
        mut recovered,
        jobs,
        inventories,
        parallelism,
        version,
        status,
        slot_shortage,
        handover,
    } = request;

    let tasks = match () {
        () if has_live_tasks(&inventories) => ExistingTasks::Running,
        () if inventories.values().any(|inventory| !inventory.tasks.is_empty()) => ExistingTasks::Exited,
        () => ExistingTasks::None,
    };
    let may_adopt_all = tasks == ExistingTasks::Running && version.is_none() && parallelism.is_none();

    let (mut is_pointer_outdated, storage_error) =
        match resolve_restore_checkpoint(context, job, &mut recovered, tasks) {
            Ok(is_pointer_outdated) => (is_pointer_outdated, None),
            Err(error) if may_adopt_all => (false, Some(error)),
            Err(error) => return Err(error),
        };

    let mut version = version::choose(context, job, &recovered, &status, version);
    if version.unwritten_spec.is_some() {
        context.slots.lock().clear_exclusions(job);
        handover.reset_restarts();
    }

    let job_plan = version::plan(context, job, &mut version, parallelism)?;
    let config = context.planner.read_config(&version.spec, &job_plan)?;
    let JobPlan { name, graph, settings, flows, .. } = job_plan.clone();
    version::check_program_plan(&recovered, &graph).map_err(StartError::Recoverable)?;
    let JobVersion { spec, active_spec, mut previous, unwritten_spec, parallelism: scaled, .. } = version;
    let elasticity =
        elasticity::probe(context, job, &active_spec.spec, scaled, &graph, recovered.details.is_none())?;
    let graph = Arc::new(graph);
    if graph.is_unbounded() {
        context.slots.lock().mark_unbounded(job);
    }
    if recovered.details.is_none() {
        let directory = checkpoints::directory_for_new_job(context, &settings)?;
        is_pointer_outdated = roll_forward::roll_forward_unplaced_job(
            context,
            job,
            &mut recovered,
            &directory,
            graph.vertices.len(),
        )
        .map_err(StartError::Recoverable)?;
    }
    let is_unplaced = recovered.details.is_none();
    let opened = match storage_error {
        Some(error) => Err(error),
        None => JobCheckpoints::open(context, job, &recovered, &graph, &settings, &config, tasks),
    };
    let restored = match &opened {
        Ok(checkpoints) => checkpoints.restored,
        Err(_) => recovered.details.as_ref().and_then(|details| details.restored),
    };

    if let (true, Ok(checkpoints), Some(imported)) = (is_unplaced, &opened, restored) {
        if let Some(reset) = event_time_reset(&spec) {
            checkpoints.storage.reset_event_time(imported, reset)?;
        }
        if let Some(previous) = &mut previous {
            previous.checkpoint = restored;
        }
    }

    let replan = match (&unwritten_spec, parallelism) {
        (Some(_), _) => ReplanReason::Version,
        (None, Some(_)) => ReplanReason::Parallelism,
        (None, None) => ReplanReason::Unchanged,
    };
    let is_resumed = is_suspended(&status.lock()) && tasks != ExistingTasks::Running;
    let is_planned_pause =
        unwritten_spec.is_none() && (is_resumed || are_paused(&inventories, recovered.resume_checkpoint()));
    let adopted = adoption::adopt(context, job, &recovered, restored, &graph, inventories, replan);
    let AdoptionPlan { start_mode: begin, paused_hosts, hosts_to_stop, replanned } = adopted;
    let JobCheckpoints { location, storage, .. } = match (opened, &recovered.details) {
        (Err(_), Some(details)) if may_adopt_all && handover.snapshot_for(&graph, &begin).is_some() => {
            warn!(Retry, "job {job} adopts its tasks, although its latest checkpoint is unreadable");
            JobCheckpoints::open_unchecked(context, job, &recovered, details)?
        }
        (opened, _) => opened?,
    };
    let writer = writer_of(&recovered, &jobs, &storage, restored)?;
    for worker in &hosts_to_stop {
        // Send `Close` only while the fence is open. Otherwise it could drop an inventory that a later master
        // is waiting for.
        fence.run_if_open(|| context.connections.send(worker, Command::Close(job)));
    }

    if settings.checkpoint_interval.is_some() {
        context.slots.lock().health.directories.insert(job, location.directory.clone());
    }

    for warning in graph.plan_info().into_iter().flat_map(|info| info.warnings()) {
        relay_warning!("job {job} ({}): {warning}", spec.name);
    }

    let open = OpenJob {
        job,
        spec: serde_json::to_string(&sealed::spec_for_workers(&spec)?).map_err(|e| e.to_string())?,
        checkpoint_directory: location.directory.clone(),
        storage_id: None,
        chain_id: location.chain_id.clone(),
        fingerprint: graph.fingerprint(),
    };
    let trial = previous.as_ref().map(|previous| previous.checkpoint);
    let completes_upgrade = trial.is_some() || (is_unplaced && spec.details.resumes.is_some());
    let max_first_checkpoint_delay_ms =
        if spec.role().is_pipeline() && (completes_upgrade || restored.is_some()) {
            Some(MAX_PIPELINE_CHECKPOINT_DELAY_MS)
        } else {
            (completes_upgrade || is_pointer_outdated).then_some(MAX_AWAITED_CHECKPOINT_DELAY_MS)
        };
    let highest_attempt =
        Arc::new(AtomicU32::new(recovered.details.as_ref().map_or(0, AssignmentDetails::highest_attempt)));
    let workers = JobWorkers {
        job,
        context: context.clone(),
        fence: fence.clone(),
        graph: graph.clone(),
        open,
        spec: active_spec.spec.clone(),
        location: location.clone(),
        writer: writer.clone(),
        restored,
        parallelism: scaled,
        previous,
        unwritten_spec,
        paused_hosts,
        is_planned_pause,
        status,
        slot_shortage,
        handover,
        highest_attempt: highest_attempt.clone(),
        max_first_checkpoint_delay_ms,
    };

    let pointer = PointerInZooKeeper {
        job,
        store: context.store.clone(),
        fence,
        location: location.clone(),
        storage: storage.clone(),
        spec: active_spec.spec.clone(),
        highest_attempt,
        initial_pointer: recovered.pointer(),
        unwritten_marker: Mutex::default(),
    };
    let vertices = describe_vertices(&graph);
    let max_parallelism = graph.max_parallelism;
    let is_query = graph.results.is_some();
    let plan = graph.plan_info().cloned();
    let aligned_timeout = aligned_timeout(&graph);
    let status_context = context.clone();
    let setup = MasterSetup {
        config: JobConfig { writer, ..job_config(&name, location.chain_id, &settings, config) },
        storage,
        pointer: Arc::new(pointer),
        begin,
        workers: Box::new(workers),
        on_status: Box::new(move |status| {
            status_context.notify_dispatcher(dispatcher::Event::Status(job, id, status))
        }),
        metrics: metrics_of(&graph),
        graph,
    };

    let mut master = start_master(setup).map_err(|e| e.to_string())?;
    let journal = JobJournal { job, journal: context.journal.clone() };
    if let Some(guard) = context.planner.follow_config(&spec, &job_plan, master.reconfigurer(), journal) {
        master.keep(guard);
    }

    let highest = vertices.iter().map(|vertex| vertex.parallelism).max().unwrap_or(0);
    let parallelism = match spec.parallelism {
        0 => u32::try_from(highest).unwrap_or(u32::MAX),
        stored => stored,
    };
    let started = StartedJob {
        name,
        spec: active_spec,
        vertices,
        max_parallelism,
        parallelism,
        replanned,
        settings,
        elasticity,
        plan,
        flows,
        aligned_timeout,
        is_query,
        trial,
    };
    Ok((StartedMaster::new(master), started))
}
