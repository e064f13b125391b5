//! Tests of single modules. As unit tests, they would compile their whole crate a second time.

mod config;
mod dag;
mod definitions;
mod estimates_distinct;
mod event_time;
mod joins_tree;
mod named_keys;
mod optimizer_columns;
mod pushdown;
mod scope;
mod show;
mod watermark;
