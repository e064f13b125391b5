//! Networking that Streamkeeper's servers (the keeper and the cluster) share, and its HTTP clients.
//!
//! - [`http`]: serving HTTP connections; `places`: the connection limit and eviction (pure)
//! - [`client`]: an HTTP client with connection pooling; [`blocking`]: the same for threads without a runtime
//! - [`transfer`]: streaming bodies that are too large for memory
//! - [`answer`]: responses, and whether to retry
//! - [`form`]: URL encoding of form values
//! - [`proxy`]: HTTP proxies
//! - [`stream`]: blocking plaintext or TLS connections
//! - [`pages`]: protection against cross-origin requests from browsers
//! - [`certificates`]: TLS certificate verification and presentation

pub mod answer;
pub mod blocking;
pub mod certificates;
pub mod client;
pub mod form;
pub mod http;
pub mod pages;
mod places;
pub mod proxy;
pub mod stream;
pub mod transfer;
