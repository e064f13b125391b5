//! The interfaces that users of the runtime implement.
//!
//! - [`operator`], with its [`side_output`]s
//! - [`source`]; [`kafka_successor`]: a source that continues from a Flink savepoint
//! - [`shared_source`]: a source of several tables
//! - [`sink`], with its [`committer`]; [`results`]: the sink from which a client fetches rows
//! - [`bad_rows`]: where all of them report rows that they cannot process
//! - [`cleanup`]: ends what replaced tasks hold in an external system
//! - [`fencing`]: how sources and sinks stop a replaced task; [`rewrite`]: repairs the keys that it has overwritten
//! - [`interrupt`]: cancellation in the middle of a long step
//! - [`node`]: any of them with a uid and a name

pub mod bad_rows;
pub mod cleanup;
pub(crate) mod committer;
pub mod fencing;
pub mod interrupt;
pub mod kafka_successor;
pub mod node;
pub mod operator;
pub mod results;
pub mod rewrite;
pub mod shared_source;
pub mod side_output;
pub mod sink;
pub mod source;
