//! One interface for local files and object stores. A path that starts with `s3://`, `gs://`, `abfs://` or
//! `hdfs://` names an object or a prefix. Any other path is local, and behaves as in the standard library.
//!
//! - [`path`]: recognizes and parses object store paths
//! - [`settings`]: object store configuration, per process or per bucket
//! - [`logins`]: settings that apply only to certain paths; `aws`: their credentials
//! - `credentials`: credentials from the configuration, the environment, files or a container endpoint
//! - `bucket`: bucket clients, with `gcs` and `azure` for those clouds
//! - `hdfs`: HDFS as an object store
//! - `tag`: whether a remote file was replaced, or has only grown
//! - `requests`: the HTTP layer; `responses`: waiting for results; `error_codes`: which errors can be retried
//! - [`disk`]: `metadata`, reading and removal; `durable`: syncs local directories
//! - [`object`]: reads an object like a file
//! - `upload`: multipart uploads, which any process can complete
//! - [`private`]: local files and directories that only their owner can access; `own_directory`: such a
//!   directory as an object store
//! - [`identity`]: the id that distinguishes a checkpoint disk from its empty mount point
//! - `simulated`: an object store with faults, for tests
//!
//! All object stores need the `s3` feature, and HDFS also needs `hdfs`. Both are on by default. Without them,
//! opening such a path is an error.

pub mod aws;
#[cfg(feature = "s3")]
mod azure;
#[cfg_attr(not(feature = "s3"), path = "bucket_disabled.rs")]
mod bucket;
#[cfg(feature = "s3")]
mod credentials;
pub mod disk;
pub mod durable;
#[cfg(feature = "s3")]
mod error_codes;
#[cfg(feature = "s3")]
mod gcs;
#[cfg(feature = "s3")]
#[cfg_attr(not(feature = "hdfs"), path = "hdfs_disabled.rs")]
mod hdfs;
pub mod identity;
pub mod logins;
pub mod metadata;
#[cfg(all(test, feature = "s3"))]
mod mock;
pub mod object;
mod own_directory;
pub mod path;
pub mod private;
#[cfg(feature = "s3")]
mod requests;
#[cfg(feature = "s3")]
mod responses;
pub mod settings;
pub mod simulated;
pub mod tag;
#[cfg(feature = "s3")]
pub mod upload;
#[cfg(feature = "s3")]
mod xml;

pub use crate::responses::explain;
pub use bucket::owned_store;
pub use bucket::store;
pub use own_directory::{lazy_own_directory, own_directory};
#[cfg(feature = "s3")]
pub use xml::hadoop_properties;
