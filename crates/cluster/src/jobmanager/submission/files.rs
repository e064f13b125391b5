//! Completes and checks the [files](crate::job_files) of a job that is submitted or upgraded.

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::jobs::{JobFile, JobSpec};
use streamkeeper_diagnostics::warn;

use crate::job_files::{PackedFile, files_of, set_files};
use crate::jobmanager::handle::JobManagerHandle;

impl JobManagerHandle {
    /// Ensures that the chunk store has all files that `spec` lists. The caller must block chunk deletion
    /// until the spec is in ZooKeeper.
    ///
    /// A spec without a file list comes from the SQL Gateway, the web UI, or a client that uploads nothing.
    /// Such a spec inherits the files of `previous`, the version that it replaces. Files found on this host
    /// override the inherited ones, and are returned.
    pub(crate) fn admit_files(
        &self,
        spec: &mut JobSpec,
        previous: Option<&JobSpec>,
    ) -> Result<Vec<PackedFile>> {
        let invalid = |spec: &JobSpec, reason| Error::invalid_job(spec.name.clone(), reason);
        let mut local = Vec::new();
        if spec.details.files.is_none() && self.files().max_bytes() > 0 {
            local = self.planner().local_files(spec).unwrap_or_else(|reason| {
                warn!(NoEffect, "job {} reads its files from their paths on each host: {reason}", spec.name);
                Vec::new()
            });
            self.files().add(&local)?;
            let inherited =
                previous.map(files_of).transpose().map_err(|error| invalid(spec, String::from(error)))?;
            let files = merge_files(inherited.unwrap_or_default(), &local);
            if !files.is_empty() {
                set_files(spec, &files);
            }
        }
        let Some(missing) = self.files().check(spec)? else { return Ok(local) };
        let reason = format!(
            "the cluster has no copy of {}: it was not uploaded, or was deleted with the last job that needed it; \
             submit the script again",
            missing.display()
        );
        Err(invalid(spec, reason))
    }
}

/// The `local` files, followed by those `inherited` ones that they do not replace.
fn merge_files(inherited: Vec<JobFile>, local: &[PackedFile]) -> Vec<JobFile> {
    let local = local.iter().map(PackedFile::file);
    let is_replaced = |old: &JobFile| local.clone().any(|new| new.path == old.path);
    local.clone().cloned().chain(inherited.into_iter().filter(|old| !is_replaced(old))).collect()
}
