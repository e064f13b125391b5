//! Raw configuration values by key, with their source locations, as read from files and options before they
//! are converted to types.

use std::collections::BTreeMap;
use std::fmt;
use std::num::IntErrorKind;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use streamkeeper_diagnostics::WarningKind;

use super::properties;
use super::{ConfigError, InvalidValue, Result, Warning};

/// The minimum value of a Java `int`.
const JAVA_INT_MIN: i64 = i32::MIN as i64;

/// Where a setting was specified: a file and line, or an option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// A line of a file.
    File(PathBuf, usize),
    /// An option that was specified outside the file.
    Option,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Origin::File(path, line) => write!(f, "{}:{line}", path.display()),
            Origin::Option => f.write_str("given as an option"),
        }
    }
}

/// An unparsed key and value, with its origin.
#[derive(Debug, Clone)]
pub struct Setting {
    pub key: String,
    pub value: String,
    pub origin: Origin,
}

impl Setting {
    /// Builds an invalid-value error for this setting.
    pub fn wrong(&self, problem: &str, allowed: impl Into<String>) -> ConfigError {
        ConfigError::Value(Box::new(InvalidValue {
            origin: self.origin.clone(),
            key: self.key.clone(),
            value: self.value.clone(),
            problem: problem.to_owned(),
            allowed: allowed.into(),
        }))
    }

    /// Parses the value as a decimal or hexadecimal integer within `allowed`.
    pub fn int(&self, allowed: RangeInclusive<i64>) -> Result<i64> {
        let text = self.value.as_str();
        let (sign, digits) = text.strip_prefix('-').map_or((1, text), |digits| (-1, digits));
        let value = match digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
            Some(hex) => i64::from_str_radix(hex, 16),
            None => digits.parse(),
        };
        let is_type_minimum = |bound| matches!(bound, JAVA_INT_MIN | i64::MIN);
        let range = || match (*allowed.start(), *allowed.end()) {
            (start, i64::MAX) if is_type_minimum(start) => "an integer; 0 or less: no limit".to_owned(),
            (start, end) if is_type_minimum(start) => format!("an integer of at most {end}"),
            (start, i64::MAX) => format!("an integer of at least {start}"),
            (start, end) => format!("an integer from {start} to {end}"),
        };
        match value.map(|value| sign * value) {
            Ok(value) if allowed.contains(&value) => Ok(value),
            Ok(_) => Err(self.wrong("out of range", range())),
            Err(error) if matches!(error.kind(), IntErrorKind::PosOverflow) => {
                Err(self.wrong("out of range", range()))
            }
            Err(_) => Err(self.wrong("not an integer", range())),
        }
    }

    pub fn flag(&self) -> Result<bool> {
        match self.value.to_ascii_lowercase().as_str() {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err(self.wrong("neither true nor false", "true, false")),
        }
    }
}

/// The settings that have not been consumed yet.
#[derive(Debug, Default)]
pub struct Settings {
    unconsumed: BTreeMap<String, Setting>,
    /// File entries with a duplicate key, each with the origin of the earlier entry.
    pub repeated: Vec<(Setting, Origin)>,
    pub warnings: Vec<Warning>,
}

impl Settings {
    /// Adds a file's entries. A later entry wins over an earlier one of the same key, as in Java.
    pub fn add_file(&mut self, path: &Path, bytes: &[u8]) -> Result<()> {
        let entries = properties::parse(bytes).map_err(|entry| match entry {
            properties::BadEntry::Escape(line) => ConfigError::Escape { path: path.to_owned(), line },
            properties::BadEntry::NotUtf8(line) => ConfigError::NotUtf8 { path: path.to_owned(), line },
        })?;
        for entry in entries {
            let origin = Origin::File(path.to_owned(), entry.line);
            self.add(Setting { key: entry.key, value: entry.value, origin });
        }
        Ok(())
    }

    pub fn add(&mut self, setting: Setting) {
        let name = canonical(&setting.key);
        if let Some(earlier) = self.unconsumed.insert(name.to_owned(), setting.clone())
            && earlier.origin != Origin::Option
            && setting.origin != Origin::Option
        {
            self.warn(
                WarningKind::NoEffect,
                &setting,
                format!("duplicate key (previous value: {}); the last value is used", earlier.origin),
            );
            self.repeated.push((setting, earlier.origin));
        }
    }

    pub fn warn(&mut self, kind: WarningKind, setting: &Setting, text: impl Into<String>) {
        let origin = setting.origin.clone();
        let key = setting.key.clone();
        self.warnings.push(Warning { origin: Some(origin), key, text: text.into(), kind });
    }

    /// Consumes a setting.
    pub fn take(&mut self, key: &str) -> Option<Setting> {
        self.unconsumed.remove(key)
    }

    /// Consumes all settings whose key starts with `prefix`, and returns each with the rest of its key.
    pub fn take_all(&mut self, prefix: &str) -> Vec<(String, Setting)> {
        let keys: Vec<String> = self
            .unconsumed
            .range(prefix.to_owned()..)
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, _)| key.clone())
            .collect();
        keys.into_iter()
            .filter_map(|key| {
                self.unconsumed.remove(&key).map(|setting| (key[prefix.len()..].to_owned(), setting))
            })
            .collect()
    }

    /// Iterates over the unconsumed settings.
    pub fn iter(&self) -> impl Iterator<Item = &Setting> {
        self.unconsumed.values()
    }

    /// Removes and returns the unconsumed settings.
    pub fn rest(&mut self) -> BTreeMap<String, Setting> {
        std::mem::take(&mut self.unconsumed)
    }

    /// Whether a key is set and not yet consumed.
    pub fn has(&self, key: &str) -> bool {
        self.unconsumed.contains_key(key)
    }

    /// Consumes a setting, and returns its value unless that is empty.
    pub fn text(&mut self, key: &str) -> Option<String> {
        self.take(key).map(|setting| setting.value).filter(|value| !value.is_empty())
    }

    pub fn path(&mut self, key: &str) -> Option<PathBuf> {
        self.text(key).map(PathBuf::from)
    }

    /// Consumes a boolean client setting, or returns `default`.
    pub fn flag_or(&mut self, key: &str, default: bool) -> Result<bool> {
        self.take(key).map_or(Ok(default), |setting| setting.flag())
    }

    pub fn port(&mut self, key: &str) -> Result<Option<u16>> {
        self.take(key).map(|setting| setting.int(0..=65_535).map(|port| port as u16)).transpose()
    }

    /// Consumes a comma-separated list.
    pub fn list(&mut self, key: &str) -> Option<Vec<String>> {
        let text = self.text(key)?;
        Some(text.split(',').map(|item| item.trim().to_owned()).filter(|item| !item.is_empty()).collect())
    }
}

/// Normalizes a key for lookup: strips `zookeeper.`, and maps names from Apache's source code to those in the
/// administrator's guide.
pub fn canonical(key: &str) -> &str {
    let key = key.strip_prefix("zookeeper.").unwrap_or(key);
    match key {
        "connection_throttle_tokens" => "connectionMaxTokens",
        "connection_throttle_fill_time" => "connectionTokenFillTime",
        "connection_throttle_fill_count" => "connectionTokenFillCount",
        "connection_throttle_freeze_time" => "connectionFreezeTime",
        "connection_throttle_drop_increase" => "connectionDropIncrease",
        "connection_throttle_drop_decrease" => "connectionDropDecrease",
        "connection_throttle_decrease_ratio" => "connectionDecreaseRatio",
        "request_throttle_max_requests" => "requestThrottleLimit",
        "request_throttle_stall_time" => "requestThrottleStallTime",
        "request_throttle_drop_stale" => "requestThrottleDropStale",
        "request_stale_latency_check" => "requestStaleLatencyCheck",
        "request_stale_connection_check" => "requestStaleConnectionCheck",
        "throttled_op_wait_time" => "throttledOpWaitTime",
        "netty.server.outstandingHandshake.limit" => "outstandingHandshake.limit",
        "netty.advancedFlowControl.enabled" => "advancedFlowControlEnabled",
        "observer.syncEnabled" => "syncEnabled",
        "leader.maxConcurrentSnapSyncs" => "maxConcurrentSnapSyncs",
        "leader.maxConcurrentDiffSyncs" => "maxConcurrentDiffSyncs",
        "leader.maxTimeToWaitForEpoch" => "maxTimeToWaitForEpoch",
        "readOnlyMode.enabled" => "readonlymode.enabled",
        key => key,
    }
}
