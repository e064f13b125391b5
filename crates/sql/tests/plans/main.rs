//! Tests the physical plan on the recorded SQL cases. These tests have their own process, because they register a
//! connector, which would appear in the messages that other tests compare.

mod cases;
mod destinations;
mod explain;
mod ranks;
mod released;
mod run;
