//! The binlog reader of one or more SQL tables, its *outputs*.

use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::cleanup::Cleanup;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use super::failure::ReadFailure;
use super::follow::Session;
use super::prerequisites::check_server_of;
use super::progress::{Progress, SnapshotProgress};
use super::reader_progress::ReaderProgress;
use super::server::{Server, endpoint};
use super::setup::end_position;
use super::{MySqlStartupMode, Settings, fence, parse_settings};
use crate::db::cdc::{CdcProjection, ChangeLogReader, ChangeSender, DivergenceMode};

/// All outputs have the same server, user and startup mode.
pub(super) struct BinlogReader {
    outputs: Vec<Settings>,
}

impl ChangeLogReader for BinlogReader {
    type Table = Settings;
    type TableProgress = Progress;
    type Progress = ReaderProgress;

    const NAME: &str = "mysql-cdc";
    const STORES_ROWS: bool = true;

    fn parse(
        table: &TableDescriptor,
        request: &ScanRequest,
        options: &Options<'_>,
    ) -> Result<Settings, ConnectorError> {
        parse_settings(table, request, options)
    }

    fn describe(table: &Settings) -> String {
        format!("mysql-cdc {} ({})", endpoint(&table.address), table.names)
    }

    fn projection(table: &Settings) -> &CdcProjection {
        &table.spec.projection
    }

    fn new(outputs: Vec<Settings>) -> Self {
        Self { outputs }
    }

    fn restore(&self, tables: Vec<Progress>) -> OperatorResult<ReaderProgress> {
        Ok(ReaderProgress::new(tables))
    }

    fn table_progress(&self, progress: &ReaderProgress, table: usize) -> Progress {
        progress.of_output(table)
    }

    fn start_position(&self) -> OperatorResult<Option<Progress>> {
        if self.outputs[0].startup_mode != MySqlStartupMode::Latest {
            return Ok(None);
        }

        let mut server = Server::open(&self.outputs[0].address)?;
        check_server_of(&self.outputs, &mut server)?;
        let at = end_position(&mut server)?;
        Ok(Some(Progress { at, start_server: Some(server.identity().to_owned()), ..Progress::default() }))
    }

    fn run_attempt(
        &self,
        emitted: &mut ReaderProgress,
        sender: &ChangeSender<ReaderProgress>,
    ) -> OperatorResult<()> {
        let opened = Session::open(&self.outputs, emitted, sender).inspect(|_| sender.on_connected());
        match opened.and_then(|mut session| session.run()) {
            Ok(()) => Ok(()),
            Err(_) if sender.signals.is_closed() => Ok(()),
            Err(ReadFailure::Reader(error)) => Err(error),
            Err(ReadFailure::Outputs(mut errors)) => {
                let fails_job =
                    |output: usize| self.outputs[output].spec.divergence != DivergenceMode::Suspend;
                if let Some(index) = errors.iter().position(|(output, _)| fails_job(*output)) {
                    return Err(errors.swap_remove(index).1);
                }
                for (output, error) in &errors {
                    sender.suspend(*output, error);
                }
                Ok(())
            }
        }
    }

    fn describe_position(progress: &ReaderProgress) -> String {
        let part = if progress.is_in_transaction { "the transaction after " } else { "" };
        format!("{part}{}", progress.at.offset)
    }

    fn cleanup(tables: &[&Settings]) -> Option<Cleanup> {
        Some(fence::cleanup(&tables.first()?.address))
    }

    fn retries(&self) -> u32 {
        self.outputs[0].retries
    }

    fn is_bounded(&self) -> bool {
        self.outputs[0].startup_mode == MySqlStartupMode::Snapshot
    }

    fn has_unread(progress: &ReaderProgress, table: usize) -> bool {
        progress.outputs[table].progress.has_unread()
    }

    fn is_in_transaction(progress: &ReaderProgress) -> bool {
        progress.is_in_transaction
    }

    fn is_within_transaction(progress: &ReaderProgress, table: usize) -> bool {
        progress.outputs[table].progress.within > 0
    }

    fn is_in_keyless_snapshot(progress: &ReaderProgress) -> bool {
        let mut tables = progress.outputs.iter().flat_map(|output| &output.progress.tables.read);
        tables.any(|table| table.read == SnapshotProgress::Some)
    }

    fn position(progress: &ReaderProgress, table: usize) -> u64 {
        progress.position(table).offset.to_number()
    }
}
