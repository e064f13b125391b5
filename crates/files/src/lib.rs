//! Files of this machine and objects in S3, by one set of functions. A path that begins with `s3://` names an object, or all below a prefix;
//! any other is the operating system's, and nothing is done with it that the standard library would not do.
//!
//! S3 needs the `s3` feature, which is on by default. Without it, opening such a path is an error.
//!
//! - [`path`]: which paths are S3's, and what they name
//! - [`settings`]: the configuration of S3, of the process or of one bucket
//! - [`logins`]: settings that count for some paths alone
//! - `credentials`: who one is there: by the configuration, the environment, files, or what serves a container
//! - `bucket`: buckets; `requests`: how they are asked; `refusals`: what passes of what they refuse
//! - [`disk`]: what there is, reading it, and removing it
//! - [`object`]: an object as a file that is read
//! - `upload`: objects that appear when their upload is completed, by whatever process
//! - [`private`]: files and directories of this machine that are for their owner; `own_directory`: such a directory as a store of objects

#[cfg_attr(not(feature = "s3"), path = "bucket_disabled.rs")]
mod bucket;
#[cfg(feature = "s3")]
mod credentials;
pub mod disk;
pub mod logins;
#[cfg(all(test, feature = "s3"))]
mod mock;
pub mod object;
mod own_directory;
pub mod path;
pub mod private;
#[cfg(feature = "s3")]
mod refusals;
#[cfg(feature = "s3")]
mod requests;
pub mod settings;
#[cfg(feature = "s3")]
pub mod upload;

pub use bucket::{explain, store};
pub use own_directory::own_directory;
