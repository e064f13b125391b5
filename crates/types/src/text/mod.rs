//! Parses and formats values as Java and Flink do. Shared by all formats.
pub mod interval;
pub mod number;
pub mod time;
pub mod written;
