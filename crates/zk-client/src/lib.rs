//! ZooKeeper's wire protocol and a blocking client, without the server.
//!
//! The server (`streamkeeper-keeper`) and the asynchronous sessions (`streamkeeper-zookeeper`) both build on
//! this crate, so a program that only connects to ZooKeeper does not compile the server.
//!
//! - [`jute`]: the binary encoding; [`proto`]: requests, responses and error codes
//! - [`acl`]: access control lists; [`path`]: znode path validation
//! - [`sasl`]: both sides of SASL DIGEST-MD5; `kerberos`: the settings of SASL GSSAPI
//! - [`client`]: the client side of the protocol without I/O, TLS and SASL, and a blocking client
//! - [`config`]: client settings, and the file formats that they share with `zoo.cfg`

pub mod acl;
pub mod client;
pub mod config;
pub mod jute;
pub mod kerberos;
pub mod path;
pub mod proto;
pub mod sasl;
