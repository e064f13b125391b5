//! Checkpoints: when they are taken ([`coordinator`], pure), what they look like ([`manifest`]), and where they are
//! kept ([`storage`]); [`savepoint`]s, which belong to the user; what a user can name ([`location`]), and how a job begins with it
//! ([`import`]); which operator of a changed job goes on with which state ([`inherit`]).
//!
//! A lineage has one owner. A run without a cluster holds a `lease`, is fenced by the `pointer`, and is succeeded by `takeover`.
//! `references` checks the files that a checkpoint refers to.
//!
//! A checkpoint becomes durable in this order, each step before the next: state, manifest, pointer, sinks' commits. What
//! the pointer names is complete; anything else in the directory is garbage of an attempt that died.

pub mod coordinator;
pub mod import;
pub mod increment;
pub mod inherit;
mod lease;
pub mod location;
pub mod manifest;
pub(crate) mod parts;
mod pieces;
mod pointer;
pub(crate) mod references;
pub mod requests;
pub mod savepoint;
mod state_object;
pub mod storage;
pub(crate) mod takeover;
