//! Values from and to text, as Java and Flink write them. Shared by all formats.
pub mod interval;
pub mod number;
pub mod time;
pub mod written;
