//! Parses and formats values as Java and Flink do. Shared by all formats.
mod digits;
pub mod interval;
pub mod notation;
pub mod number;
pub mod time;
