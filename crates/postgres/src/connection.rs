//! Handles the messages of an authenticated client, in the simple and the extended query protocol.
//!
//! Invariant: after an error in the extended protocol, all messages are discarded until the next `Sync`.

use std::io;

use pgwire::messages::PgWireFrontendMessage as Frontend;
use pgwire::messages::data::{FieldDescription, NoData, ParameterDescription, RowDescription};
use pgwire::messages::extendedquery::{Bind, BindComplete, CloseComplete, ParseComplete, PortalSuspended};
use pgwire::messages::response::{CommandComplete, EmptyQueryResponse, ReadyForQuery, TransactionStatus};
use pgwire::messages::startup::{Authentication, BackendKeyData, ParameterStatus, SecretKey};
use streamkeeper_pg_catalog::Type;

use crate::column::Column;
use crate::error::error;
use crate::lexer;
use crate::rows::{Failure, Formats};
use crate::session::{Continuation, ExecuteOutcome, Portal, Session};
use crate::settings::Settings;
use crate::values::decode_as_text;
use crate::wire::{IncomingMessage, MessageStream};

/// Maximum size of a message, such as a statement or its parameters.
const MAX_MESSAGE_BYTES: usize = 2 << 20;

pub(crate) struct Connection {
    wire: MessageStream,
    session: Session,
    /// The settings that were last reported to the client.
    reported_settings: Option<Settings>,
}

impl Connection {
    pub(crate) fn new(wire: MessageStream, session: Session) -> Self {
        Self { wire, session, reported_settings: None }
    }

    /// Serves the client until it disconnects. `key` is the client's key for cancel requests.
    pub(crate) fn serve(mut self, key: [u8; 8]) -> io::Result<()> {
        let [id, secret] =
            [0, 4].map(|at| i32::from_be_bytes([key[at], key[at + 1], key[at + 2], key[at + 3]]));
        self.wire.clear_deadline()?;
        self.wire.put(&Authentication::Ok)?;
        self.wire.put(&BackendKeyData::new(id, SecretKey::I32(secret)))?;
        self.send_ready_for_query()?;

        let mut skips_until_sync = false;
        loop {
            let received = match self.wire.receive(MAX_MESSAGE_BYTES) {
                Err(reason) if reason.kind() == io::ErrorKind::InvalidData => {
                    self.wire.put_error("FATAL", &error("08P01", reason.to_string()))?;
                    return self.wire.send();
                }
                received => received?,
            };

            let (outcome, is_sync_point) = match received {
                IncomingMessage::Message(Frontend::Terminate(_)) => return Ok(()),
                IncomingMessage::Message(Frontend::Sync(_)) => (Ok(()), true),
                _ if skips_until_sync => continue,
                IncomingMessage::Message(Frontend::Query(query)) => {
                    (self.handle_simple_query(&query.query), true)
                }
                IncomingMessage::Message(message) => (self.handle_extended_message(message), false),
                IncomingMessage::Rejected(kind, rejection) => (Err(rejection.into()), kind == b'Q'),
            };

            let ends_implicit_transaction = is_sync_point && !skips_until_sync;
            let outcome = match outcome {
                Ok(()) if ends_implicit_transaction => {
                    self.session.commit_implicitly().map_err(Failure::from)
                }
                outcome => outcome,
            };
            match outcome {
                Ok(()) => {}
                Err(Failure::Connection(reason)) => return Err(reason),
                Err(Failure::Statement(rejection)) => {
                    self.session.on_statement_error(&rejection);
                    self.wire.put_error("ERROR", &rejection)?;
                    // Flush now: the client may wait for the error before it sends `Sync`.
                    self.wire.send()?;
                    skips_until_sync = true;
                }
            }
            if is_sync_point {
                skips_until_sync = false;
                self.send_ready_for_query()?;
            }
        }
    }

    fn send_ready_for_query(&mut self) -> io::Result<()> {
        self.session.close_unheld_portals();
        self.session.set_idle();
        self.session.pending_notices.drain(..).try_for_each(|notice| self.wire.put_notice(&notice))?;
        self.wire.encoding = self.session.settings().client_encoding();
        if self.reported_settings.as_ref() != Some(self.session.settings()) {
            for (name, value) in self.session.settings().changes_to_report(self.reported_settings.as_ref()) {
                self.wire.put(&ParameterStatus::new(name, value))?;
            }
            self.reported_settings = Some(self.session.settings().clone());
        }
        self.wire.put(&ReadyForQuery::new(match self.session.has_failed() {
            None => TransactionStatus::Idle,
            Some(false) => TransactionStatus::Transaction,
            Some(true) => TransactionStatus::Error,
        }))?;
        self.wire.send()
    }

    fn handle_simple_query(&mut self, text: &str) -> Result<(), Failure> {
        let mut statements = lexer::statements(text);
        statements.resize(statements.len().max(1), "");
        let count = statements.len();
        for (index, text) in statements.into_iter().enumerate() {
            let is_last = index + 1 == count;
            self.session.begin_statement(text);
            self.session.continuation = if is_last { Continuation::None } else { Continuation::Certain };
            let statement = self.session.prepare(text, &[])?;
            if !statement.parameters.is_empty() {
                return Err(error("42P02", "there is no parameter $1").into());
            }
            let formats = self.session.formats(&statement);
            self.session.bind(String::new(), Portal::new(statement, Vec::new(), formats))?;
            if let Some((columns, formats)) = self.session.describe("")? {
                self.wire.put(&row_description(columns, formats))?;
            }

            let outcome = self.session.execute("", u64::MAX, &mut self.wire)?;
            // Commit before the last response is sent, because a client may treat that response as the commit
            // acknowledgement.
            if is_last {
                self.session.commit_implicitly()?;
            }
            self.send_outcome(outcome)?;
        }
        Ok(())
    }

    fn send_outcome(&mut self, outcome: ExecuteOutcome) -> Result<(), Failure> {
        self.wire.encoding = self.session.settings().client_encoding();
        Ok(match outcome {
            ExecuteOutcome::Empty => self.wire.put(&EmptyQueryResponse::new()),
            ExecuteOutcome::Complete(tag) => self.wire.put(&CommandComplete::new(tag)),
            ExecuteOutcome::Suspended => self.wire.put(&PortalSuspended::new()),
        }?)
    }

    fn handle_extended_message(&mut self, message: Frontend) -> Result<(), Failure> {
        match message {
            Frontend::Parse(parse) => {
                self.session.begin_statement(&parse.query);
                let declared_types: Vec<Type> = parse
                    .type_oids
                    .iter()
                    .map(|oid| if *oid == 0 { Type::UNKNOWN } else { Type(*oid) })
                    .collect();
                self.session.parse(parse.name.unwrap_or_default(), &parse.query, &declared_types)?;
                self.wire.put(&ParseComplete::new())?;
            }
            Frontend::Bind(bind) => self.bind(bind)?,
            Frontend::Describe(describe) => {
                let name = describe.name.unwrap_or_default();
                let described = if describe.target_type == b'S' {
                    let statement = self.session.statement(&name)?;
                    self.wire.put(&ParameterDescription::new(
                        statement.parameters.iter().map(|data_type| data_type.0).collect(),
                    ))?;
                    self.session
                        .columns(&statement)
                        .map(|columns| row_description(columns, &Formats::default()))
                } else {
                    self.session.describe(&name)?.map(|(columns, formats)| row_description(columns, formats))
                };
                match described {
                    Some(described) => self.wire.put(&described)?,
                    None => self.wire.put(&NoData::new())?,
                }
            }
            Frontend::Execute(execute) => {
                let portal = execute.name.unwrap_or_default();
                self.session.begin_portal(&portal);
                self.session.continuation =
                    if self.wire.is_sync_next() { Continuation::None } else { Continuation::Possible };
                let max_rows = u64::try_from(execute.max_rows).ok().filter(|max_rows| *max_rows > 0);
                let outcome = self.session.execute(&portal, max_rows.unwrap_or(u64::MAX), &mut self.wire)?;
                self.send_outcome(outcome)?;
            }
            Frontend::Close(close) => {
                // Ignore the result: closing a statement or portal that does not exist is not an error.
                match (close.target_type, close.name.unwrap_or_default()) {
                    (b'S', name) => _ = self.session.deallocate(&name),
                    (_, name) => _ = self.session.close_portal(&name),
                }
                self.wire.put(&CloseComplete::new())?;
            }
            Frontend::Flush(_) => self.wire.send()?,
            // Ignore data that the client had already sent when its COPY FROM failed.
            Frontend::CopyData(_) | Frontend::CopyDone(_) | Frontend::CopyFail(_) => {}
            _ => return Err(error("08P01", "unexpected message").into()),
        }
        Ok(())
    }

    fn bind(&mut self, bind: Bind) -> Result<(), Failure> {
        let statement = self.session.statement(&bind.statement_name.unwrap_or_default())?;
        let supplied = bind.parameters.len();
        let required = statement.parameters.len();
        let formats = Formats(bind.parameter_format_codes);
        if supplied != required {
            return Err(error(
                "08P01",
                format!(
                    "bind message supplies {supplied} parameters, but the prepared statement requires {required}"
                ),
            )
            .into());
        }

        let values = bind.parameters.iter().zip(&statement.parameters).enumerate();
        let values = values.map(|(index, (value, data_type))| {
            value
                .as_ref()
                .map(|value| decode_as_text(value, *data_type, formats.is_binary(index), self.wire.encoding))
                .transpose()
        });
        let portal = Portal::new(
            statement.clone(),
            values.collect::<Result<_, _>>()?,
            Formats(bind.result_column_format_codes),
        );
        self.session.bind(bind.portal_name.unwrap_or_default(), portal)?;
        Ok(self.wire.put(&BindComplete::new())?)
    }
}

fn row_description(columns: &[Column], formats: &Formats) -> RowDescription {
    let field = |(index, Column { name, data_type, modifier }): (usize, &Column)| {
        FieldDescription::new(
            name.replace('\0', ""),
            0,
            0,
            data_type.0,
            data_type.size(),
            *modifier,
            formats.is_binary(index).into(),
        )
    };
    RowDescription::new(columns.iter().enumerate().map(field).collect())
}
