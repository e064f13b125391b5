//! The reader of a database, which serves all its members through one slot.

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::api::cleanup::Cleanup;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use super::attempt::{Attempt, Interruption};
use super::pgoutput::format_lsn;
use super::progress::Progress;
use super::shared_progress::SharedProgress;
use super::{PostgresStartupMode, Settings, fence, job_slot};
use crate::db::cdc::{CdcProjection, ChangeLogReader, ChangeSender};

const TEMPORARY_SLOT_LOST: &str =
    "The query's temporary replication slot was dropped with its connection, so run the query again";

pub(super) struct WalReader {
    members: Vec<Settings>,
}

impl ChangeLogReader for WalReader {
    type Table = Settings;
    type TableProgress = Progress;
    type Progress = SharedProgress;

    const NAME: &str = "postgres-cdc";

    fn parse(
        table: &TableDescriptor,
        request: &ScanRequest,
        options: &Options<'_>,
    ) -> Result<Settings, ConnectorError> {
        super::parse_settings(table, request, options)
    }

    fn describe(table: &Settings) -> String {
        format!("postgres-cdc {} ({}.{})", table.endpoint(), table.schema, table.table)
    }

    fn projection(table: &Settings) -> &CdcProjection {
        &table.spec.projection
    }

    fn new(members: Vec<Settings>) -> Self {
        Self { members }
    }

    fn restore(&self, members: Vec<Progress>) -> OperatorResult<SharedProgress> {
        Ok(SharedProgress::new(members))
    }

    fn table_progress(&self, progress: &SharedProgress, member: usize) -> Progress {
        progress.resolve(member)
    }

    fn start_position(&self) -> OperatorResult<Option<Progress>> {
        let database = &self.members[0];
        if database.start != PostgresStartupMode::Latest {
            return Ok(None);
        }

        let mut connection = database.open()?;
        database.check_server(&mut connection)?;
        Ok(Some(Progress { next: database.end_of_log(&mut connection)?, ..Progress::default() }))
    }

    fn run_attempt(
        &self,
        emitted: &mut SharedProgress,
        sender: &ChangeSender<SharedProgress>,
    ) -> OperatorResult<()> {
        let has_temporary_slot = |progress: &SharedProgress| {
            progress.first_started().is_some_and(|member| member.is_slot_temporary)
        };
        if has_temporary_slot(emitted) {
            return Err(self.members[0].fatal_error(TEMPORARY_SLOT_LOST));
        }

        let attempt = Attempt::new(&self.members, emitted, sender);
        let outcome = match attempt.read(emitted) {
            Ok(()) | Err(Interruption::Stopped) => Ok(()),
            Err(Interruption::MemberFailed(member, error)) => attempt.suspend(member, error),
            Err(Interruption::Failed(error)) => Err(error),
        };
        match outcome {
            Err(error) if error.is_recoverable() && has_temporary_slot(emitted) => {
                Err(OperatorError::fatal(format!("{error}. {TEMPORARY_SLOT_LOST}")))
            }
            outcome => outcome,
        }
    }

    fn describe_position(progress: &SharedProgress) -> String {
        format!("LSN {}", format_lsn(progress.within.map_or(progress.next, |(lsn, _)| lsn)))
    }

    fn retries(&self) -> u32 {
        self.members.iter().map(|member| member.retries).max().unwrap_or_default()
    }

    fn is_bounded(&self) -> bool {
        self.members[0].start == PostgresStartupMode::Snapshot
    }

    fn has_unread(progress: &SharedProgress, member: usize) -> bool {
        progress.has_unread(member)
    }

    fn is_in_transaction(progress: &SharedProgress) -> bool {
        progress.defers_checkpoint()
    }

    fn is_within_transaction(progress: &SharedProgress, _: usize) -> bool {
        progress.within.is_some()
    }

    fn is_in_keyless_snapshot(progress: &SharedProgress) -> bool {
        progress.is_in_keyless_snapshot()
    }

    fn position(progress: &SharedProgress, member: usize) -> u64 {
        progress.position(member)
    }

    fn oldest_needed_position(progress: &SharedProgress) -> u64 {
        progress.next
    }

    fn retained_checkpoints(&self) -> usize {
        self.members.iter().map(|member| member.retained_checkpoints).max().unwrap_or_default()
    }

    fn slot_suffix(progress: &mut Progress) -> Option<&mut String> {
        progress.has_started().then_some(&mut progress.slot_suffix)
    }

    fn cleanup(tables: &[&Settings]) -> Option<Cleanup> {
        fence::cleanup(tables)
    }

    fn drop_slot(options: &OptionMap) -> Result<(), String> {
        job_slot::release(options)
    }
}
