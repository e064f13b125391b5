//! How clients and standbys wait for a request that changes something.
//!
//! Such a request may plan a job several times, which can start JVMs and install packages. A short timeout
//! would abandon work that then succeeds, and a long one alone would hide a frozen leader. The caller
//! therefore waits for as long as the server responds to probes, with any status.

use std::time::Duration;

/// The limit for a server that keeps responding to probes. It exceeds the planning timeout several times.
pub const TIMEOUT: Duration = Duration::from_secs(300);

/// The time before each probe.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(20);

/// The timeout of one probe.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// This endpoint needs no credentials, and does not queue behind other requests.
pub const PROBE_PATH: &str = super::LIVENESS_PATH;
