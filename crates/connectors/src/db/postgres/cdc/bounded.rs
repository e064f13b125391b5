//! Reads tables in `snapshot` mode, which needs no publication and no slot.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;

use super::Settings;
use super::attempt::{Attempt, AttemptResult};
use super::catalog::Catalog;
use super::progress::{Progress, Table};
use super::shared_progress::SharedProgress;
use crate::db::cdc::RESNAPSHOT;
use crate::db::postgres::client::Connection;

impl Attempt<'_> {
    /// Updates the tables that remain to be read, at the start, on resuming and after DDL.
    pub(super) fn prepare_bounded(
        &self,
        connection: &mut Connection,
        emitted: &mut SharedProgress,
    ) -> AttemptResult<()> {
        let catalogs = self.query_catalogs(connection, self.all_members(), emitted)?;
        let mut members = emitted.resolve_all();
        self.for_each_member(
            self.all_members().filter(|member| emitted.has_unread(*member)),
            |member, settings| {
                settings.update_unread_tables(connection, &mut members[member], &catalogs.by_member[&member])
            },
        )?;
        *emitted = SharedProgress::new(members);
        self.send(Vec::new(), emitted)
    }
}

impl Settings {
    fn update_unread_tables(
        &self,
        connection: &mut Connection,
        progress: &mut Progress,
        catalog: &Arc<Catalog>,
    ) -> OperatorResult<()> {
        progress.tables.retain(Table::has_emitted);
        let started_count = progress.tables.len();
        for table in self.captured_tables(catalog)? {
            let is_same = |other: &&mut Table| {
                other.oid == table.oid || (other.schema == table.schema && other.name == table.name)
            };
            match progress.tables[..started_count].iter_mut().find(is_same) {
                Some(started) if started.oid == 0 => started.oid = table.oid,
                Some(_) => {}
                None => progress.tables.push(Table { checksum: None, ..table }),
            }
        }

        for table in progress.tables.iter_mut().filter(|table| table.needs_snapshot()) {
            let Some(current) = catalog.table(table.oid) else {
                return Err(
                    self.fatal_error(format!("table {table} was dropped during its snapshot. {RESNAPSHOT}"))
                );
            };
            self.projected_columns(current)?;
            self.check_inheritance(current)?;

            let before = progress.catalog.table(table.oid);
            if let Some(before) = before.filter(|_| table.has_emitted()) {
                self.check_projected_values(before, current)?;
            }
            self.prepare_snapshot(table, before, current)?;
        }
        progress.catalog = Arc::clone(catalog);
        self.check_arrays(connection, progress)
    }
}
