//! An HDFS client whose reads and writes survive the loss of DataNodes. It is internal to Streamkeeper.
//!
//! Hadoop's RPC, its authentication and its configuration files come from the crate `hadoop-native`.
//!
//! - `client`: the operations on paths
//! - `config`: Hadoop's properties
//! - `namenode`: NameNode calls, with failover
//! - `datanodes`: connections to DataNodes, and the list of failed ones
//! - `channel`, `sasl`, `packet`: the data transfer protocol's stream, handshake and packets
//! - `reader`: reads replicated, erasure-coded and open files
//! - `writer`: divides a new file into blocks
//! - `lease`: the NameNode calls for a file that is being written
//! - `pipeline`: sends one block through a chain of DataNodes
//! - `replicated`, `striped`: write one block or block group, and recover its pipelines
//! - `erasure`: the striped layout and its codecs (no I/O)
//! - `proto`: the protocols' messages
//! - `error`: error kinds and timeouts
//!
//! All futures need a Tokio runtime, and every wait has a timeout. Errors of the kinds `Other` and `TimedOut`
//! are transient.

mod channel;
mod client;
mod config;
mod datanodes;
mod erasure;
mod error;
mod lease;
mod namenode;
mod packet;
mod pipeline;
mod proto;
mod reader;
mod replicated;
mod sasl;
mod striped;
mod writer;

pub use self::{
    client::{Client, FileStatus},
    config::{Config, FileAccess, Keytab},
    reader::FileReader,
    writer::FileWriter,
};

/// A random number, for unique names and for jitter.
pub fn random_u64() -> u64 {
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), std::process::id())
}
