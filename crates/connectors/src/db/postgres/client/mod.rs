//! A client of PostgreSQL: for tables (`jdbc`) and for their log (`postgres-cdc`).
//!
//! - `address`: where a server is, who asks, and how; from a JDBC URL
//! - `tls`: whom to trust
//! - `codes`: what an error asks for
//! - `connection`: statements, `COPY`, and the stream of a replication slot
//! - `names`: names and values in SQL

mod address;
mod codes;
mod connection;
mod names;
mod tls;

pub(crate) use address::Address;
pub(crate) use connection::Connection;
pub(crate) use names::{literal, quoted};
pub(crate) use tls::Tls;
