//! The metadata of local and remote paths.

use std::time::SystemTime;

use object_store::ObjectMeta;

/// The metadata of a file, directory or object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathMetadata {
    /// The size of a file in bytes.
    pub length: u64,
    /// The modification time, if known.
    pub modified: Option<SystemTime>,
    /// The file type.
    pub kind: Kind,
    /// An object's ETag, which distinguishes it from other versions with the same key.
    pub tag: Option<String>,
}

/// The type of a path's target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A regular file or an object. Unlike a pipe, it can be read more than once.
    File,
    /// A directory or a key prefix.
    Directory,
    /// A pipe or a device.
    Other,
}

impl PathMetadata {
    pub(crate) fn from_local(metadata: &std::fs::Metadata) -> Self {
        let kind = match () {
            () if metadata.is_file() => Kind::File,
            () if metadata.is_dir() => Kind::Directory,
            () => Kind::Other,
        };
        Self { length: metadata.len(), modified: metadata.modified().ok(), kind, tag: None }
    }

    pub(crate) fn from_object_meta(object: &ObjectMeta) -> Self {
        let modified = Some(object.last_modified.into());
        let tag = object.e_tag.clone();
        Self { length: object.size, modified, kind: Kind::File, tag }
    }

    pub(crate) const DIRECTORY: Self = Self { length: 0, modified: None, kind: Kind::Directory, tag: None };
}
