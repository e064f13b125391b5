//! State TTL (time to live), and state descriptors.
//!
//! Each value, list element or map entry has a stamp, the processing time of its last access, and expires one
//! TTL later. Invariant: expired data is not returned unless so configured, is removed on access or by the
//! cleanup, and is never checkpointed.

use std::any::Any;
use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};
use std::time::Duration;

use serde::de::DeserializeOwned;
use streamkeeper_dataflow::base::time::Timestamp;

use crate::Data;
use crate::state::migration::Migration;
use crate::state::schema::Schema;

/// The kinds of access that refresh a value's TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum UpdateType {
    /// Only writes refresh the TTL.
    #[default]
    OnCreateAndWrite,
    /// Reads and writes refresh the TTL.
    OnReadAndWrite,
}

/// Whether an expired value is returned before the cleanup removes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum StateVisibility {
    /// Expired values are never returned.
    #[default]
    NeverReturnExpired,
    /// An expired value is returned until the cleanup removes it. Unlike in Flink, reading it does not remove
    /// it.
    ReturnExpiredIfNotCleanedUp,
}

/// The TTL (time to live) of a state, in processing time. As in Flink, list elements and map entries expire
/// individually.
///
/// Expired values are removed on access, and by a cleanup that checks a few keys per record
/// ([`StateTtlConfig::cleanup_incrementally`]). Merges drop them from checkpoints. The TTL can change between
/// restores, but it cannot be enabled or disabled for existing state.
///
/// ```
/// use std::time::Duration;
/// use streamkeeper_datastream::state::{StateDescriptor, StateTtlConfig, UpdateType};
///
/// let ttl = StateTtlConfig::new(Duration::from_secs(3_600)).update_type(UpdateType::OnReadAndWrite);
/// let sessions = StateDescriptor::new("sessions").enable_time_to_live(ttl);
/// // in a function's `open`: context.map_state(sessions)?
/// # let _ = sessions;
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "a TTL configuration has no effect until it is passed to a `StateDescriptor`"]
pub struct StateTtlConfig {
    pub(crate) ttl: Duration,
    pub(crate) update_type: UpdateType,
    pub(crate) visibility: StateVisibility,
    /// The number of keys that the incremental cleanup checks per record.
    pub(crate) cleanup: usize,
}

impl StateTtlConfig {
    /// Creates a configuration in which values expire `ttl` after their last write, and expired values are
    /// never returned.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, update_type: UpdateType::default(), visibility: StateVisibility::default(), cleanup: 5 }
    }

    /// Sets the kinds of access that refresh the TTL.
    pub fn update_type(mut self, update_type: UpdateType) -> Self {
        self.update_type = update_type;
        self
    }

    /// Sets whether expired values are returned.
    pub fn state_visibility(mut self, visibility: StateVisibility) -> Self {
        self.visibility = visibility;
        self
    }

    /// Sets how many keys the cleanup checks per record. The default is 5, and 0 disables the cleanup.
    pub fn cleanup_incrementally(mut self, keys: usize) -> Self {
        self.cleanup = keys;
        self
    }
}

/// The name of a keyed state, with an optional TTL and migrations.
///
/// A plain name converts into a descriptor: `context.value_state("count")`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "a state descriptor has no effect until it is passed to a method such as `value_state`"]
pub struct StateDescriptor {
    pub(crate) name: String,
    pub(crate) ttl: Option<StateTtlConfig>,
    pub(crate) migrations: Vec<Migration>,
}

impl StateDescriptor {
    /// Creates a descriptor without a TTL. The name must be unique within the operator.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), ttl: None, migrations: Vec::new() }
    }

    /// Enables state TTL, so that values expire.
    pub fn enable_time_to_live(mut self, config: StateTtlConfig) -> Self {
        self.ttl = Some(config);
        self
    }

    /// Registers a function that converts values stored as `Old` to the state's current type. `Old` must have
    /// the stored struct name and field names, but may be in any module. For list state the function converts
    /// the whole list, and for map state the whole `HashMap`. The TTL of migrated values restarts.
    ///
    /// Compatible changes need no migration: adding a field that is an `Option` or has `#[serde(default)]`,
    /// widening a number, or renaming a field with `#[serde(alias = "…")]`.
    ///
    /// ```
    /// use streamkeeper_datastream::state::StateDescriptor;
    ///
    /// mod before {
    ///     #[derive(serde::Deserialize)]
    ///     pub struct Account {
    ///         pub euros: f64,
    ///     }
    /// }
    ///
    /// #[derive(Clone, serde::Serialize, serde::Deserialize)]
    /// struct Account {
    ///     cents: i64,
    /// }
    ///
    /// let accounts = StateDescriptor::new("account")
    ///     .migrate(|old: before::Account| Account { cents: (old.euros * 100.0).round() as i64 });
    /// // in a function's `open`: context.value_state(accounts)?
    /// # let _ = accounts;
    /// ```
    pub fn migrate<Old, New>(mut self, migrate: impl Fn(Old) -> New + Send + Sync + 'static) -> Self
    where
        Old: DeserializeOwned + 'static,
        New: 'static,
    {
        self.migrations.push(Migration::new(migrate));
        self
    }
}

impl From<&str> for StateDescriptor {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

impl From<String> for StateDescriptor {
    fn from(name: String) -> Self {
        Self::new(name)
    }
}

/// The current time and the TTL, which decide whether a stamp has expired. A stamp is the time at which a
/// value's TTL was last refreshed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expiry {
    pub(crate) now: Timestamp,
    pub(crate) ttl_ms: i64,
}

impl Expiry {
    pub(crate) fn new(config: &StateTtlConfig, now: Timestamp) -> Self {
        Self { now, ttl_ms: i64::try_from(config.ttl.as_millis()).unwrap_or(i64::MAX) }
    }

    pub(crate) fn has_expired(self, stamp: Timestamp) -> bool {
        stamp.saturating_add(self.ttl_ms) <= self.now
    }
}

/// Defines which parts of a `V` expire individually.
pub(crate) trait ExpiryGranularity<V>: 'static {
    /// The TTL timestamps of one value.
    type Stamps: Data + Default;

    /// Creates the TTL timestamps of a value that was just written.
    fn stamp(value: &V, now: Timestamp) -> Self::Stamps;

    /// Removes the expired parts. Returns true if nothing is left.
    fn expire(value: &mut V, stamps: &mut Self::Stamps, expiry: Expiry) -> bool;

    /// Sets the TTL timestamps that have not expired to the current time.
    fn renew(stamps: &mut Self::Stamps, expiry: Expiry);

    /// Returns the latest of a value's TTL timestamps.
    fn latest_stamp(stamps: &Self::Stamps) -> Timestamp;

    /// Returns the schema of the TTL timestamps for a value with this schema.
    fn stamps_schema(value: &Schema) -> Schema;

    /// Downcasts the result of a [migration](StateDescriptor::migrate). Returns `None` if it has another
    /// type.
    fn downcast_migrated(value: Box<dyn Any>) -> Option<V>
    where
        V: 'static,
    {
        value.downcast().ok().map(|value| *value)
    }
}

/// The whole value expires at once.
pub(crate) struct WholeValueExpiry;

impl<V> ExpiryGranularity<V> for WholeValueExpiry {
    type Stamps = Timestamp;

    fn stamp(_: &V, now: Timestamp) -> Timestamp {
        now
    }

    fn expire(_: &mut V, stamp: &mut Timestamp, expiry: Expiry) -> bool {
        expiry.has_expired(*stamp)
    }

    fn renew(stamp: &mut Timestamp, expiry: Expiry) {
        if !expiry.has_expired(*stamp) {
            *stamp = expiry.now;
        }
    }

    fn latest_stamp(stamp: &Timestamp) -> Timestamp {
        *stamp
    }

    fn stamps_schema(_: &Schema) -> Schema {
        Schema::I64
    }
}

/// List elements expire individually.
pub(crate) struct PerElementExpiry;

impl<V: Data> ExpiryGranularity<Vec<V>> for PerElementExpiry {
    type Stamps = Vec<Timestamp>;

    fn stamp(list: &Vec<V>, now: Timestamp) -> Vec<Timestamp> {
        vec![now; list.len()]
    }

    fn expire(list: &mut Vec<V>, stamps: &mut Vec<Timestamp>, expiry: Expiry) -> bool {
        if stamps.iter().any(|stamp| expiry.has_expired(*stamp)) {
            let mut element_stamps = stamps.iter();
            list.retain(|_| element_stamps.next().is_some_and(|stamp| !expiry.has_expired(*stamp)));
            stamps.retain(|stamp| !expiry.has_expired(*stamp));
        }
        list.is_empty()
    }

    fn renew(stamps: &mut Vec<Timestamp>, expiry: Expiry) {
        stamps.iter_mut().for_each(|stamp| <WholeValueExpiry as ExpiryGranularity<V>>::renew(stamp, expiry));
    }

    fn latest_stamp(stamps: &Vec<Timestamp>) -> Timestamp {
        stamps.iter().copied().max().unwrap_or(Timestamp::MIN)
    }

    fn stamps_schema(_: &Schema) -> Schema {
        Schema::list(Schema::I64)
    }
}

/// Map entries expire individually.
pub(crate) struct PerEntryExpiry;

impl<K, V, H> ExpiryGranularity<HashMap<K, V, H>> for PerEntryExpiry
where
    K: Data + Eq + Hash,
    V: Data,
    H: BuildHasher + Clone + Default + Send + 'static,
{
    type Stamps = HashMap<K, Timestamp, H>;

    fn stamp(map: &HashMap<K, V, H>, now: Timestamp) -> Self::Stamps {
        map.keys().map(|key| (key.clone(), now)).collect()
    }

    fn expire(map: &mut HashMap<K, V, H>, stamps: &mut Self::Stamps, expiry: Expiry) -> bool {
        stamps.retain(|key, stamp| {
            let expired = expiry.has_expired(*stamp);
            if expired {
                map.remove(key);
            }
            !expired
        });
        map.is_empty()
    }

    fn renew(stamps: &mut Self::Stamps, expiry: Expiry) {
        stamps
            .values_mut()
            .for_each(|stamp| <WholeValueExpiry as ExpiryGranularity<V>>::renew(stamp, expiry));
    }

    fn latest_stamp(stamps: &Self::Stamps) -> Timestamp {
        stamps.values().copied().max().unwrap_or(Timestamp::MIN)
    }

    fn stamps_schema(map: &Schema) -> Schema {
        let key = if let Schema::Map(entry) = map { entry.0.clone() } else { Schema::Unit };
        Schema::Map(Box::new((key, Schema::I64)))
    }

    fn downcast_migrated(map: Box<dyn Any>) -> Option<HashMap<K, V, H>> {
        let map: HashMap<K, V> = *map.downcast().ok()?;
        Some(map.into_iter().collect())
    }
}
