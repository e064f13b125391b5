//! Runs scripts on a Flink cluster through its SQL Gateway: `run --target` and `compare`.
//!
//! - `options`, `script`: translate a script for Flink (no I/O)
//! - `response`: parses gateway responses into batches and errors (no I/O)
//! - `http`, `gateway`: the HTTP client, and a gateway session
//! - `session`: a script's Flink session, paired with a local session that analyzes the script
//! - `submit`: `run --target`
//! - `compare`: runs a script on both engines. `queries` and `plan` select what is compared, `rows`
//!   materializes results, `difference` compares them, and `report` prints the outcome

mod compare;
mod difference;
mod gateway;
mod http;
mod options;
mod plan;
mod queries;
mod report;
mod response;
mod rows;
mod script;
mod session;
mod submit;

pub(crate) use self::compare::{CompareArgs, compare};
pub(crate) use self::options::{LIBRARY_CLUSTER_PATH, LIBRARY_QUORUM};
pub(crate) use self::submit::{Submission, submit};
