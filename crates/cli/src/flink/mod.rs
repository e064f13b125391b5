//! Scripts on a Flink cluster, through its SQL Gateway: `run --target`, and `compare`.
//!
//! - `options`, `script`: what is in a script, as Flink is given it; pure
//! - `json`, `response`: what the gateway answers, as batches and causes; pure
//! - `http`, `gateway`: requests, and a session
//! - `session`: a script's session there, beside one here that knows what the script means
//! - `submit`: `run --target`
//! - `compare`: a script there and here. `queries` and `plan`: what of it is compared; `rows`: until they are final; `difference`: of two
//!   results; `report`: what a person is told

mod compare;
mod difference;
mod gateway;
mod http;
mod json;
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
pub(crate) use self::submit::{Submission, submit};
