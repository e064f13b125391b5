//! Starts the statements that return rows, and runs `COPY … TO STDOUT`.

use std::sync::Arc;

use pgwire::messages::copy::{CopyDone, CopyOutResponse};

use super::{ExecuteOutcome, Portal, Session, column_types, result_type_changed_error};
use crate::column::Column;
use crate::command::Command;
use crate::copy::CopyEncoder;
use crate::error::{Result, error};
use crate::explain::ExplainOptions;
use crate::interrupt::Permissions;
use crate::position::PositionTracker;
use crate::preview::{ChangelogSample, Preview};
use crate::query::{self, QueryMode, ResultKind, StartedQuery};
use crate::rows::{BatchProducer, Encoding, Failure, Formats, Rows, SendContext, Wait};
use crate::statement::{Action, Statement};
use crate::subscribe::{SubscribeOptions, Subscription};
use crate::wire::MessageStream;

impl Session {
    pub(super) fn send_context<'a>(
        &'a self,
        wire: &'a mut MessageStream,
        encoding: Encoding<'a>,
        wait: Wait,
    ) -> SendContext<'a> {
        SendContext { wire, encoding, zone: self.zone, interrupt: &self.client.interrupt, wait }
    }

    /// Starts a statement that returns rows.
    pub(super) fn start(&mut self, Portal { statement, parameters, .. }: &Portal) -> Result<Rows> {
        let has_uncommitted_changes = self.has_uncommitted_changes();
        match &statement.action {
            Action::Read(_, read) => match self.read_without_job(statement, read, parameters)? {
                Some(rows) => Ok(rows),
                None => self.start_with_role(|session| session.start_job(statement, parameters, None)),
            },
            Action::Catalog => self.run_catalog_query(statement, parameters),
            Action::Command(Command::Show(name)) => self.show(name),
            Action::Subscribe(..) if has_uncommitted_changes && !self.transaction.is_block => Err(error(
                "0A000",
                "SUBSCRIBE never ends, so the earlier statements would never commit: COMMIT first",
            )),
            Action::Subscribe(options, query) => {
                self.start_with_role(|session| session.start_job(query, parameters, Some(options)))
            }
            Action::Explain(options, query) => {
                self.start_with_role(|session| session.explain(*options, query, parameters))
            }
            Action::Query(_) => {
                self.start_with_role(|session| session.start_job(statement, parameters, None))
            }
            _ => self.start_with_role(|session| {
                let canonical = match &statement.action {
                    Action::Flink(Some(template), _) => Some(template.substitute_parameters(parameters)?),
                    _ => None,
                };
                let (names, rows) = session
                    .run_statement(canonical.as_deref().unwrap_or(&statement.text))?
                    .table
                    .unwrap_or_default();
                if names.len() == column_types(statement.columns.as_deref()).count() {
                    Rows::from_texts(&names, &rows)
                } else {
                    Err(result_type_changed_error())
                }
            }),
        }
    }

    /// Starts a statement whose rows depend on the user's role, and records the permissions that it has used.
    fn start_with_role(&mut self, start: impl FnOnce(&mut Self) -> Result<Rows>) -> Result<Rows> {
        let role_before = self.client.interrupt.role()?;
        let mut rows = start(self)?;
        // The user's role may have changed during planning, so record the more privileged of the two roles.
        let role = role_before.max(self.client.interrupt.role()?);
        rows.permissions = Permissions { role, relations: self.engine.session().named_relations() };
        Ok(rows)
    }

    /// The text of a query for the engine, with its parameter values filled in.
    fn engine_text(&self, query: &Statement, parameters: &[Option<String>]) -> Result<String> {
        match &query.action {
            Action::Query(Some(template)) | Action::Read(template, _) => {
                template.substitute_parameters(parameters)
            }
            _ => Ok(query.text.clone()),
        }
    }

    fn explain(
        &mut self,
        options: ExplainOptions,
        query: &Statement,
        parameters: &[Option<String>],
    ) -> Result<Rows> {
        let text = format!("EXPLAIN {}", self.engine_text(query, parameters)?);
        let (_, lines) = self.run_statement(&text)?.table.unwrap_or_default();
        let lines = options.render(lines.iter().filter_map(|line| line.first()?.as_deref()));
        let lines: Vec<_> = lines.into_iter().map(|line| vec![Some(line)]).collect();
        let mut rows = Rows::from_texts(&[options.column().name], &lines)?;
        if options.is_analyze {
            rows.notices.push("ANALYZE is ignored: the query was not run".to_owned());
        }
        Ok(rows)
    }

    fn start_job(
        &mut self,
        statement: &Statement,
        parameters: &[Option<String>],
        subscription: Option<&SubscribeOptions>,
    ) -> Result<Rows> {
        let text = self.engine_text(statement, parameters)?;
        let positions = match subscription {
            Some(options) => options.position_tracker(&text, parameters)?,
            None => None,
        };
        let mode = match (subscription, positions.as_ref().map(PositionTracker::start_version)) {
            (None, _) => QueryMode::Snapshot,
            (Some(_), None) => QueryMode::Subscription,
            (Some(_), Some(start_version)) => QueryMode::ResumableSubscription(start_version),
        };

        let admission = &self.shared.admission;
        let interrupt = &self.client.interrupt;
        let StartedQuery { mut fields, kind, warnings, running } =
            query::start(&mut *self.engine, &text, mode, admission, interrupt)?;

        if !fields
            .iter()
            .map(|field| Column::from_field(field).data_type)
            .eq(column_types(statement.columns.as_deref()))
        {
            return Err(result_type_changed_error());
        }

        let timeout = self.settings.preview_timeout();
        let producer = match kind {
            ResultKind::Final => BatchProducer::Query(running),
            ResultKind::Preview => BatchProducer::Preview(Box::new(Preview::new(running, timeout, None))),
            ResultKind::ChangelogPreview(limit) => {
                let sample = ChangelogSample::new(fields.clone(), limit);
                BatchProducer::Preview(Box::new(Preview::new(running, timeout, Some(sample))))
            }
            ResultKind::Subscription => {
                let options = subscription.cloned().unwrap_or_default();
                let subscription = Subscription::new(running, &options, positions, &mut fields);
                BatchProducer::Subscription(Box::new(subscription))
            }
        };

        let mut rows = Rows::from_producer(fields, producer);
        rows.notices = warnings;
        rows.stale_reads = Some(self.engine.session().stale_reads());
        Ok(rows)
    }

    /// Sends all rows of `query` in the COPY sub-protocol.
    pub(super) fn copy(
        &mut self,
        encoder: &CopyEncoder,
        query: &Arc<Statement>,
        parameters: &[Option<String>],
        wire: &mut MessageStream,
    ) -> Result<ExecuteOutcome, Failure> {
        let mut rows = self.start(&Portal::new(query.clone(), parameters.to_vec(), Formats::default()))?;

        let columns = query.columns.as_deref().unwrap_or_default();
        let is_binary = encoder.is_binary();
        let formats = vec![i16::from(is_binary); columns.len()];
        wire.put(&CopyOutResponse::new(is_binary.into(), columns.len() as i16, formats))?;

        if let Some(header) = encoder.header_line(columns) {
            let mut encoded = Vec::new();
            encoder.encoding(wire.encoding).encode(&header, &mut encoded)?;
            wire.put_copy_data(|out| out.extend(encoded))?;
        }

        let sent = rows.send(u64::MAX, self.send_context(wire, Encoding::Copy(encoder), Wait::Forever))?;
        if let Some(trailer) = encoder.trailer(sent > 0) {
            wire.put_copy_data(|out| out.extend(trailer))?;
        }

        wire.put(&CopyDone::new())?;
        Ok(ExecuteOutcome::Complete(format!("COPY {sent}")))
    }
}
