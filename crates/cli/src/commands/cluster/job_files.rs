//! Uploads the jars and Python modules of a job, before the job is submitted.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use streamkeeper_cluster::job_files::{PackedFile, set_files};
use streamkeeper_cluster::rest::bodies::catalog::{FileLimits, UploadRequest};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_node::sql::job_files::{collect, uses_files};

use super::client::Client;
use crate::Failure;

const FILES_PATH: &str = "/v1/streamkeeper/files";

/// The cluster's limit for the files of one job, unless it accepts none.
pub(super) fn max_bytes(client: &Client) -> Result<Option<u64>, Failure> {
    Ok(Some(client.get_as::<FileLimits>(FILES_PATH)?.max_bytes).filter(|bytes| *bytes > 0))
}

/// Uploads the files of a job's UDFs, and lists them in its spec.
pub(super) fn upload(client: &Client, spec: &mut JobSpec) -> Result<(), Failure> {
    if !uses_files(spec) {
        return Ok(());
    }
    let Some(max_bytes) = max_bytes(client)? else { return Ok(()) };

    let files = collect(spec, max_bytes).map_err(Failure::usage)?;
    let chunks: BTreeMap<&str, &[u8]> = files.iter().flat_map(PackedFile::chunks).collect();
    for (digest, chunk) in chunks {
        client
            .post(FILES_PATH, &UploadRequest { digest: digest.to_owned(), data: STANDARD.encode(chunk) })?;
    }
    set_files(spec, &files.iter().map(|packed| packed.file().clone()).collect::<Vec<_>>());
    Ok(())
}
