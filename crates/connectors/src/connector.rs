//! Defining, registering and listing connectors.
//!
//! A program adds a connector by writing a [`Connector`] and passing it to [`register`], or with its
//! [`Capabilities`] to [`register_with`]. A built-in connector is listed in `registry::BUILT_IN` instead. The
//! functions of [`table`](crate::table) find both kinds by name.

#[doc(inline)]
pub use streamkeeper_types::{predicate, pushdown::Pushdown};

pub use crate::api::capabilities::{Capabilities, PushdownFn, StatisticsFn};
pub use crate::api::connector::{
    Connector, Lookup, MetadataKeys, OptionMap, SinkConnector, TableFactoryFn, changes_by_format,
    takes_changes_by_format,
};
pub use crate::api::contents::{ContentsSupport, TableContents};
pub use crate::registry::{ConnectorDescription, all_names, describe, options, register, register_with};
