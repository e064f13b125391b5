//! PostgreSQL: a wire protocol [`client`], its [`values`], and the `postgres-cdc` connector ([`cdc`]).

pub mod cdc;
pub(super) mod values;

pub(super) use streamkeeper_db_client::postgres as client;
