//! Lets the remaining deletes cascade at the end of the input.
//!
//! A parent's delete can meet child rows for three reasons: their changes lag, they are ahead and refer to a
//! later parent with the same key, or the input omits cascading actions. No timeout or barrier distinguishes these.
//! Once all related tables have received their whole input, only the last reason remains.

use streamkeeper_dataflow::OperatorResult;

use super::super::target::is_true;
use super::group::Group;
use super::registry::MemberState;
use super::rejection::MAX_QUERY_ROWS;
use super::waiting::WaitingChange;

impl Group<'_> {
    /// Writes the deletes that would cascade, if no related table can receive another change.
    pub(super) fn cascade_if_ended(&mut self) -> OperatorResult<()> {
        let has_ended = self.states().all(|state| state.has_input_ended && state.writer.staging.is_none());
        if !has_ended || !self.is_whole() || !self.waiting().any(|waiting| waiting.rejection.would_cascade) {
            return Ok(());
        }

        while self.retry()? {}
        if self.has_moving_rows()? {
            return Ok(());
        }

        for locked in self.locked.iter_mut().rev() {
            let writer = &mut locked.state.writer;
            writer.relations.referrers.retain(|key| !key.cascades());
            writer.retry(|waiting| waiting.rejection.would_cascade)?;
        }
        Ok(())
    }

    /// Whether a cascade could hit a row that waits to move to another parent, and destroy more than its change
    /// restores.
    fn has_moving_rows(&self) -> OperatorResult<bool> {
        for MemberState { writer, .. } in self.states() {
            let Some(sql) = writer.row_sql() else { continue };

            let changes = writer.waiting.values().map(WaitingChange::change);
            let conditions = Vec::from_iter(changes.filter_map(|change| sql.move_condition(&change)));
            for conditions in conditions.chunks(MAX_QUERY_ROWS) {
                let query = format!("SELECT {}", conditions.join(" OR "));
                let rows = writer.connection.write(|session| session.query(&query))?;
                if rows.iter().flatten().flatten().any(|result| is_true(result)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
