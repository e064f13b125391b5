//! Tests the physical plan on the recorded SQL cases.

mod cases;
mod released;
