//! The jobs of pipeline files, which mirror databases.
//!
//! - `supervisor`: follows their sources; `status`: what it observes of a job; `registry`: the state that checks share
//! - [`embedded`]: what a process needs that runs one pipeline on a cluster of its own
//! - [`abandoned`]: the checkpoints of such a cluster after it has ended

pub mod abandoned;
pub mod embedded;
pub(super) mod registry;
pub(crate) mod status;
pub(crate) mod supervisor;
