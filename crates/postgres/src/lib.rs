//! A PostgreSQL wire protocol frontend for Streamkeeper SQL: a [`Server`] with one thread per client, backed
//! by a [`Cluster`].
//!
//! A query runs in one of three ways. A small read of one table runs on the connection's thread, from a cached plan. A system
//! catalog query is executed by `streamkeeper-pg-catalog`. Any other query is planned in the PostgreSQL
//! dialect and runs as a job in this process. Views use that dialect too, and other statements are Flink SQL.
//! Each layer depends only on those below it:
//!
//! - `server`: the listener; `login`: TLS and SCRAM authentication
//! - `connection`: the simple and the extended query protocol
//! - `session`: statement execution, transactions, settings and cursors; `statement`: prepared statements
//! - `rows`: sending results; `subscribe`: changelogs; `preview`: samples of unbounded sources
//! - `read_cache`: the plans of reads that need no job; `query`: queries that run as jobs
//! - `position`: the positions from which subscriptions resume (no I/O)
//! - `template`: the values of parameters; `literals`: turns literals into parameters (no I/O)
//! - `clients`: the connection limit and cancellation; `query_limit`: admission control; `interrupt`: ending a
//!   statement early
//! - `names`: folds and resolves the names in a statement (no I/O)
//! - `tables`: the catalog as PostgreSQL clients see it; `engine`: the interfaces to the cluster
//! - `wire`: message framing
//! - `client_encoding`, `column`, `command`, `copy`, `explain`, `lexer`, `settings`, `values`, `error`: no I/O

mod client_encoding;
mod clients;
pub mod column;
mod command;
mod connection;
pub mod copy;
mod engine;
pub mod error;
pub mod explain;
mod interrupt;
pub mod lexer;
pub mod literals;
mod login;
mod names;
mod position;
mod preview;
mod query;
mod query_limit;
mod read_cache;
mod rows;
mod server;
mod session;
mod settings;
mod statement;
mod subscribe;
mod tables;
mod template;
mod values;
mod wire;

pub use rustls::ServerConfig;
pub use rustls::pki_types::CertificateDer;
pub use sqlparser::ast::{Ident, ObjectName};
pub use streamkeeper_pg_catalog::Error;

pub use self::engine::{AuthMethod, Cluster, Engine, StatementOutput};
pub use self::engine::{Role, StagedDdl};
pub use self::error::{of_coded, of_sql};
pub use self::server::{Limits, Server};
pub use self::tables::{RelationCache, Tables};
