//! PostgreSQL: a wire protocol [`client`], its [`values`], and the `postgres-cdc` connector ([`cdc`]).
//! [`session_fence`] terminates the sessions of replaced attempts.

pub mod cdc;
pub(super) mod session_fence;
pub(super) mod values;

pub(super) use streamkeeper_db_client::postgres as client;
