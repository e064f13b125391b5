//! PostgreSQL's session settings (run-time parameters). Most have no effect, and exist so that clients can
//! set and read them. Performs no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_types::zone::Zone;

use crate::client_encoding::ClientEncoding;
use crate::error::{Result, error};
use crate::lexer::{self, Token, TokenKind};

const CLIENT_ENCODING: &str = "client_encoding";
pub(crate) const TIME_ZONE: &str = "timezone";
pub(crate) const SEARCH_PATH: &str = "search_path";
/// How long a query with LIMIT waits for the rows of an unbounded source.
pub(crate) const PREVIEW_TIMEOUT: &str = "streamkeeper.preview_timeout";
/// The setting that makes each commit run a FLUSH. It has RisingWave's name, because RisingWave scripts set
/// it.
pub(crate) const IMPLICIT_FLUSH: &str = "rw_implicit_flush";

/// Maximum number of settings that a session can change, including custom ones (with a dot in their name).
const MAX_SETTINGS: usize = 100;
/// Maximum size of a setting's name or value.
const MAX_SETTING_BYTES: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
enum AllowedValues {
    Anything,
    /// Only the default value.
    DefaultOnly,
}

use AllowedValues::{Anything, DefaultOnly};

/// Name, default value, allowed values, and whether changes are reported to the client.
const BUILT_IN_SETTINGS: &[(&str, &str, AllowedValues, bool)] = &[
    ("application_name", "", Anything, true),
    ("bytea_output", "hex", DefaultOnly, false),
    (CLIENT_ENCODING, "UTF8", Anything, true),
    ("client_min_messages", "notice", Anything, false),
    ("DateStyle", "ISO, MDY", DefaultOnly, true),
    ("default_transaction_isolation", "read committed", Anything, false),
    ("default_transaction_read_only", "off", Anything, true),
    ("extra_float_digits", "1", Anything, false),
    ("idle_in_transaction_session_timeout", "0", Anything, false),
    ("in_hot_standby", "off", DefaultOnly, true),
    ("integer_datetimes", "on", DefaultOnly, true),
    ("IntervalStyle", "postgres", DefaultOnly, true),
    ("is_superuser", "off", DefaultOnly, true),
    ("jit", "off", Anything, false),
    ("lc_collate", "C", DefaultOnly, false),
    ("lc_ctype", "C", DefaultOnly, false),
    ("lock_timeout", "0", Anything, false),
    ("max_identifier_length", "63", DefaultOnly, false),
    ("max_index_keys", "32", DefaultOnly, false),
    (IMPLICIT_FLUSH, "off", Anything, false),
    ("row_security", "on", Anything, false),
    (SEARCH_PATH, "\"$user\", public", Anything, false),
    ("server_encoding", "UTF8", DefaultOnly, true),
    ("server_version", "15.0", DefaultOnly, true),
    ("server_version_num", "150000", DefaultOnly, false),
    ("standard_conforming_strings", "on", DefaultOnly, true),
    ("statement_timeout", "0", Anything, false),
    (PREVIEW_TIMEOUT, "10s", Anything, false),
    ("synchronous_commit", "on", Anything, false),
    ("TimeZone", "UTC", Anything, true),
    ("transaction_isolation", "read committed", Anything, false),
    ("transaction_read_only", "off", Anything, false),
    ("work_mem", "4MB", Anything, false),
    // Settings that client tools read.
    ("array_nulls", "on", DefaultOnly, false),
    ("block_size", "8192", DefaultOnly, false),
    ("lc_monetary", "C", DefaultOnly, false),
    ("lc_numeric", "C", DefaultOnly, false),
    ("lc_time", "C", DefaultOnly, false),
    ("password_encryption", "scram-sha-256", DefaultOnly, false),
    ("role", "none", DefaultOnly, false),
    // Settings that client tools set. They have no effect on results in this server.
    ("backslash_quote", "safe_encoding", Anything, false),
    ("check_function_bodies", "on", Anything, false),
    ("constraint_exclusion", "partition", Anything, false),
    ("cursor_tuple_fraction", "0.1", Anything, false),
    ("default_statistics_target", "100", Anything, false),
    ("default_table_access_method", "heap", Anything, false),
    ("default_tablespace", "", Anything, false),
    ("default_transaction_deferrable", "off", Anything, false),
    ("effective_cache_size", "4GB", Anything, false),
    ("enable_bitmapscan", "on", Anything, false),
    ("enable_hashagg", "on", Anything, false),
    ("enable_hashjoin", "on", Anything, false),
    ("enable_indexonlyscan", "on", Anything, false),
    ("enable_indexscan", "on", Anything, false),
    ("enable_material", "on", Anything, false),
    ("enable_mergejoin", "on", Anything, false),
    ("enable_nestloop", "on", Anything, false),
    ("enable_seqscan", "on", Anything, false),
    ("enable_sort", "on", Anything, false),
    ("escape_string_warning", "on", Anything, false),
    ("from_collapse_limit", "8", Anything, false),
    ("geqo", "on", Anything, false),
    ("idle_session_timeout", "0", Anything, false),
    ("join_collapse_limit", "8", Anything, false),
    ("lc_messages", "C", Anything, false),
    ("log_min_duration_statement", "-1", Anything, false),
    ("log_statement", "none", Anything, false),
    ("maintenance_work_mem", "64MB", Anything, false),
    ("max_parallel_workers_per_gather", "2", Anything, false),
    ("plan_cache_mode", "auto", Anything, false),
    ("random_page_cost", "4", Anything, false),
    ("seq_page_cost", "1", Anything, false),
    ("synchronize_seqscans", "on", Anything, false),
    ("tcp_keepalives_count", "0", Anything, false),
    ("tcp_keepalives_idle", "0", Anything, false),
    ("tcp_keepalives_interval", "0", Anything, false),
    ("temp_buffers", "8MB", Anything, false),
    ("transaction_deferrable", "off", Anything, false),
    ("xmloption", "content", Anything, false),
];

fn built_in_setting(name: &str) -> Option<&'static (&'static str, &'static str, AllowedValues, bool)> {
    BUILT_IN_SETTINGS.iter().find(|setting| setting.0.eq_ignore_ascii_case(name))
}

/// The settings that the session has changed, keyed by lower-case name. A clone is cheap, because each
/// transaction and savepoint has one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Settings(Arc<BTreeMap<Arc<str>, Arc<str>>>);

impl Settings {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| &**value).or_else(|| Some(built_in_setting(name)?.1))
    }

    /// The canonical spelling of a setting's name.
    pub(crate) fn canonical_name(name: &str) -> &str {
        built_in_setting(name).map_or(name, |setting| setting.0)
    }

    pub(crate) fn all(&self) -> Vec<(String, String)> {
        let names = BUILT_IN_SETTINGS
            .iter()
            .map(|setting| setting.0)
            .chain(self.0.keys().map(|name| &**name).filter(|name| built_in_setting(name).is_none()));
        names.filter_map(|name| Some((name.to_owned(), self.get(&name.to_lowercase())?.to_owned()))).collect()
    }

    /// The settings to report in ParameterStatus messages: those that differ from `reported`.
    pub(crate) fn changes_to_report(&self, reported: Option<&Self>) -> Vec<(String, String)> {
        let is_new = |name: &str, value: &str| {
            reported.is_none_or(|reported| reported.get(&name.to_lowercase()) != Some(value))
        };
        self.all()
            .into_iter()
            .filter(|(name, value)| {
                built_in_setting(name).is_some_and(|setting| setting.3) && is_new(name, value)
            })
            .collect()
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) -> Result<()> {
        let invalid = |hint: &str| {
            Err(error(
                "22023",
                format!("invalid value for parameter \"{}\": \"{value}\"{hint}", Self::canonical_name(name)),
            ))
        };
        let normalized =
            |text: &str| text.replace(|letter: char| !letter.is_alphanumeric(), "").to_lowercase();
        let value = match (name, built_in_setting(name)) {
            _ if name.len().max(value.len()) > MAX_SETTING_BYTES
                || self.0.len() >= MAX_SETTINGS && !self.0.contains_key(name) =>
            {
                return Err(error(
                    "54000",
                    format!(
                        "a session can have at most {} settings, each of at most {} bytes",
                        MAX_SETTINGS, MAX_SETTING_BYTES
                    ),
                ));
            }
            (_, None) if !name.contains('.') => {
                return Err(error("42704", format!("unrecognized configuration parameter \"{name}\"")));
            }
            ("datestyle", _) if normalized(value).contains("iso") => return Ok(()),
            (CLIENT_ENCODING, _) => match ClientEncoding::named(value) {
                Some(encoding) => encoding.name,
                None => return invalid("; use UTF8, or an encoding such as WIN1252, GBK, BIG5, SJIS or UHC"),
            },
            (_, Some((_, default_value, DefaultOnly, _))) => {
                return if normalized(value) == normalized(default_value) {
                    Ok(())
                } else {
                    invalid(&format!("; only {default_value} is supported"))
                };
            }
            (TIME_ZONE, _) if convert_zone_notation(value).parse::<Zone>().is_err() => return invalid(""),
            (TIME_ZONE, _) if value.eq_ignore_ascii_case("utc") => "UTC",
            ("statement_timeout" | PREVIEW_TIMEOUT, _) if parse_duration(value).is_err() => {
                return invalid("");
            }
            _ => value,
        };
        Arc::make_mut(&mut self.0).insert(name.into(), value.into());
        Ok(())
    }

    /// Resets a setting to its value in `defaults`.
    pub(crate) fn reset(&mut self, name: &str, defaults: &Self) {
        let values = Arc::make_mut(&mut self.0);
        values.remove(name);
        values.extend(defaults.0.get_key_value(name).map(|(name, value)| (name.clone(), value.clone())));
    }

    pub(crate) fn client_encoding(&self) -> ClientEncoding {
        self.0
            .get(CLIENT_ENCODING)
            .and_then(|name| ClientEncoding::named(name))
            .unwrap_or(ClientEncoding::UTF8)
    }

    pub(crate) fn statement_timeout(&self) -> Option<Duration> {
        self.0
            .get("statement_timeout")
            .and_then(|value| parse_duration(value).ok())
            .filter(|timeout| !timeout.is_zero())
    }

    pub(crate) fn preview_timeout(&self) -> Duration {
        self.get(PREVIEW_TIMEOUT).and_then(|value| parse_duration(value).ok()).unwrap_or_default()
    }

    /// The time zone, in Flink's notation.
    pub(crate) fn flink_time_zone(&self) -> String {
        convert_zone_notation(self.get(TIME_ZONE).unwrap_or_default())
    }

    /// The schemas that the search path of `user` lists.
    pub(crate) fn schemas(&self, user: &str) -> Vec<String> {
        let path = self.get(SEARCH_PATH).unwrap_or_default();
        let schema = |tokens: &[Token<'_>]| {
            let (first, last) = (tokens.first()?, tokens.last()?);
            let name = match tokens {
                [only] if only.kind == TokenKind::Quoted => only.value().into_owned(),
                _ => path[first.offset..last.offset + last.text.len()].to_lowercase(),
            };
            Some(if name == "$user" { user.to_owned() } else { name })
        };
        let tokens: Vec<_> = lexer::tokens(path).collect();
        tokens.split(|token| token.is(",")).filter_map(schema).collect()
    }
}

/// Converts a time zone to Flink's notation. PostgreSQL counts a plain number of hours eastward, but a POSIX
/// offset such as `GMT-02:00` westward.
fn convert_zone_notation(value: &str) -> String {
    if let Ok(hours) = value.parse::<i8>() {
        return format!("GMT{hours:+03}:00");
    }
    let offset = value.trim_start_matches("GMT").trim_start_matches("UTC");
    match offset.split_at_checked(1) {
        Some(("+", rest)) => format!("GMT-{rest}"),
        Some(("-", rest)) => format!("GMT+{rest}"),
        _ if value.eq_ignore_ascii_case("utc") => "UTC".to_owned(),
        _ => value.to_owned(),
    }
}

/// Converts a Flink time zone to a value of the `TimeZone` setting.
pub(crate) fn time_zone_setting(zone: Zone) -> String {
    // `convert_zone_notation` flips the sign of the offset, so it converts in both directions.
    convert_zone_notation(&zone.to_string())
}
