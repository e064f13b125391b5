//! Lets the remaining deletes cascade at the end of the input.
//!
//! A parent's delete can meet child rows for three reasons: their changes lag, they are ahead and refer to a
//! later parent with the same key, or the input omits cascading actions. No timeout or barrier distinguishes these.
//! Once all related tables have received their whole input, only the last reason remains.

use streamkeeper_dataflow::OperatorResult;

use super::group::Group;
use super::registry::MemberState;
use super::rejection::is_any_true;
use super::waiting::WaitingChange;

fn is_cascading_delete(waiting: &WaitingChange) -> bool {
    waiting.rejection.would_cascade && waiting.change().row.is_none()
}

impl Group<'_> {
    /// Writes the deletes that would cascade, if no related table can receive another change.
    pub(super) fn cascade_if_ended(&mut self) -> OperatorResult<()> {
        if !self.has_ended() || !self.is_whole() || !self.waiting().any(is_cascading_delete) {
            return Ok(());
        }

        while self.retry()? {}
        if self.has_moving_values() || self.has_moving_rows()? {
            return Ok(());
        }

        for locked in self.locked.iter_mut().rev() {
            let writer = &mut locked.state.writer;
            writer.relations.referrers.retain(|key| !key.cascades());
            writer.retry(is_cascading_delete)?;
        }
        Ok(())
    }

    /// Whether a row may be waiting for a deleted row's unique value, to which its own children already
    /// refer.
    fn has_moving_values(&self) -> bool {
        self.states().any(|MemberState { writer, .. }| {
            let Some(sql) = writer.row_sql() else { return false };
            let is_declared_key =
                |columns: &[String]| sql.checked.key.iter().all(|key| columns.contains(&key.name));
            sql.referrers.iter().any(|key| key.cascades() && !is_declared_key(&key.parent_columns))
                && writer.waiting.values().any(|waiting| waiting.change().row.is_some())
        })
    }

    /// Whether a cascade could hit a row that waits to move to another parent, and destroy more than its change
    /// restores.
    fn has_moving_rows(&self) -> OperatorResult<bool> {
        for MemberState { writer, .. } in self.states() {
            if writer.waiting.is_empty() || writer.sink.keys.is_empty() {
                continue;
            }
            let Some(sql) = writer.row_sql() else { return Ok(true) };

            let changes = writer.waiting.values().map(WaitingChange::change);
            let conditions = Vec::from_iter(changes.filter_map(|change| sql.move_condition(&change)));
            if writer.connection.write(|session| is_any_true(session, &conditions))? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
