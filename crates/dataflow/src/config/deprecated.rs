//! The deprecated `Config::keys` API, which lists settings as the tuples that earlier releases used.

#![expect(deprecated, reason = "this module defines the deprecated items")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use super::{Config, Kind, Setting};
use crate::base::sync::lock;

/// A setting's name, type and default.
#[deprecated(since = "0.2.0", note = "use `Setting`")]
pub type Key = (&'static str, Kind, &'static str);

impl Config {
    /// Lists the known settings, each name once.
    #[deprecated(since = "0.2.0", note = "use `settings`")]
    #[doc(hidden)]
    pub fn keys(&self) -> impl Iterator<Item = &'static Key> {
        let mut names = BTreeSet::new();
        self.settings().filter(move |setting| names.insert(setting.name)).map(interned_key)
    }
}

/// Returns the interned key of a setting. Each key is allocated once, and cached by the setting's address.
fn interned_key(setting: &'static Setting) -> &'static Key {
    static KEYS: Mutex<BTreeMap<usize, &'static Key>> = Mutex::new(BTreeMap::new());

    let address = std::ptr::from_ref(setting).addr();
    lock(&KEYS)
        .entry(address)
        .or_insert_with(|| Box::leak(Box::new((setting.name, setting.kind, setting.default))))
}
