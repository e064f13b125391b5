//! Connectors for relational databases (the Cargo feature `db`).
//!
//! - [`jdbc`]: the `jdbc` connector and catalog, for PostgreSQL and MySQL
//! - [`postgres`], [`mysql`]: a CDC connector for each database
//! - [`cdc`]: what the two CDC connectors share
//! - [`values`]: the conversions of values that both databases share
//!
//! The wire protocol clients are in [`streamkeeper_db_client`].

mod cdc;
pub(crate) mod jdbc;
pub(crate) mod mysql;
pub(crate) mod postgres;
mod values;

pub(crate) use cdc::align_checkpoints;
use streamkeeper_db_client::{DatabaseError, TargetServerType};
