//! The time zone that relates a `timestamp` to a TIMESTAMP, and a `datetime` to a TIMESTAMP_LTZ. It is the
//! configured zone, or else the server's.
//!
//! A JDBC session stays in the server's zone, on which defaults, triggers and views depend. But a zone with
//! daylight saving time has no literal for some instants. So a session that sends instants uses the zone's
//! *current offset*, and its literals add that offset.

use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::{Limit, WarningKind};
use streamkeeper_types::schema::{Field, TypeKind};
use streamkeeper_types::text::time::DAY_MS;
use streamkeeper_types::zone::Zone;

use super::kind::Kind;
use crate::db::mysql::client::Address;
use crate::db::values::Moment;

/// The user variable with the zone that a session had before it fixed its offset.
pub(crate) const ZONE_VARIABLE: &str = "@streamkeeper_zone";
/// The user variable with a session's fixed offset, in minutes.
pub(super) const OFFSET_VARIABLE: &str = "@streamkeeper_offset";
/// The highest offset that MariaDB accepts.
const MAX_OFFSET_MINUTES: i32 = 13 * 60;

/// The zone of `serverTimezone` in the URL from which `address` was parsed. `local` is the zone for the value
/// `LOCAL`. An unknown zone remains among the address's ignored parameters.
pub(crate) fn take_from_url(url: &str, address: &mut Address, local: Zone) -> Option<Zone> {
    let (parameter, name) = Address::time_zone_parameter(url)?;
    let zone = match name.to_ascii_uppercase().as_str() {
        "SERVER" => None,
        "LOCAL" => Some(local),
        _ => {
            // An unescaped `+` is decoded as a space.
            let name = name.replace(' ', "+");
            let by_short_id = || Some(Zone::of_any(&name)).filter(|zone| *zone != Zone::UTC);
            Some(name.parse().ok().or_else(by_short_id)?)
        }
    };
    address.ignored.retain(|ignored| *ignored != parameter);
    zone
}

fn format_offset(minutes: i32) -> String {
    let sign = if minutes < 0 { '-' } else { '+' };
    format!("{sign}{:02}:{:02}", minutes.unsigned_abs() / 60, minutes.unsigned_abs() % 60)
}

/// A server's time zone.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ServerZone {
    pub(crate) zone: Zone,
    /// Whether `zone` is only the current offset. A server does not name the zone that it takes from its host.
    pub(crate) is_approximate: bool,
    offset_minutes: i32,
}

impl ServerZone {
    /// The query that describes the zone in a variable.
    pub(crate) fn query(variable: &str) -> String {
        format!(
            "SELECT {variable}, @@system_time_zone, \
             TIMESTAMPDIFF(MINUTE, UTC_TIMESTAMP(), CONVERT_TZ(UTC_TIMESTAMP(), '+00:00', {variable}))"
        )
    }

    /// Parses the result of [`Self::query`].
    pub(crate) fn parse(row: &[String]) -> Option<Self> {
        let [name, system_name, minutes] = row else { return None };
        let offset_minutes = minutes.parse().ok()?;
        let name = if name == "SYSTEM" && system_name == "UTC" { system_name } else { name };
        if let Ok(zone) = name.parse() {
            return Some(Self { zone, is_approximate: false, offset_minutes });
        }
        Some(Self { zone: format_offset(offset_minutes).parse().ok()?, is_approximate: true, offset_minutes })
    }

    /// The statement that sets the session's zone to the current offset.
    pub(crate) fn fix_offset_sql(self) -> String {
        let minutes = self.offset_minutes.min(MAX_OFFSET_MINUTES);
        format!("SET time_zone = '{}', {OFFSET_VARIABLE} = {minutes}", format_offset(minutes))
    }

    /// Rejects a conversion of the times of `subject` in a zone whose rules are unknown. `option` names the zone.
    pub(crate) fn require_rules(self, subject: &str, option: &str) -> Result<(), String> {
        if !self.is_approximate {
            return Ok(());
        }
        Err(format!(
            "the times of {subject} depend on the server's time zone, but it reports only its current offset {}, \
             without daylight saving time: set {option} to the zone's name, such as Europe/Berlin",
            format_offset(self.offset_minutes)
        ))
    }
}

/// How a JDBC session treats times.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TimeRules {
    /// The zone of `serverTimezone`.
    pub(crate) configured: Option<Zone>,
    pub(crate) server: ServerZone,
    /// Whether the session fixes its offset before it sends a literal for a `timestamp`.
    pub(crate) fixes_offset: bool,
    /// Whether the server rounds excess fractional digits, instead of truncating them.
    pub(crate) rounds: bool,
}

impl TimeRules {
    pub(crate) fn zone(self) -> Zone {
        self.configured.unwrap_or(self.server.zone)
    }

    /// Whether only the server knows the zone's rules.
    pub(crate) fn is_approximate(self) -> bool {
        self.configured.is_none() && self.server.is_approximate
    }

    /// Rejects a local time as TIMESTAMP_LTZ if the zone's rules are unknown.
    pub(crate) fn require_rules(self, table: &str, field: &Field, kind: &Kind) -> Result<(), String> {
        let is_instant = matches!(field.data_type.kind, TypeKind::TimestampLtz(_));
        if is_instant && matches!(kind, Kind::Date | Kind::DateTime) && self.configured.is_none() {
            let subject = format!("column `{}` of table {table}", field.name);
            self.server.require_rules(&subject, "serverTimezone in the URL")?;
        }
        Ok(())
    }

    /// Warns if a `timestamp` column is read as a local time in another zone than the server's.
    pub(crate) fn check_column(self, table: &str, field: &Field, kind: &Kind) {
        let now_ms = chrono::Utc::now().timestamp_millis();
        if let Some(zone) = self.configured
            && *kind == Kind::Timestamp
            && !matches!(field.data_type.kind, TypeKind::TimestampLtz(_))
            && zone.offset_ms(now_ms) != self.server.zone.offset_ms(now_ms)
        {
            notice::warn(
                WarningKind::Limit(Limit::DeclaredType),
                format_args!(
                    "column `{}` of table {table} has local times in {zone}, as serverTimezone says, but the server's \
                     zone is {}. Remove that parameter, or declare the column as TIMESTAMP_LTZ",
                    field.name, self.server.zone
                ),
            );
        }
    }

    /// The local times between which a column of this kind has an instant, for a session in the server's zone.
    pub(crate) fn local_bounds(self, kind: &Kind, utc: Moment) -> [Moment; 2] {
        let is_compared_by_server = *kind == Kind::Timestamp;
        let zone = if is_compared_by_server { self.server.zone } else { self.zone() };
        let is_near_transition =
            zone.offset_ms(utc.millis() - DAY_MS) != zone.offset_ms(utc.millis() + DAY_MS);
        let is_uncertain = is_near_transition || (is_compared_by_server && self.server.is_approximate);

        let margin_ms = if is_uncertain { DAY_MS } else { 0 };
        [-margin_ms, margin_ms + 1].map(|millis| utc.to_local(zone).plus_millis(millis))
    }
}
