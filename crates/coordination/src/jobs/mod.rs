//! Stores jobs in ZooKeeper: their definitions, assignments, status and results.
//!
//! A job is a znode below `jobs`, named by its id, with one child document per concern. Clients submit and
//! cancel jobs ([`JobStore`]). The leader assigns them, reports their status, updates their
//! [`CheckpointPointer`] and ends them, all through its [`crate::election::Leadership`]. Any process can
//! watch them ([`JobsView`]).
//!
//! When a job ends, one transaction replaces all its documents with its result. The number of results is
//! bounded, and the oldest is evicted first. A job id is not run again while its result is retained.
//!
//! - `document`: the document types
//! - `details`: a job's role, and the other details of its spec; `details_json`: their stored form
//! - `store`: client operations
//! - `lead`: leader operations; `cache`: the versions that the leader knows
//! - `results`: retention of results
//! - `view`: a live view of all jobs

mod cache;
mod details;
mod details_json;
mod document;
mod lead;
mod results;
mod store;
mod view;

pub(crate) use cache::JobCache;
pub use details::{FileKind, JobDetails, JobFile, JobRole, TablePath};
pub use details_json::KeyOrder;
pub use document::{
    Assignment, CheckpointPointer, Desired, DesiredState, JobKind, JobResult, JobSpec, JobState, JobStatus,
    NAME_KEY, RegionAssignment,
};
pub use lead::{JobUpdate, PointerUpdate};
pub(crate) use results::ResultCache;
pub use store::{JobIds, JobStore, SubmitOutcome};
pub use view::{Job, JobsView};
