//! Checks that the server's settings let the outputs equal their tables. The same checks run at each connection,
//! in each startup mode, and periodically while the binlog is read.

use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::text::time::DAY_MS;
use streamkeeper_types::zone::Zone;

use super::Settings;
use super::layout::Kind;
use super::pattern::Pattern;
use super::progress::{Progress, Tables, quoted};
use super::server::Server;
use super::statements::Catalog;
use crate::db::mysql::values::zone::ServerZone;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The required values of server variables, where the server has them.
const REQUIRED_VARIABLES: [(&str, &str); 4] = [
    ("log_bin", "ON"),
    ("binlog_format", "ROW"),
    ("binlog_row_image", "FULL"),
    ("binlog_row_value_options", ""),
];

/// The server's settings that must not change while an output is read.
pub(super) struct ServerState {
    pub(super) zone: ServerZone,
    /// MariaDB's `gtid_slave_pos`: the last transactions that it has applied as a replica.
    applied_gtids: String,
    logs_applied_changes: bool,
}

impl ServerState {
    /// The current value for [`Progress::replica_position`].
    pub(super) fn replica_position(&self) -> Option<String> {
        (!self.logs_applied_changes).then(|| self.applied_gtids.clone())
    }
}

/// Rejects a server whose binlog lacks changes of the tables that match `patterns`, if the binlog is read at all.
pub(super) fn check_server<'a>(
    patterns: impl Iterator<Item = &'a Pattern> + Clone,
    reads_binlog: bool,
    server: &mut Server,
) -> OperatorResult<ServerState> {
    let logs_applied_changes =
        ["log_slave_updates", "log_replica_updates"].iter().all(|name| server.variable(name) != "OFF");
    if reads_binlog {
        check_variables(server)?;
        check_filters(patterns, server)?;
        if !logs_applied_changes {
            check_not_replicating(server)?;
        }
    }

    let row: [String; 3] =
        server.query_row("cannot query the time zone", &ServerZone::query("@@global.time_zone"))?;
    let zone = ServerZone::parse(&row)
        .ok_or_else(|| server.fatal_error(format!("unknown server time zone {}", row[0])))?;
    let applied_gtids = if reads_binlog && server.is_mariadb() {
        let [gtids] =
            server.query_row("cannot query the replication status", "SELECT @@global.gtid_slave_pos")?;
        gtids
    } else {
        String::new()
    };
    Ok(ServerState { zone, applied_gtids, logs_applied_changes })
}

/// Runs [`check_server`] for the outputs of one reader.
pub(super) fn check_server_of(outputs: &[Settings], server: &mut Server) -> OperatorResult<ServerState> {
    let patterns = outputs.iter().map(|output| &output.spec.pattern);
    check_server(patterns, outputs[0].startup_mode.reads_binlog(), server)
}

fn check_variables(server: &Server) -> OperatorResult<()> {
    let is_wrong = |(name, value): &&(&str, &str)| !["", value].contains(&server.variable(name));
    let advice = |(name, value): &(&str, &str)| match *name {
        "log_bin" => "start it with --log-bin".to_owned(),
        _ => format!("run SET GLOBAL {name} = '{value}' (it is {})", server.variable(name)),
    };
    let advice: Vec<String> = REQUIRED_VARIABLES.iter().filter(is_wrong).map(advice).collect();
    if advice.is_empty() {
        return Ok(());
    }
    Err(server.fatal_error(format!(
        "the binlog settings do not support CDC: {}. Also add the settings to the server's configuration, and \
         reconnect the applications, because open sessions keep their old values",
        advice.join("; ")
    )))
}

/// Rejects a matching table in a database that the binlog excludes.
fn check_filters<'a>(
    patterns: impl Iterator<Item = &'a Pattern> + Clone,
    server: &mut Server,
) -> OperatorResult<()> {
    const WHAT: &str = "cannot list tables";

    let filter = server.binlog_filter()?;
    if filter.is_empty() {
        return Ok(());
    }
    for [database] in server.query_rows(WHAT, "SHOW DATABASES")? {
        if !filter.excludes(&database)
            || !patterns.clone().any(|pattern| pattern.database.is_match(&database))
        {
            continue;
        }
        for [table] in server.query_rows(WHAT, &format!("SHOW TABLES FROM {}", quoted(&database)))? {
            if patterns.clone().any(|pattern| pattern.matches_table(&database, &table)) {
                return Err(server.fatal_error(format!(
                    "table {database}.{table} is excluded from the binlog: change --binlog-do-db or --binlog-ignore-db"
                )));
            }
        }
    }
    Ok(())
}

fn check_not_replicating(server: &mut Server) -> OperatorResult<()> {
    const WHAT: &str = "cannot query the replication status";

    let is_replica = if server.is_mariadb() {
        // MariaDB's SHOW REPLICA STATUS needs a further privilege.
        let [_, count] = server.query_row(WHAT, "SHOW GLOBAL STATUS LIKE 'Slaves\\_running'")?;
        count != "0"
    } else {
        let query = if server.has_renamed_statements() { "SHOW REPLICA STATUS" } else { "SHOW SLAVE STATUS" };
        !server.query_rows::<0>(WHAT, query)?.is_empty()
    };

    if is_replica || server.variable("wsrep_on") == "ON" {
        return Err(server.fatal_error(
            "the server is a replica that does not write replicated changes to its binlog: start it with \
             --log-slave-updates, or read its primary. If it is no longer a replica, run STOP REPLICA and \
             RESET REPLICA ALL",
        ));
    }
    Ok(())
}

/// Whether two zones convert all values of `timestamp` alike, judging by one instant in each month.
fn have_same_offsets(one: Zone, other: Zone) -> bool {
    let mut instants = (0..i64::from(i32::MAX) * 1000).step_by(30 * DAY_MS as usize);
    one == other || instants.all(|millis| one.offset_ms(millis) == other.offset_ms(millis))
}

impl Settings {
    /// Checks that the server is still the one that `progress` assumes.
    pub(super) fn check_state(
        &self,
        progress: &Progress,
        state: &ServerState,
        server: &Server,
    ) -> OperatorResult<()> {
        if progress.server == server.identity()
            && progress.replica_position.as_ref().is_some_and(|position| *position != state.applied_gtids)
        {
            self.spec.divergence.report(
                "the server has applied changes as a replica, and without --log-slave-updates its binlog lacks them",
            )?;
        }

        // A job with the conversions of earlier releases retains the zone that it has started with.
        if self.zone.is_some() || self.spec.projection.rules.is_legacy() {
            return Ok(());
        }
        let is_same_zone = progress.zone.parse().is_ok_and(|zone| have_same_offsets(zone, state.zone.zone));
        if (is_same_zone && !state.zone.is_approximate) || !self.converts_times(&progress.tables) {
            return Ok(());
        }
        self.require_zone_rules(state, server)?;
        self.spec.divergence.report(format_args!(
            "the server's time zone has changed from {} to {}, and the times of {} depend on it",
            progress.zone, state.zone.zone, self.names
        ))
    }

    pub(super) fn require_zone_rules(&self, state: &ServerState, server: &Server) -> OperatorResult<()> {
        state.zone.require_rules(&self.names, "'server-time-zone'").map_err(|cause| server.fatal_error(cause))
    }

    /// Whether the output reads an instant as a local time, or the reverse.
    pub(super) fn converts_times(&self, tables: &Tables) -> bool {
        self.spec.projection.columns.iter().any(|field| {
            let is_instant = matches!(field.data_type.kind, TypeKind::TimestampLtz(_));
            tables.read.iter().any(|table| {
                match table.layout.column(&field.name).map(|column| &column.kind) {
                    Some(Kind::Timestamp) => {
                        !is_instant
                            && !self.spec.projection.rules.reads_timestamp_verbatim(&field.data_type.kind)
                    }
                    Some(Kind::Date | Kind::DateTime) => is_instant,
                    _ => false,
                }
            })
        })
    }
}
