//! The interface that connectors implement. It knows no connector: the list of them is in [`crate::registry`].
//!
//! Programs reach these items through [`crate::connector`], [`crate::table`], [`crate::catalog`] and
//! [`crate::lookup`].

pub(crate) mod catalog;
pub(crate) mod connector;
pub(crate) mod create;
pub mod lookup;
pub(crate) mod table;
