//! Tests of single modules. As unit tests, they would compile their whole crate a second time.

mod copy_decode;
mod explain;
mod lexer;
mod literals;
