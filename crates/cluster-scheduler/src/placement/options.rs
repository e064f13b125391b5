//! The settings of placement, and the names by which it identifies TaskManagers.

use std::time::Duration;

/// The `taskmanager.resource-id` of a TaskManager that sets none. It identifies no particular host.
pub const DEFAULT_RESOURCE_ID: &str = "taskmanager";

/// The key of the zone label in a TaskManager's document.
pub const ZONE_KEY: &str = "zone";

/// A JobManager's settings for load balancing and the blocklist.
#[derive(Debug, Clone)]
pub struct PlacementOptions {
    /// `streamkeeper.load-balancing.enabled`.
    pub balances_load: bool,
    /// Whether `taskmanager.load-balance.mode` asks to spread each job from its start.
    pub spreads_slots: bool,
    /// `streamkeeper.blocklist.max-failures`; 0 disables the blocklist.
    pub max_failures: usize,
    /// `streamkeeper.blocklist.timeout`.
    pub block_timeout: Duration,
}

impl Default for PlacementOptions {
    fn default() -> Self {
        Self {
            balances_load: true,
            spreads_slots: false,
            max_failures: 3,
            block_timeout: Duration::from_secs(600),
        }
    }
}

/// The `taskmanager.resource-id` in a TaskManager's id, if one was set. It stays the same across restarts.
pub fn resource_id(worker: &str) -> Option<&str> {
    worker.rsplit_once('-').map(|(name, _incarnation)| name).filter(|name| *name != DEFAULT_RESOURCE_ID)
}
