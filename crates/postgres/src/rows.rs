//! Sends a query result to the client, which may fetch it in parts.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, StringArray};
use streamkeeper_pg_catalog::{Type, Value};
use streamkeeper_sql::zone::Zone;
use streamkeeper_types::schema::{DataType, Field, to_arrow_schema};

use crate::error::{Error, Result, error};
use crate::query::{Interrupt, RunningQuery};
use crate::values::{Writer, modifier, type_of, with_length};
use crate::wire::MessageStream;

/// A column of a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) data_type: Type,
    pub(crate) modifier: i32,
}

impl Column {
    pub(crate) fn of(field: &Field) -> Self {
        Self {
            name: field.name.clone(),
            data_type: type_of(&field.data_type.kind),
            modifier: modifier(&field.data_type.kind),
        }
    }

    pub(crate) fn new(name: &str, data_type: Type) -> Self {
        Self { name: name.to_owned(), data_type, modifier: -1 }
    }
}

/// The format codes (text or binary) of the result columns. An empty list means text; a single code applies
/// to all columns.
#[derive(Debug, Clone, Default)]
pub(crate) struct Formats(pub(crate) Vec<i16>);

impl Formats {
    pub(crate) fn is_binary(&self, at: usize) -> bool {
        self.0.get(if self.0.len() == 1 { 0 } else { at }) == Some(&1)
    }
}

/// A statement error or a connection error.
pub(crate) enum Failure {
    /// The client is told, and goes on.
    Statement(Error),
    Connection(std::io::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Statement(error)
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::Connection(error)
    }
}

/// The rows that have not been sent.
pub(crate) enum Rows {
    /// The next batch is the last of those that are there.
    Batches {
        fields: Vec<Field>,
        ready: Vec<RecordBatch>,
        job: Option<RunningQuery>,
    },
    Values {
        types: Vec<Type>,
        rows: std::vec::IntoIter<Vec<Value>>,
    },
}

/// The destination and the encoding settings for result rows.
pub(crate) struct SendContext<'a> {
    /// `None`: they are skipped.
    pub(crate) wire: Option<&'a mut MessageStream>,
    pub(crate) formats: &'a Formats,
    pub(crate) zone: Zone,
    pub(crate) interrupt: &'a Interrupt,
}

impl Rows {
    pub(crate) fn of_texts(names: &[String], rows: &[Vec<Option<String>>]) -> Result<Self> {
        let fields: Vec<Field> = names.iter().map(|name| Field::new(name, DataType::string())).collect();
        let column = |at: usize| -> ArrayRef {
            Arc::new(rows.iter().map(|row| row.get(at)?.as_deref()).collect::<StringArray>())
        };
        let batch = RecordBatch::try_new(to_arrow_schema(&fields), (0..names.len()).map(column).collect());
        Ok(Self::Batches {
            fields,
            ready: vec![batch.map_err(|reason| error("XX000", reason.to_string()))?],
            job: None,
        })
    }

    /// Sends at most so many, and says how many.
    pub(crate) fn send(
        &mut self,
        most: u64,
        SendContext { mut wire, formats, zone, interrupt }: SendContext<'_>,
    ) -> Result<u64, Failure> {
        let mut sent = 0;
        match self {
            Self::Values { types, rows } => {
                for row in rows.take(usize::try_from(most).unwrap_or(usize::MAX)) {
                    sent += 1;
                    let Some(wire) = &mut wire else { continue };
                    wire.put_row(types.len(), |out| {
                        for (at, (value, data_type)) in row.iter().zip(&*types).enumerate() {
                            match value {
                                Value::Null => out.extend((-1i32).to_be_bytes()),
                                value => with_length(out, 0, |out| {
                                    value.write(*data_type, formats.is_binary(at), out)
                                }),
                            }
                        }
                    })?;
                }
            }
            Self::Batches { fields, ready, job } => {
                while sent < most {
                    let next = match (ready.pop(), &mut *job) {
                        (None, Some(job)) => job.next(interrupt)?,
                        (batch, _) => batch,
                    };
                    let Some(batch) = next else {
                        *job = None;
                        break;
                    };
                    let count = (most - sent).min(batch.num_rows() as u64) as usize;
                    ready.extend(
                        (count < batch.num_rows()).then(|| batch.slice(count, batch.num_rows() - count)),
                    );
                    sent += count as u64;
                    let Some(wire) = &mut wire else { continue };
                    let batch = batch.slice(0, count);
                    let writers = fields.iter().zip(batch.columns()).enumerate();
                    let writers = writers.map(|(at, (field, array))| {
                        Writer::new(&field.data_type.kind, array, formats.is_binary(at), zone)
                    });
                    let writers = writers.collect::<Result<Vec<_>>>()?;
                    (0..count).try_for_each(|row| {
                        wire.put_row(writers.len(), |out| {
                            writers.iter().for_each(|writer| writer.field(row, out))
                        })
                    })?;
                }
            }
        }
        Ok(sent)
    }
}
