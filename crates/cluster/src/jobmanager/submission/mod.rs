//! Completes and checks a job's spec before it is stored.
//!
//! - `submit`: the steps of a submission
//! - `default_interval`, `key_groups`: the settings that a submission fixes; `files`: the job's files
//! - `names`: finds a job by its name; `claims`: what no two live jobs may share; `ended_claims`: the claims
//!   of ended jobs
//! - `restore_refusals`: why a job cannot restore a state

pub(super) mod claims;
pub(super) mod default_interval;
pub(super) mod ended_claims;
pub(super) mod files;
pub(super) mod key_groups;
pub(super) mod names;
pub(super) mod restore_refusals;
pub(super) mod submit;
