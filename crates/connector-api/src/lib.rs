//! The interface that connectors implement. It knows no connector, so the SQL operators build without them.
//!
//! Programs reach these items through the modules of the same names in `streamkeeper-connectors`.

pub mod catalog;
pub mod connector;
#[doc(hidden)]
pub mod create;
pub mod lookup;
#[doc(hidden)]
pub mod statistics;
pub mod table;
