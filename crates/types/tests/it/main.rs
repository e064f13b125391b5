//! Tests records through `#[derive(Record)]`, as an application uses them.

// Derived code refers to the record types through the `streamkeeper` facade crate.
extern crate streamkeeper_types as streamkeeper;

mod record;
mod record_refused;
