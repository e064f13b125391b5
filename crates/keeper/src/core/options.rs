//! The part of the configuration that the server core uses.

use super::{ConnectionThrottle, Limits, PrepOptions};
use crate::access::Access;

/// The configuration of the server core.
#[derive(Debug, Clone)]
pub struct CoreOptions {
    /// The server's id, which is the top byte of its session ids.
    pub server_id: i64,
    /// The unit of session timeouts, in ms.
    pub tick_ms: i32,
    /// The minimum session timeout, in ms.
    pub min_session_timeout_ms: i32,
    /// The maximum session timeout, in ms.
    pub max_session_timeout_ms: i32,
    /// The interval between checks for removable containers and TTL nodes, in ms.
    pub container_check_interval_ms: i64,
    /// The maximum number of containers and TTL nodes removed per minute.
    pub container_max_per_minute: usize,
    /// The age at which a container that never had a child is removed, in ms. 0 disables this.
    pub container_max_never_used_ms: i64,
    /// The number of pending requests at which a client is backpressured. If the server's total reaches this
    /// number, every client with a pending request is backpressured.
    pub max_outstanding: usize,
    /// The size of queued reads and unsent responses at which a client is backpressured.
    pub max_queued_bytes: usize,
    /// The memory limits.
    pub limits: Limits,
    /// The rate limit for new sessions.
    pub connection_throttle: ConnectionThrottle,
    /// Whether new sessions are local to their ensemble member (`localSessionsEnabled`).
    pub local_sessions: bool,
    /// Whether a local session becomes global when it creates an ephemeral (`localSessionsUpgradingEnabled`).
    pub upgrade_sessions: bool,
    /// Whether a leaderless server serves read-only clients (`readonlymode.enabled`).
    pub read_only_mode: bool,
    /// Whether a leader serves clients (`leaderServes`).
    pub leader_serves: bool,
    /// The minimum number of voters after a reconfiguration: 2, or 1 with `standaloneEnabled=false`.
    pub min_voters: usize,
    /// Whether changes are written to the audit log (`audit.enable`).
    pub audit: bool,
    /// The request validation settings.
    pub prep: PrepOptions,
    /// The access control settings.
    pub access: Access,
    /// The client authentication settings.
    pub authentication: crate::authentication::Authentication,
}

impl Default for CoreOptions {
    /// The options that result from an empty configuration.
    fn default() -> Self {
        CoreOptions {
            // A standalone Apache server also prefixes its session ids with 1.
            server_id: 1,
            tick_ms: 3000,
            min_session_timeout_ms: 6000,
            max_session_timeout_ms: 60_000,
            container_check_interval_ms: 60_000,
            container_max_per_minute: 10_000,
            container_max_never_used_ms: 0,
            max_outstanding: 1000,
            max_queued_bytes: 16 << 20,
            limits: Limits::default(),
            connection_throttle: ConnectionThrottle::default(),
            local_sessions: false,
            upgrade_sessions: false,
            read_only_mode: false,
            leader_serves: true,
            min_voters: 2,
            audit: false,
            prep: PrepOptions { digest: true, close_session_paths: true, ..PrepOptions::default() },
            access: Access::default(),
            authentication: crate::authentication::Authentication::default(),
        }
    }
}
