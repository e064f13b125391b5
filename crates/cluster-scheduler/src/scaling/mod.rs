//! Decides the parallelism of elastic jobs. Everything here is pure; `jobmanager/leader/dispatcher/scaling.rs`
//! supplies the inputs, and the dispatcher's ordinary rescale applies the result.
//!
//! The autoscaler turns load into the parallelism that a job needs, which is its upper bound. The adaptive
//! scheduler turns bounds and free slots into the parallelism that the job gets.
//!
//! - `settings`: the typed configuration
//! - `adaptive`: the adaptive scheduler, and the slot shares of reactive jobs
//! - `autoscaler`: the autoscaler; `load`: its metric samples, and the load computed from them

pub mod adaptive;
pub mod autoscaler;
pub mod load;
pub mod operators;
pub mod settings;
#[cfg(test)]
mod simulation;
