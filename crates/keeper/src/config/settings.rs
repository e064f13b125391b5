//! The server's settings by key, typed with the kinds and defaults in `declared`.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use streamkeeper_zk_client::config::Result;
use streamkeeper_zk_client::config::settings::Settings as Untyped;
pub(super) use streamkeeper_zk_client::config::settings::{Setting, canonical};

use super::declared::{Kind, find_declaration};

/// The settings that have not been read yet. This wrapper adds typed getters, which take defaults and ranges
/// from the key declarations.
#[derive(Debug, Default)]
pub(super) struct Settings(Untyped);

impl Deref for Settings {
    type Target = Untyped;

    fn deref(&self) -> &Untyped {
        &self.0
    }
}

impl DerefMut for Settings {
    fn deref_mut(&mut self) -> &mut Untyped {
        &mut self.0
    }
}

impl Settings {
    /// Consumes a declared boolean key.
    pub(super) fn flag(&mut self, key: &str) -> Result<bool> {
        let Kind::Flag(default) = declared_kind(key) else { unreachable!("{key} is not declared as a flag") };
        self.flag_or(key, default)
    }

    /// Consumes a declared integer key.
    pub(super) fn int(&mut self, key: &str) -> Result<i64> {
        let Kind::Number(default, min, max) = declared_kind(key) else {
            unreachable!("{key} is not declared as a number")
        };
        self.take(key).map_or(Ok(default), |setting| setting.int(min..=max))
    }

    /// Consumes an integer key whose declared range fits in a `u32`.
    pub(super) fn u32(&mut self, key: &str) -> Result<u32> {
        self.int(key).map(|value| value as u32)
    }

    /// Consumes a declared limit key. Zero or a negative value means unlimited.
    pub(super) fn limit(&mut self, key: &str) -> Result<Option<u64>> {
        let Kind::Limit(default) = declared_kind(key) else {
            unreachable!("{key} is not declared as a limit")
        };
        let value = self.take(key).map_or(Ok(default), |setting| setting.int(i64::MIN..=i64::MAX))?;
        Ok(u64::try_from(value).ok().filter(|value| *value > 0))
    }

    pub(super) fn millis(&mut self, key: &str) -> Result<Duration> {
        self.int(key).map(|value| Duration::from_millis(value as u64))
    }

    pub(super) fn fraction(&mut self, key: &str) -> Result<f64> {
        let Kind::Share(default) = declared_kind(key) else {
            unreachable!("{key} is not declared as a fraction")
        };
        let Some(setting) = self.take(key) else { return Ok(default) };
        match setting.value.parse() {
            Ok(value) if (0.0..=1.0).contains(&value) => Ok(value),
            _ => Err(setting.wrong("not a valid fraction", "a number from 0 to 1")),
        }
    }
}

/// The kind of a declared key. Panics for an undeclared one, which the tests catch because they read all
/// keys.
fn declared_kind(key: &str) -> Kind {
    find_declaration(key).unwrap_or_else(|| unreachable!("{key} is not declared")).kind
}
