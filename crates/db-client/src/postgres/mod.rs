//! A PostgreSQL client, used by the `jdbc` and `postgres-cdc` connectors.
//!
//! - `address`: connection settings from a JDBC URL
//! - `tls`: TLS settings
//! - `codes`: which errors can be retried
//! - `connection`: statements, `COPY`, and streaming from a replication slot
//! - `names`: quoting of identifiers and literals

mod address;
mod codes;
mod connection;
mod names;
mod tls;

pub use address::{APPLICATION_NAME, Address};
pub use connection::Connection;
pub use names::{literal, quoted};
pub use tls::Tls;
