//! Decides whether a restored job can start to read a column.
//!
//! The rows emitted so far count as NULL in that column. This is correct unless DDL filled the column, or a
//! change that the job has already consumed had a value in it.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;

use super::Settings;
use super::catalog::{Catalog, TableDefinition};
use super::progress::Table;
use crate::db::postgres::client::{Connection, quoted};

impl Settings {
    /// Updates the column history of `table`, and reports newly read columns whose values the job has missed.
    /// `current` is the table's definition in `catalog`, and `stored` is the checkpointed catalog.
    pub(super) fn track_columns(
        &self,
        connection: &mut Connection,
        table: &mut Table,
        current: &TableDefinition,
        stored: &Catalog,
        catalog: &Catalog,
    ) -> OperatorResult<()> {
        let projected_names = || self.spec.projection.columns.iter().map(|column| &column.name);
        let has_emitted = table.has_emitted();
        let history = Arc::make_mut(&mut table.columns);
        let leaves: Vec<_> =
            catalog.leaves().filter(|leaf| catalog.streamed_oid(leaf) == current.oid).collect();

        let Some(read_before) = history.read.replace(projected_names().cloned().collect()) else {
            for column in leaves.iter().flat_map(|leaf| &leaf.columns) {
                history.written.insert(column.name.clone());
                if column.has_default || column.has_missing_value {
                    history.filled.insert(column.name.clone());
                }
            }
            return Ok(());
        };

        for leaf in leaves {
            let Some(before) = stored.table(leaf.oid) else { continue };
            let is_rewritten = before.file != leaf.file;
            for column in &leaf.columns {
                let is_filled = match before.columns.iter().find(|old| old.number == column.number) {
                    Some(old) => old.name != column.name || (is_rewritten && old.version != column.version),
                    None => column.has_missing_value || is_rewritten,
                };
                if is_filled {
                    history.filled.insert(column.name.clone());
                }
                if before.column(&column.name).is_none() && projected_names().all(|name| *name != column.name)
                {
                    self.spec.divergence.warn_of_unread_column(catalog.root(leaf), &column.name);
                }
            }
        }

        for name in
            projected_names().filter(|name| !read_before.contains(*name) && current.column(name).is_some())
        {
            let may_have_values = history.filled.contains(name) || history.written.contains(name);
            let has_value = format!("num_nonnulls({}) > 0", quoted(name));
            if has_emitted && may_have_values && self.has_row(connection, current, &has_value)? {
                self.spec.divergence.report_missed_values(current, name)?;
            }
        }
        history.written.extend(read_before);
        Ok(())
    }
}
