//! What a job reads from and writes to: connectors (filesystem, datagen, print, blackhole, zookeeper) and formats (csv, json,
//! raw), the types that describe their rows ([`schema`]), and structs as rows ([`record`]).
//!
//! [`table`] is the door for a planner: it makes a source, a sink or something to look up in ([`lookup`]) of a
//! table's definition. Behind it stand the
//! connectors, which are in one list ([`connector`]), the formats, and the text forms of values that they share. [`collect`] gives a query's rows to whoever asked for
//! them, [`encode`] makes text of rows, and [`decode`] rows of text. [`catalog`] has the catalogs that others keep.
pub mod bitmap;
mod blackhole;
pub mod catalog;
mod cdc;
pub mod collect;
pub mod connector;
mod databases;
mod datagen;
pub mod date_format;
pub mod declared;
pub mod decode;
mod elasticsearch;
pub mod encode;
mod error;
mod faker;
mod filesystem;
pub mod filter;
mod formats;
mod iceberg;
pub mod infer;
mod jdbc;
pub mod kafka;
pub mod lookup;
mod mysql;
mod mysql_cdc;
pub mod openai;
pub mod options;
mod pace;
mod postgres;
mod postgres_cdc;
mod print;
pub mod record;
mod reloaded;
pub mod schema;
mod split_queue;
pub mod table;
mod text;
pub mod warnings;
mod workbook;
pub mod zone;
pub mod zookeeper;

pub use error::ConnectorError;
pub use filesystem::lines::FileSource;
pub use postgres_cdc::unread as slots;
