//! A client of MySQL and MariaDB, for tables (`jdbc`) and for their log (`mysql-cdc`).
//!
//! - `address`: where a server is, who asks, and how; from a JDBC URL
//! - `codes`: what an error asks for
//! - `packet`: messages of the protocol, and what is in them
//! - `login`: proofs of a password
//! - `connection`: statements and their rows, and the events of the log

mod address;
mod codes;
mod connection;
mod login;
mod packet;

pub(crate) use address::Address;
pub(crate) use connection::{Connection, Value};
pub(crate) use packet::Reader;
