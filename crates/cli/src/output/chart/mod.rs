//! The chart renderer, for query results and benchmark reports. Performs no I/O.
//!
//! - `lines`: the layout of a [`LineChart`]; `axis`: scales, ticks and their labels
//! - `drawing`: the positioned elements of any chart, which `svg` and `png` render
//!
//! Invariant: user text is always escaped, and never becomes markup.

pub(crate) mod axis;
pub(crate) mod drawing;
mod lines;
pub(crate) mod png;
pub(crate) mod svg;

pub use self::lines::{LineChart, LineSeries, YAxis};
pub use self::svg::escape;
