//! The files that a job carries: the jars and Python modules of its UDFs.
//!
//! A client cuts each file into chunks, uploads them under their SHA-256 digests, and lists the digests in the
//! job's spec. The chunks are stored in the cluster's checkpoint directory, from which every process that plans
//! the job makes a local copy.
//!
//! - `manifest`: the list of files in a spec (no I/O)
//! - `content`: packs files into chunks, and extracts them
//! - `store`: a JobManager's chunk store: uploads, checks at submission, and deletion
//! - `needs`: the chunks that jobs still need (no I/O)

pub(crate) mod content;
mod manifest;
mod needs;
mod recent_uses;
mod store;

pub use self::content::{PackedFile, extract};
pub(crate) use self::manifest::with_statements_of;
pub use self::manifest::{files_of, set_files, store_of};
pub(crate) use self::store::{ChunkStore, UploadError, with_relocated_store};

/// The configuration key of the size limit.
pub const MAX_SIZE_KEY: &str = "streamkeeper.job-files.max-size";

/// The error for a job whose files exceed the limit.
pub fn too_large(max_bytes: u64) -> String {
    format!(
        "the job's jars and Python modules exceed the limit of {max_bytes} bytes; remove unneeded ones, or raise \
         {MAX_SIZE_KEY} on the JobManagers (0: upload nothing, and read the files from their paths on each host)"
    )
}
