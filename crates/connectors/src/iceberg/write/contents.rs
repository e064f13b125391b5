//! Truncates an Iceberg table, or replaces all its rows, in one snapshot.

use std::sync::Arc;

use streamkeeper_connector_api::contents::{ContentsSupport, TableContents};
use streamkeeper_connector_api::table::SinkRequest;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::sink::Committer;
use streamkeeper_diagnostics::warn;

use super::super::format::manifest::{Content, ContentFile};
use super::super::random_uuid;
use super::IcebergWriteTarget;
use super::collector::IcebergSink;
use super::commit::Commit;
use super::committer::IcebergCommitter;

pub(crate) const CONTENTS: ContentsSupport = ContentsSupport {
    open: |table, options| {
        let target = IcebergWriteTarget::from_options(table, &SinkRequest::default(), options)?;
        Ok(Box::new(IcebergCommitter::new(target)))
    },
    replacing_sink: |table, request, options| {
        let target = IcebergWriteTarget::from_options(table, request, options)?;
        let description = target.table_ref.description();
        let committer = Arc::new(IcebergCommitter::new(target));
        Ok((Arc::new(IcebergSink { committer, is_resnapshot: true }), description))
    },
};

/// Prepares a commit after which the table has only the files in `rounds`. The equality deletes of a round
/// apply to the rows of earlier rounds.
pub(super) fn replacement_commit(
    committer: &IcebergCommitter,
    rounds: Vec<Vec<ContentFile>>,
) -> OperatorResult<Commit> {
    let IcebergWriteTarget { table_ref, branch, .. } = &*committer.target;
    let files = (0..).zip(rounds).flat_map(|(round, files)| files.into_iter().map(move |file| (round, file)));
    // The equality deletes of the first round have no earlier rows to apply to.
    let (unused, files): (Vec<_>, Vec<_>) =
        files.partition(|(round, file)| *round == 0 && file.content == Content::EqualityDeletes);
    if !unused.is_empty() {
        let removed = committer
            .target
            .open()
            .and_then(|table| unused.iter().try_for_each(|(_, file)| table.storage.remove(&file.path)));
        if let Err(error) = removed {
            warn!(Growth, "cannot delete an unused delete file: {error}");
        }
    }

    let (rounds, files) = files.into_iter().unzip();
    let id = format!("{:032x}", random_uuid()?);
    Ok(Commit {
        base_sequence: Some(committer.prepare(&id)),
        sink: id.clone(),
        id,
        checkpoint: 0,
        table_name: (table_ref.database.clone(), table_ref.name.clone()),
        table_uuid: String::new(),
        branch: branch.clone(),
        overwrites: false,
        files,
        replacement_rounds: Some(rounds),
    })
}

impl TableContents for IcebergCommitter {
    fn has_rows(&self) -> OperatorResult<bool> {
        let Some(table) = self.target.table_ref.find()? else { return Ok(false) };
        table.has_data_files(&self.target.branch)
    }

    fn truncate(&self) -> OperatorResult<()> {
        if !self.has_rows()? {
            return Ok(());
        }
        self.commit(&[replacement_commit(self, Vec::new())?.encode()?])
    }
}
