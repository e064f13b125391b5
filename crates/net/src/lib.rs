//! Networking that Streamkeeper's servers (the keeper and the cluster) share, and its HTTP clients.
//!
//! - [`http`]: serving HTTP connections; `connection_limit`: the connection limit and eviction (pure)
//! - [`client`]: an HTTP client with connection pooling; [`blocking`]: the same for threads without a runtime
//! - `connector`: opens the HTTP client's connections
//! - [`transfer`]: streaming bodies that are too large for memory
//! - [`response`]: responses, and whether to retry; `backoff`: the delays between retries
//! - [`delivery`]: delivers messages to a user's endpoint, for alerts and the `http` sink
//! - `failure`: which failures of external services are transient
//! - [`form`]: percent-encoding for URLs and forms
//! - [`proxy`]: the proxy variables of the environment
//! - [`stream`]: blocking plaintext or TLS connections; `liveness`: detects silently dropped connections
//! - [`endpoints`]: the services that each job connects to, and those that seem unreachable
//! - [`duplex_tls`]: a TLS session with a reader thread and a writer thread
//! - [`cross_origin`]: protection against cross-origin requests from browsers
//! - [`certificates`]: TLS certificate verification and presentation; [`crypto`]: the algorithms of TLS
//! - `reserved_port`: keeps a port free for a child process
//! - `scram`: SCRAM authentication, for clients and servers

pub mod backoff;
pub mod blocking;
pub mod certificates;
pub mod client;
mod connection_limit;
mod connector;
pub mod cross_origin;
pub mod crypto;
pub mod delivery;
pub mod duplex_tls;
pub mod endpoints;
pub mod failure;
pub mod form;
pub mod http;
pub mod liveness;
pub mod proxy;
pub mod reserved_port;
pub mod response;
pub mod scram;
pub mod stream;
pub mod transfer;
