//! The election, and the leader's control of jobs and TaskManagers.
//!
//! Decision logic performs no I/O, and is layered below the code that does. The modules of each list item use only
//! those listed after them:
//!
//! - `orphaned_queries`: cancels the queries whose JobManager is gone
//! - `main_thread`: the event loop; `watches`: ZooKeeper watches; `standby`: leader failure detection;
//!   `depose`: when a standby deposes a live leader
//! - `overview`: builds the cluster view from the main thread's state
//! - `state`: the state of a leading JobManager; executes the effects of `dispatcher`
//! - `job_master`: starts and finalizes job masters on blocking threads, and provides their services
//! - `event`: the main thread's events; `masters`, each with a `fence`; `connections` to TaskManagers;
//!   `io_executor`: threads for blocking work; `store`: the leader's ZooKeeper writes
//! - `dispatcher`: the state machine of jobs and TaskManagers (no I/O from here on)
//! - `job`: one job and its phases
//! - `slot_manager`: available TaskManagers and their slots

pub(super) mod connections;
pub(super) mod depose;
pub(super) mod dispatcher;
mod endpoint_check;
pub(super) mod event;
pub(super) mod fence;
pub(super) mod io_executor;
pub(super) mod job;
pub(super) mod job_master;
pub(super) mod main_thread;
pub(super) mod masters;
pub(super) mod orphaned_queries;
pub(super) mod overview;
pub(super) mod slot_manager;
pub(super) mod standby;
pub(super) mod state;
pub(super) mod store;
pub(super) mod watches;
