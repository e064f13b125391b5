//! The survey: a check of which JobManagers this TaskManager can reach. It runs when this or another
//! TaskManager cannot reach the leader.

use std::thread;

use streamkeeper_coordination::Cluster;
use streamkeeper_zookeeper::block_on;

use crate::leader_report::Reachability;
use crate::rpc::server::responds_to_handshake;
use crate::rpc::stream::RpcTls;

/// A survey starts once connecting has failed for this long. If the leader has died, a standby becomes the
/// leader within this time.
const CONNECT_GRACE_MS: u64 = 2_000;

/// The minimum time between two surveys.
const INTERVAL_MS: u64 = 2_000;

/// A connected TaskManager withdraws its report when the leader has not requested a survey for this long.
const REPORT_TTL_MS: u64 = 10_000;

/// Maximum number of standbys that are probed.
const MAX_STANDBYS: usize = 8;

/// Decides when to survey. Times are milliseconds of a monotonic clock.
#[derive(Debug, Default)]
pub(super) struct SurveySchedule {
    /// The epoch of the leader that the TaskManager is connecting to, and the time of its first attempt.
    connecting: Option<(u64, u64)>,
    is_running: bool,
    finished_at: Option<u64>,
}

impl SurveySchedule {
    pub(super) fn on_connecting(&mut self, epoch: u64, now: u64) {
        if self.connecting.is_none_or(|(connecting_epoch, _)| connecting_epoch != epoch) {
            self.connecting = Some((epoch, now));
        }
    }

    pub(super) fn on_connected(&mut self) {
        self.connecting = None;
    }

    /// Returns whether a survey may start now, and if so records that it runs.
    pub(super) fn try_start(&mut self, now: u64) -> bool {
        let is_early = self.connecting.is_some_and(|(_, since)| now < since + CONNECT_GRACE_MS)
            || self.finished_at.is_some_and(|at| now < at + INTERVAL_MS);
        !is_early && !std::mem::replace(&mut self.is_running, true)
    }

    pub(super) fn on_finished(&mut self, now: u64) {
        self.is_running = false;
        self.finished_at = Some(now);
    }

    pub(super) fn is_report_stale(&self, now: u64) -> bool {
        self.finished_at.is_some_and(|at| now >= at + REPORT_TTL_MS)
    }
}

/// Probes the leader and the standbys concurrently, and blocks. Returns `None` if ZooKeeper is unreachable.
pub(super) fn survey(
    cluster: &Cluster,
    tls: &RpcTls,
    epoch: u64,
    leader_address: &str,
) -> Option<Reachability> {
    let candidates = block_on(cluster.candidates()).ok()?;
    let standbys = candidates.into_iter().filter(|candidate| candidate.rpc_address != leader_address);
    thread::scope(|scope| {
        let mut probes = Vec::new();
        for standby in standbys.take(MAX_STANDBYS) {
            let probe = move || responds_to_handshake(&standby.rpc_address, tls).then_some(standby.id);
            probes.push(thread::Builder::new().name("survey".into()).spawn_scoped(scope, probe).ok()?);
        }

        let reaches_leader = responds_to_handshake(leader_address, tls);
        let standbys = probes.into_iter().filter_map(|probe| probe.join().ok()?).collect();
        Some(Reachability { epoch, reaches_leader, standbys })
    })
}
