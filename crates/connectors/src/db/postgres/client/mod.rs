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

pub(crate) use address::Address;
pub(crate) use connection::Connection;
pub(crate) use names::{literal, quoted};
pub(crate) use tls::Tls;
