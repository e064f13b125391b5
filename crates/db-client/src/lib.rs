//! Blocking wire protocol clients for [`postgres`] and [`mysql`], used by the `jdbc` and CDC connectors.
//!
//! The clients share JDBC URLs (`url`), error classification (`failure`), failover between servers (`hosts`)
//! and connection setup (`socket`).

mod failure;
mod hosts;
pub mod mysql;
pub mod postgres;
mod socket;
mod url;

pub use failure::DatabaseError;
pub(crate) use failure::ErrorRecovery;
pub use hosts::TargetServerType;
pub use socket::AbortHandle;
use url::JdbcUrl;
