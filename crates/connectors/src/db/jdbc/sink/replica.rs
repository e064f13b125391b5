//! Prepares a sink that writes as a replica does: the rows have passed the source's triggers already.

use streamkeeper_dataflow::OperatorResult;

use super::super::target::{ColumnDefault, query_rows};
use super::JdbcSink;
use super::connection::SinkConnection;

impl JdbcSink {
    /// Fails if the session cannot keep the table's triggers from firing.
    pub(super) fn reject_triggers(&self, connection: &SinkConnection) -> OperatorResult<()> {
        let dialect = self.database.dialect.target_dialect();
        let query = dialect.active_triggers_query(&self.target.name);
        let triggers = connection.write(|session| query_rows::<1>(session, &query))?.concat();
        if triggers.is_empty() {
            return Ok(());
        }

        let remedy = dialect.trigger_remedy(&self.database.dialect.quoted(self.database.dialect.user()));
        Err(self.write_error(format!(
            "{} would fire again for rows that the source has written. {remedy}",
            triggers.join(", ")
        )))
    }

    /// The sink that leaves the table's generated columns to the server.
    pub(super) fn without_generated_columns(&self, connection: &SinkConnection) -> OperatorResult<Self> {
        let dialect = self.database.dialect.target_dialect();
        let mut generated = connection.write(|session| dialect.view_columns(session, &self.target.name))?;
        generated.retain(|column| column.default == ColumnDefault::Generated);

        let is_written = |name: &String| {
            self.target.keys.contains(name)
                || !generated.iter().any(|column| dialect.is_same_column(&column.name, name))
        };
        let columns = self.written.iter().copied().zip(self.target.columns.iter().cloned());
        let mut sink = self.clone();
        (sink.written, sink.target.columns) = columns.filter(|(_, name)| is_written(name)).unzip();
        Ok(sink)
    }
}
