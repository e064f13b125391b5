//! The AdminServer: ZooKeeper's commands over HTTP, with the same names and fields, and the Prometheus
//! endpoint.
//!
//! - [`commands`]: builds each command's JSON response, independently of HTTP
//! - `ensemble`: the commands that report on the ensemble
//! - `http`: the HTTP server, including `snapshot` and `restore`
//! - `login`: authorization for `snapshot` and `restore`

pub mod commands;
mod ensemble;
mod http;
mod json;
mod login;

pub(crate) use http::serve_admin;
pub use http::{AdminOptions, HttpServer, MetricsOptions, serve_metrics};
