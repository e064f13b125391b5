//! Defining, registering and listing connectors.
//!
//! A program adds a connector by writing a [`Connector`] and passing it to [`register`]. A built-in connector is
//! listed in `registry::BUILT_IN` instead. The functions of [`table`](crate::table) find both kinds by name.

pub use crate::api::connector::{
    Connector, Create, Given, Lookup, MetadataKeys, SinkConnector, changes_by_format, takes_changes_by_format,
};
pub use crate::registry::{Described, all_names, describe, options, register};
