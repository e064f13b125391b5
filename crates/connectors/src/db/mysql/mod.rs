//! MySQL and MariaDB: a wire protocol [`client`], and the `mysql-cdc` connector ([`cdc`]).

pub(crate) mod cdc;
pub(super) mod client;
