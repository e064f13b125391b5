//! MySQL and MariaDB: a wire protocol [`client`], its [`values`], and the `mysql-cdc` connector ([`cdc`]).

pub(crate) mod cdc;
pub(super) mod values;

pub(super) use streamkeeper_db_client::mysql as client;
