//! Replaces `hdfs` in a build without that feature: no store can be created, and the error names the feature.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::multipart::MultipartStore;
use object_store::path::Path as Key;

use crate::metadata::PathMetadata;
use crate::settings::Settings;

/// The HDFS client. It is uninhabited in this build.
#[derive(Clone)]
pub(crate) enum HdfsStore {}

impl HdfsStore {
    pub(crate) fn new(_authority: &str, _settings: &Settings) -> io::Result<Self> {
        let message = "this program was built without HDFS support; enable the Cargo feature `hdfs` of \
                       streamkeeper-files";
        Err(io::Error::new(ErrorKind::Unsupported, message))
    }

    pub(crate) fn to_object_store(&self, _owned_directory: Option<Key>) -> Arc<dyn ObjectStore> {
        match *self {}
    }

    pub(crate) fn uploads(&self) -> Arc<dyn MultipartStore> {
        match *self {}
    }

    pub(crate) fn metadata(&self, _key: &Key) -> io::Result<PathMetadata> {
        match *self {}
    }

    pub(crate) fn remove_directory(&self, _key: &Key, _is_recursive: bool) -> io::Result<()> {
        match *self {}
    }

    pub(crate) fn close_upload(&self, _id: &str) -> io::Result<()> {
        match *self {}
    }

    pub(crate) fn unfinished_uploads(&self, _directory: &Key) -> io::Result<Vec<(Key, String)>> {
        match *self {}
    }
}
