//! Configuration documents, which running jobs read and which can change at runtime.
//!
//! A [`Document`] is the content of one znode: a revision of user data, with its author, time and comment. It
//! is identified by its [`Scope`]. Writers plan their transaction with [`edit`], which validates against the
//! document's own [`schema`] and maintains a bounded history. Readers validate what they read with
//! [`follow`], which ignores an invalid external edit. [`secret`]s are references or ciphertext,
//! [`diff`] compares two revisions, and `keys` edits single keys.
//! These modules do not access ZooKeeper; [`store`] reads and writes documents there, and [`watch`] watches
//! them.

pub mod diff;
pub mod document;
pub mod edit;
pub mod follow;
pub mod keys;
pub mod schema;
mod scope;
pub mod secret;
pub mod store;
pub mod watch;

pub use document::Document;
pub use scope::Scope;
