//! Replaces `bucket` in a build without the `s3` feature: every request fails, and names the feature.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, mpsc};

use object_store::ObjectStore;
use object_store::path::Path as Key;

use crate::aws::{AwsKeys, AwsRole};
use crate::metadata::PathMetadata;
use crate::path::parse;

/// The client for one bucket. This build never creates a client.
pub(crate) type S3Bucket = dyn ObjectStore;

fn unsupported_error() -> io::Error {
    let message =
        "this program was built without object store support; enable the Cargo feature `s3` of streamkeeper";
    io::Error::new(ErrorKind::Unsupported, message)
}

/// The store that holds a remote path, and the path's key in it.
///
/// # Errors
/// Always, because this build has no S3 support.
pub(crate) fn store(path: &Path) -> io::Result<(Arc<dyn ObjectStore>, Key)> {
    s3_bucket(path)
}

/// Like [`store`], for a directory whose content the caller owns.
///
/// # Errors
/// As [`store`].
pub(crate) fn owned_store(directory: &Path) -> io::Result<(Arc<dyn ObjectStore>, Key)> {
    store(directory)
}

pub(crate) fn native_metadata(_path: &Path) -> io::Result<Option<PathMetadata>> {
    Err(unsupported_error())
}

pub(crate) fn remove_native_directory(_path: &Path, _is_recursive: bool) -> io::Result<bool> {
    Err(unsupported_error())
}

/// The message of an object store error. If an I/O error caused it, that error's message is used.
pub(crate) fn explain(error: &object_store::Error) -> String {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.find(|cause| cause.is::<io::Error>()).map_or_else(|| error.to_string(), ToString::to_string)
}

pub(crate) fn s3_bucket(path: &Path) -> io::Result<(Arc<S3Bucket>, Key)> {
    parse(path)?;
    Err(unsupported_error())
}

pub(crate) fn process_credentials() -> io::Result<AwsKeys> {
    Err(unsupported_error())
}

pub(crate) fn role_credentials(_role: &AwsRole) -> io::Result<AwsKeys> {
    Err(unsupported_error())
}

/// Does nothing, because this build caches no clients.
pub(crate) fn clear_client_cache() {}

pub(crate) fn begin<T>(_request: impl Future<Output = T>) -> io::Result<mpsc::Receiver<T>> {
    Err(unsupported_error())
}

pub(crate) fn await_result<T>(_receiver: &mpsc::Receiver<object_store::Result<T>>) -> io::Result<T> {
    Err(unsupported_error())
}

pub(crate) fn wait<T>(request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
    await_result(&begin(request)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s3_path_fails_with_an_error_that_names_the_cargo_feature() {
        let path = Path::new("s3://bucket/key");
        for error in [store(path).err(), crate::disk::read(path).err(), crate::object::open(path).err()] {
            let error = error.expect("an error");
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.to_string().contains("feature `s3`"), "{error}");
        }
    }
}
