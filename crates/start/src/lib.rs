//! Decides how a job may start, from what its previous version has written to each sink.
//!
//! - [`findings`]: what the sinks' servers and the restored state show
//! - [`decision`]: the pure decision, which every interface calls; [`sink_change`]: its verdict on one sink
//! - [`launch`]: starts a job without a cluster

pub mod decision;
pub mod findings;
pub mod launch;
mod local_decision;
pub mod sink_change;
