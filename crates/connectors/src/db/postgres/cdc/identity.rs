//! Verifies that the server and its timeline are still those recorded in the checkpoint. An LSN is meaningless
//! on another server.

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::Settings;
use super::pgoutput::{Lsn, lsn_of, shown};
use super::progress::Progress;
use crate::db::cdc::RESNAPSHOT;
use crate::db::postgres::client::Connection;

/// The oldest supported PostgreSQL version.
const OLDEST: u32 = 13;

/// A server's version and identity.
pub(super) struct Server {
    /// 15 of `15.4`.
    pub(super) version: u32,
    pub(super) origin: Option<WalOrigin>,
}

/// The system identifier and timeline that a WAL position belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WalOrigin {
    /// PostgreSQL's number for a database cluster and its standbys.
    system: String,
    /// Which one it is of the histories that the cluster has had: each promotion of a standby begins a new one.
    timeline: u32,
}

impl Settings {
    /// Asks a server who it is, and refuses one that is too old, or cannot be followed just now.
    pub(super) fn server(&self, connection: &mut Connection) -> OperatorResult<Server> {
        let failed = self.failed("cannot query the server version");
        let query = "SELECT current_setting('server_version_num'), current_setting('server_version'), pg_is_in_recovery()";
        let rows = connection.query(query).map_err(&failed)?;
        let text = |at: usize| rows.first().and_then(|row| row.get(at)?.as_deref()).unwrap_or_default();
        let version = text(0).parse::<u32>().unwrap_or_default() / 10_000;
        if version < OLDEST {
            return Err(self.fatal(format!(
                "the server is PostgreSQL {}, but 'postgres-cdc' requires {OLDEST} or later",
                text(1)
            )));
        }
        if text(2) == "t" {
            return Err(OperatorError::recoverable(format!(
                "{}: the server is a standby, but CDC requires a primary: set 'hostname' to the \
                 primary, or wait until this server is promoted",
                self.place()
            )));
        }
        let query = "SELECT system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8) FROM pg_control_system()";
        let failed = self.failed("cannot query the system identifier");
        let rows = match connection.query(query) {
            // Some servers let only administrators know. Then nobody notices another server.
            Err(failure) if failure.is("42501") => {
                connection.settle().map(|()| Vec::new()).map_err(failed)?
            }
            rows => rows.map_err(failed)?,
        };
        let origin = rows.into_iter().next().and_then(|row| {
            let mut row = row.into_iter().flatten();
            Some(WalOrigin { system: row.next()?, timeline: u32::from_str_radix(&row.next()?, 16).ok()? })
        });
        Ok(Server { version, origin })
    }

    /// Refuses to read on a log that is another one than what was read so far.
    pub(super) fn recognise(&self, server: &Server, progress: &mut Progress) -> OperatorResult<()> {
        if let (Some(known), Some(found)) = (&progress.origin, &server.origin) {
            if known.system != found.system {
                return Err(self.fatal(format!(
                    "this is not the database cluster that was read so far (its system identifier is \
                     {}, and was {}), so the changes since then are unknown. {RESNAPSHOT}",
                    found.system, known.system
                )));
            }
            if known.timeline != found.timeline {
                let parted = self.parted(known.timeline, found.timeline)?;
                if parted.is_none_or(|parted| parted < progress.next) {
                    let parted = parted.map_or_else(|| "an unknown LSN".to_owned(), shown);
                    return Err(self.fatal(format!(
                        "a standby was promoted that had the WAL only up to {parted}, but the job \
                         has read up to {}: the later changes do not exist on this server. {RESNAPSHOT}",
                        shown(progress.next)
                    )));
                }
            }
        }
        progress.origin = server.origin.clone().or_else(|| progress.origin.take());
        Ok(())
    }

    /// Where the histories of a cluster have parted.
    fn parted(&self, before: u32, now: u32) -> OperatorResult<Option<Lsn>> {
        let mut connection =
            Connection::open_replication(&self.address).map_err(self.failed("cannot connect"))?;
        let history = connection.query(&format!("TIMELINE_HISTORY {now}"));
        let history = history.map_err(self.failed("cannot query the timeline history"))?;
        Ok(history.first().and_then(|row| end_of(before, row.get(1)?.as_deref()?)))
    }
}

/// Where a timeline has ended, by the history of a later one: lines of a number, a place, and why.
fn end_of(timeline: u32, history: &str) -> Option<Lsn> {
    let timeline = timeline.to_string();
    history.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        (words.next() == Some(&timeline)).then(|| lsn_of(words.next()?))?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_says_where_timelines_have_ended() {
        let history = "1\t0/3000148\tno recovery target specified\n\n12\t1/A0\tbefore 2024-01-01\n";
        assert_eq!(end_of(1, history), Some(0x300_0148));
        assert_eq!(end_of(12, history), Some(0x1_0000_00A0));
        assert_eq!([end_of(2, history), end_of(1, "")], [None, None]);
    }
}
