//! Kerberos authentication for ZooKeeper, Kafka and HDFS.
//!
//! The system's MIT Kerberos library is loaded on first use, so the build needs neither it nor its headers. A
//! statically linked binary cannot load it, and returns an error that says so.
//!
//! - [`Login`]: a principal, and its keytab or ticket cache
//! - [`settings`]: Flink's `security.kerberos.*` keys, and the logins of this process
//! - [`jaas`]: the syntax of JAAS login configurations
//! - [`sasl`]: both sides of SASL GSSAPI
//! - `gssapi`: the library's functions; the only unsafe code

mod error;
#[allow(unsafe_code, reason = "calls a C library")]
mod gssapi;
pub mod jaas;
mod login;
pub mod sasl;
pub mod settings;

pub use error::{Error, ErrorKind, Result};
pub use login::{Login, Principal};
