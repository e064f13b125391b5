//! Joins of two inputs: by window, by an interval of event time, with versions, unbounded over changelogs; and with a table that is
//! looked up in.
//!
//! - [`interval`]: rows of equal key whose event times are near each other
//! - [`window`]: rows of equal window and key
//! - [`regular`]: all rows of equal key, over changelogs; [`rules`]: which changes it gives; [`held`]: one side of it; [`wide`]: its rows on disk, of keys with very many
//! - [`temporal`]: rows with the version of the other side that was the newest at their event time; [`versions`]: that side
//! - [`lookup`]: rows with those of a table as it is at the moment
//! - [`row_store`]: the rows of one side; [`output`]: the columns of both sides next to each other
//! - [`state`]: what a checkpoint has of rows; event times, also of windows in local time

mod answers;
pub(crate) mod held;
pub mod interval;
pub mod lookup;
mod output;
pub mod regular;
pub(crate) mod row_store;
mod rules;
mod state;
pub mod temporal;
mod versions;
mod wide;
pub mod window;

pub use interval::IntervalJoin;
pub use lookup::LookupJoin;
pub(crate) use output::{key_types, no_keys};
pub use regular::RegularJoin;
pub(crate) use state::{EventTime, captured, fingerprint, millis, retain_rows};
pub use temporal::TemporalJoin;
pub use window::WindowJoin;
