//! Connectors for relational databases (the Cargo feature `db`).
//!
//! - [`jdbc`]: the `jdbc` connector and catalog, for PostgreSQL and MySQL
//! - [`postgres`], [`mysql`]: a CDC connector for each database
//! - [`cdc`]: what the two CDC connectors share; [`cdc_catalog`]: a database as a catalog of CDC tables
//! - [`values`]: the conversions of values that both databases share
//! - [`definition`]: a table's columns as SQL columns; [`references`]: the order of tables by their foreign keys
//! - [`identity`]: identifies a table at its server
//!
//! The wire protocol clients are in [`streamkeeper_db_client`].

mod cdc;
pub(crate) mod cdc_catalog;
mod definition;
mod identity;
pub(crate) mod jdbc;
pub(crate) mod mysql;
pub mod postgres;
mod references;
mod values;

pub(crate) use cdc::{align_checkpoints, copies};
use streamkeeper_db_client::{DatabaseError, TargetServerType};
