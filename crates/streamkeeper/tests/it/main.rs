//! The real binary, used as a user would.
mod application;
mod bad_input;
mod catalog;
mod cli;
mod clients;
mod documents;
mod faker;
mod features;
mod files;
mod find;
mod fuzz;
mod gc;
mod help;
mod iceberg;
mod live_config;
mod manual;
mod manual_examples;
mod materialized;
mod messages;
mod operate;
mod oracle;
mod queries;
mod recovery;
mod released;
mod remote;
mod results;
#[cfg(unix)]
mod shell;
mod standalone;
mod stored;
mod support;
#[cfg(unix)]
mod terminal;
mod typed_config;
mod verbs;
mod zookeeper_joins;
mod zookeeper_tables;
