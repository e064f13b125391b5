//! The part of the configuration that the server core uses.

use super::{ConnectionThrottle, Limits, PrepOptions};
use crate::access::Access;

/// The configuration of the server core.
#[derive(Debug, Clone)]
pub struct CoreOptions {
    /// The server's number, which begins its sessions' ids.
    pub server_id: i64,
    /// The unit of session timeouts, in ms.
    pub tick_ms: i32,
    /// Bounds of session timeouts, in ms.
    pub min_session_timeout_ms: i32,
    /// See `min_session_timeout_ms`.
    pub max_session_timeout_ms: i32,
    /// How often containers and TTL nodes are looked at, in ms.
    pub container_check_interval_ms: i64,
    /// How many of them go a minute at most.
    pub container_max_per_minute: usize,
    /// After how long a container goes that never had a child, in ms; 0: never.
    pub container_max_never_used_ms: i64,
    /// A client with this many unanswered requests is not read from; nor, when all together have so many, is a client that has any.
    pub max_outstanding: usize,
    /// A client with this many bytes of reads behind its own writes, or of answers that it does not take, is not read from.
    pub max_queued_bytes: usize,
    /// Limits of memory.
    pub limits: Limits,
    /// How fast sessions may come.
    pub connection_throttle: ConnectionThrottle,
    /// Whether a new session is known to its server alone (`localSessionsEnabled`), in an ensemble.
    pub local_sessions: bool,
    /// Whether such a session becomes one like others when it needs to (`localSessionsUpgradingEnabled`).
    pub upgrade_sessions: bool,
    /// Whether a server without a leader serves those who only want to read (`readonlymode.enabled`).
    pub read_only_mode: bool,
    /// Whether a leader serves clients (`leaderServes`).
    pub leader_serves: bool,
    /// So many voters must be left when the members change: 2, or 1 with `standaloneEnabled=false`.
    pub min_voters: usize,
    /// Whether changes are written to the audit log (`audit.enable`).
    pub audit: bool,
    /// Settings of requests.
    pub prep: PrepOptions,
    /// Settings of permissions.
    pub access: Access,
    /// How clients prove who they are.
    pub authentication: crate::authentication::Authentication,
}

impl Default for CoreOptions {
    /// What a configuration comes to in which nothing is set.
    fn default() -> Self {
        CoreOptions {
            // A standalone server of Apache's begins its sessions' ids with 1 as well.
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
