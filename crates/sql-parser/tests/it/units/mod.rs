//! Tests of single modules. As unit tests, they would compile their whole crate a second time.

mod error;
mod planning;
mod postgres_statement;
mod spare_stack;
