//! Typed streams through SQL and back, on the runtime.

// Derived code refers to the record types through the facade crate's path.
extern crate streamkeeper_types as streamkeeper;

mod bridge;
mod environment;
mod support;
mod transactions;
