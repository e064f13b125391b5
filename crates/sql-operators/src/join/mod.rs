//! Join operators: window, interval, temporal, regular, hash and lookup joins.
//!
//! - [`interval`]: joins rows with equal keys and nearby event times
//! - [`window`]: joins rows with equal windows and keys
//! - [`regular`]: joins two changelogs by key; [`rules`]: the changes that it emits; [`keyed_rows`]: the state of
//!   one input; [`wide`]: spilling for keys with very many rows
//! - [`multi`]: assembles the results of a star join by key
//! - [`hash`]: joins two bounded, insert-only inputs, and stores only one of them
//! - [`temporal`]: joins each row with the version that was valid at its event time; [`versions`]: the
//!   versioned table
//! - [`lookup`]: joins each row with the current contents of a table
//! - [`row_store`]: row storage for one input; [`segmented`]: vectors with a value per row
//! - [`output`]: builds output batches
//! - [`state`]: checkpointing of rows, and event times, including those of windows in local time
//! - [`match_counts`]: hot keys in semi and anti joins; [`not_in`]: an index for NOT IN on nullable values
//! - [`range`]: inequalities that can be indexed; [`range_trees`]: their index in the regular join
//! - [`content`]: compares rows by a hash; [`content_index`]: finds stored rows by that hash
//! - [`matching`]: matches retractions to stored rows; [`netting`]: cancels opposite changes
//! - [`rekey`]: restores rows that were stored under other keys

pub(crate) mod content;
mod content_index;
mod final_versions;
pub mod hash;
pub mod interval;
pub(crate) mod keyed_rows;
pub mod lookup;
mod lookup_cache;
mod match_counts;
mod matching;
pub mod multi;
mod netting;
mod not_in;
mod output;
mod pair_monitor;
pub mod range;
mod range_trees;
pub mod regular;
mod rekey;
pub(crate) mod row_store;
mod rules;
mod segmented;
mod state;
pub mod temporal;
mod versions;
mod wide;
pub mod window;

pub use final_versions::FinalVersionJoin;
pub use interval::IntervalJoin;
pub use lookup::LookupJoin;
pub use matching::ChangeHandling;
pub use netting::Netting;
pub(crate) use output::{key_types, placeholder_key_table};
pub use range_trees::IndexedRanges;
pub use regular::RegularJoin;
pub use rekey::StoredKeys;
pub use state::{EventTime, fingerprint};
pub(crate) use state::{captured, millis, retain_rows};
pub use temporal::TemporalJoin;
pub use window::WindowJoin;
