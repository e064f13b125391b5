//! PostgreSQL's protocol in front of Streamkeeper's SQL: a [`Server`] with a thread for each client, and a [`Cluster`] behind it.
//!
//! A query is a lookup by key, which asks one subtask of a materialized table; one of the catalog, which `streamkeeper-pg-catalog` answers; or a job in
//! this process, after it was translated to Flink SQL. All other statements are Flink's. Each line uses only lines below it:
//!
//! - `server`: the port, and how many come in; `login`: TLS and passwords, with `scram` (pure)
//! - `connection`: the simple and the extended protocol
//! - `session`: transactions, settings, cursors: what statements do; `statement`: what one is, once it is prepared
//! - `lookup`: queries by key; `query`: those that are jobs, with `places` for them; `translate`: PostgreSQL's SELECT as Flink's (pure)
//! - `rows`: a result on its way; `tables`: the catalog as PostgreSQL shows it; `engine`: what is asked of a cluster
//! - `wire`: frames; `command`, `lexer`, `settings`, `values`, `error`: pure

mod command;
mod connection;
mod engine;
mod error;
mod lexer;
mod login;
mod lookup;
mod places;
mod query;
mod rows;
mod scram;
mod server;
mod session;
mod settings;
mod statement;
mod tables;
mod translate;
mod values;
mod wire;

pub use rustls::ServerConfig;
pub use rustls::pki_types::CertificateDer;

pub use self::engine::{Cluster, Done, Engine, Login};
pub use self::error::{Error, of_message, of_sql};
pub use self::scram::Verifier;
pub use self::server::{Limits, Server};
pub use self::tables::Tables;

fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
