//! A MySQL and MariaDB client, used by the `jdbc` and `mysql-cdc` connectors.
//!
//! - `address`: connection settings from a JDBC URL
//! - `codes`: which errors can be retried
//! - `packet`: packet framing and decoding
//! - `login`: authentication plugins
//! - `connection`: statements, result rows and binlog events

mod address;
mod codes;
mod connection;
mod login;
mod packet;

pub use address::Address;
pub use connection::{Connection, REPLICA_SETTINGS, Value};
pub use packet::{MAX_EVENT_BYTES, Reader};
