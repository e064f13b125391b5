//! Records, as a program that derives them uses them.

// Derived code looks for the records where the facade has them.
extern crate streamkeeper_types as streamkeeper;

mod record;
mod record_refused;
