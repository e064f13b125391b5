//! REST handlers for TaskManagers.
//!
//! Flink's memory pool sizes are reported as 0 where no such pool exists: a process has a single heap here.

use serde_json::{Value, json};
use streamkeeper_dataflow::monitoring::process::ProcessStatus;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::cluster::{TaskManagerInfo, TaskManagerList};
use crate::jobmanager::view::{ClusterView, TaskManagerView};

/// `GET /taskmanagers`.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let taskmanagers = view.task_managers.iter().map(|t| task_manager_info(t, &view)).collect();
    Ok(Reply::ok(&TaskManagerList { taskmanagers }))
}

/// `GET /taskmanagers/:taskmanagerid`.
pub(super) fn details(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let view = api.handle.view()?;
    let task_manager = find(&view, request)?;
    let mut details = task_manager_info(task_manager, &view);
    let slots: Vec<_> = task_counts_by_job(&view, &task_manager.id)
        .filter(|(_, tasks)| *tasks > 0)
        .map(|(job, tasks)| json!({ "jobId": job, "resource": resource_profile(1), "assignedTasks": tasks }))
        .collect();
    details.flink_fields["allocatedSlots"] = slots.into();
    details.flink_fields["metrics"] = metrics(&task_manager.process);
    Ok(Reply::ok(&details))
}

/// The TaskManager that a request is about.
pub(super) fn find<'a>(
    view: &'a ClusterView,
    request: &RestRequest,
) -> Result<&'a TaskManagerView, RestError> {
    let id = request.param("taskmanagerid");
    let not_found = || RestError::not_found(format!("TaskManager {id} not found"));
    view.task_managers.iter().find(|t| t.id == id).ok_or_else(not_found)
}

/// The jobs that have not ended, each with the number of its tasks on this TaskManager.
fn task_counts_by_job<'a>(view: &'a ClusterView, worker: &'a str) -> impl Iterator<Item = (&'a str, usize)> {
    view.jobs.iter().filter(|job| !job.state.is_terminal()).map(move |job| {
        let subtasks = job.vertices.iter().flat_map(|vertex| &vertex.subtasks);
        let hosted = subtasks.filter(|s| s.worker == worker && s.state.is_running_or_finished());
        (job.id.as_str(), hosted.count())
    })
}

fn task_manager_info(task_manager: &TaskManagerView, view: &ClusterView) -> TaskManagerInfo {
    let port = task_manager.exchange_address.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
    let assigned: usize = task_counts_by_job(view, &task_manager.id).map(|(_, tasks)| tasks).sum();
    let flink_fields = json!({
        "path": format!("streamkeeper://{}/{}", task_manager.exchange_address, task_manager.id),
        "dataPort": port.unwrap_or(0),
        "jmxPort": -1,
        "timeSinceLastHeartbeat": task_manager.last_heartbeat_ms,
        "slotsNumber": task_manager.slots,
        "freeSlots": task_manager.free_slots,
        "assignedTasks": assigned,
        "totalResource": resource_profile(task_manager.slots),
        "freeResource": resource_profile(task_manager.free_slots),
        "hardware": {
            "cpuCores": task_manager.process.cores,
            "physicalMemory": task_manager.process.physical_bytes,
            "freeMemory": task_manager.process.free_bytes,
            "managedMemory": 0,
        },
        "memoryConfiguration": {
            "frameworkHeap": 0,
            "taskHeap": 0,
            "frameworkOffHeap": 0,
            "taskOffHeap": 0,
            "networkMemory": 0,
            "managedMemory": 0,
            "jvmMetaspace": 0,
            "jvmOverhead": 0,
            "totalFlinkMemory": 0,
            "totalProcessMemory": task_manager.process.resident_bytes,
        },
    });
    TaskManagerInfo { id: task_manager.id.clone(), flink_fields }
}

/// Flink's resource profile for this many slots, with one core each.
fn resource_profile(slots: usize) -> Value {
    json!({
        "cpuCores": slots as f64,
        "taskHeapMemory": 0,
        "taskOffHeapMemory": 0,
        "managedMemory": 0,
        "networkMemory": 0,
        "extendedResources": {},
    })
}

fn metrics(process: &ProcessStatus) -> Value {
    json!({
        "heapUsed": process.resident_bytes,
        "heapCommitted": process.resident_bytes,
        "heapMax": process.physical_bytes,
        "nonHeapUsed": 0,
        "nonHeapCommitted": 0,
        "nonHeapMax": 0,
        "directCount": 0,
        "directUsed": 0,
        "directMax": 0,
        "mappedCount": 0,
        "mappedUsed": 0,
        "mappedMax": 0,
        "nettyShuffleMemorySegmentsAvailable": 0,
        "nettyShuffleMemorySegmentsUsed": 0,
        "nettyShuffleMemorySegmentsTotal": 0,
        "nettyShuffleMemoryAvailable": 0,
        "nettyShuffleMemoryUsed": 0,
        "nettyShuffleMemoryTotal": 0,
        "garbageCollectors": [],
    })
}
