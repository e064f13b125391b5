//! Compares the checkpointed catalog with the current one, and reports DDL that changed rows or hid changes.
//!
//! DDL may have been undone between two checks, so the comparison uses OIDs and row versions, not only
//! values.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::WarningKind;

use super::Settings;
use super::catalog::{Catalog, ColumnDefinition, TableDefinition};
use super::progress::{KeyColumn, Progress, Table};
use super::visibility::VisibleTransactions;
use crate::db::cdc::RESNAPSHOT;
use crate::db::postgres::client::Connection;

impl Settings {
    /// Verifies that the captured tables' changes can still be streamed, and stores `catalog` in the
    /// progress.
    pub(super) fn reconcile(
        &self,
        connection: &mut Connection,
        progress: &mut Progress,
        catalog: &Arc<Catalog>,
        visible: &VisibleTransactions,
    ) -> OperatorResult<()> {
        let stored = Arc::clone(&progress.catalog);
        self.check_publication(&stored, catalog)?;

        for table in &mut progress.tables {
            let Some(current) = self.locate_table(table, &stored, catalog)? else { continue };
            if current.has_deferrable_key(&self.spec.key) {
                table.deferrable_since.get_or_insert(progress.within.unwrap_or_default());
            }
            self.check_inheritance(current)?;

            if let Some(before) = stored.table(table.oid) {
                self.check_table(before, current, catalog)?;
                if !self.keeps_checksum(table, before, current) {
                    table.checksum = None;
                }
                // The server does not let a table become unlogged while a publication names it.
                if before.file != current.file
                    && table.has_emitted()
                    && !(before.is_listed() && current.is_listed())
                {
                    self.inspect_rewrite(connection, table, current)?;
                }
                if current.is_partitioned {
                    self.check_partitions(connection, current, &stored, catalog)?;
                }
            }
            if table.needs_snapshot() {
                self.prepare_snapshot(table, stored.table(table.oid), current)?;
            }
            self.watch_for_rewrites(table, current, visible);
            self.track_columns(connection, table, current, &stored, catalog)?;
        }

        progress.catalog = Arc::clone(catalog);
        Ok(())
    }

    pub(super) fn report_divergence(&self, cause: impl std::fmt::Display) -> OperatorResult<()> {
        self.spec.divergence.report(format_args!("{}: {cause}", self.endpoint()))
    }

    fn check_publication(&self, stored: &Catalog, catalog: &Catalog) -> OperatorResult<()> {
        let name = &self.publication;
        let Some(current) = &catalog.publication else {
            return Err(self.fatal_error(format!(
                "publication '{name}' was dropped, so changes are missing. {RESNAPSHOT}"
            )));
        };
        let omitted = Vec::from_iter(current.omitted.iter().cloned()).join(", ");
        let Some(before) = &stored.publication else {
            // The job fails once the statistics show an omitted change.
            if !omitted.is_empty() {
                notice::warn(
                    WarningKind::NoEffect,
                    format_args!(
                        "publication '{name}' omits {omitted}, so such changes cannot be captured. Set a new \
                     'debezium.publication.name' if the tables have any"
                    ),
                );
            }
            return Ok(());
        };

        let has_partitions = catalog.tables.iter().any(|table| table.parent.is_some());
        if before.oid != current.oid {
            self.report_divergence(format!("publication '{name}' was recreated, or replaces another one"))
        } else if !current.omitted.is_subset(&before.omitted) {
            self.report_divergence(format!("publication '{name}' now omits {omitted}"))
        } else if before.is_via_root != current.is_via_root && has_partitions {
            Err(self.fatal_error(format!(
                "publish_via_partition_root of publication '{name}' was changed. {RESNAPSHOT}"
            )))
        } else if before.omitted != current.omitted
            || (before.version != current.version && before.definition == current.definition)
        {
            self.report_divergence(format!(
                "publication '{name}' was altered, and may have omitted changes before that"
            ))
        } else {
            Ok(())
        }
    }

    /// Returns the current definition of a captured table, or marks the table as gone.
    fn locate_table<'a>(
        &self,
        table: &mut Table,
        stored: &Catalog,
        catalog: &'a Catalog,
    ) -> OperatorResult<Option<&'a TableDefinition>> {
        let namesake = catalog
            .tables
            .iter()
            .find(|candidate| candidate.name == table.name && candidate.schema == table.schema);
        if table.oid == 0 {
            table.oid = namesake.map_or(0, |namesake| namesake.oid);
        }
        if namesake.is_some_and(|namesake| namesake.oid != table.oid && namesake.parent.is_none()) {
            return Err(self.fatal_error(format!(
                "table {table} was dropped and recreated: the rows read so far belong to the old table. {RESNAPSHOT}"
            )));
        }

        let was_matched = stored.table(table.oid).is_some_and(|before| before.is_matched);
        let current =
            catalog.table(table.oid).filter(|found| !table.is_gone && (found.is_matched || !was_matched));
        let Some(current) = current else {
            table.is_gone = true;
            return Ok(None);
        };
        table.schema.clone_from(&current.schema);
        table.name.clone_from(&current.name);

        if (current.entries.is_empty() && !current.is_partitioned)
            || catalog.streamed_oid(current) != table.oid
        {
            return Err(self.fatal_error(format!(
                "publication '{}' no longer includes table {table}, so changes are missing. {RESNAPSHOT}",
                self.publication
            )));
        }
        Ok(Some(current))
    }

    /// Reports DDL between the definitions `before` and `table` that changed rows or hid changes.
    fn check_table(
        &self,
        before: &TableDefinition,
        table: &TableDefinition,
        catalog: &Catalog,
    ) -> OperatorResult<()> {
        let publication = &self.publication;
        if !before.entries.is_empty() && !before.entries.iter().any(|entry| table.entries.contains(entry)) {
            self.report_divergence(format!(
                "table {table} left publication '{publication}' for a while, or its row filter or column list was \
                 changed"
            ))?;
        }
        if !before.entries.is_empty() && table.unpublished_writes > before.unpublished_writes {
            self.report_divergence(format!(
                "table {table} has had changes that the `publish` option of publication '{publication}' omits"
            ))?;
        }

        if !table.is_logged {
            self.report_divergence(format!("table {table} is now unlogged"))?;
        }

        // A suspension lets a pipeline adapt its target, so it also follows DDL that leaves the rows
        // unchanged.
        let has_lost_unique_key = !before.unique_keys.is_empty() && table.unique_keys.is_empty();
        let has_lost_old_rows = before.has_full_identity && !table.has_full_identity;
        if self.suspends() && (before.keys != table.keys || has_lost_unique_key || has_lost_old_rows) {
            self.report_divergence(format!("the key or the replica identity of table {table} was changed"))?;
        }

        self.check_projected_values(before, table)?;

        let is_rewritten = before.file != table.file;
        let omits_truncate =
            catalog.publication.as_ref().is_some_and(|current| current.omitted.contains("TRUNCATE"));
        if is_rewritten && (omits_truncate || catalog.streamed_oid(table) != table.oid) {
            self.report_divergence(format!(
                "table {table} was truncated or rewritten, and publication '{publication}' does not show which"
            ))?;
        }
        Ok(())
    }

    /// Reports DDL that may have changed the values of a projected column.
    pub(super) fn check_projected_values(
        &self,
        before: &TableDefinition,
        table: &TableDefinition,
    ) -> OperatorResult<()> {
        for name in self.spec.projection.columns.iter().map(|column| &column.name) {
            let Some(old) = before.column(name) else { continue };
            let Some(new) = table.column(name) else {
                return Err(self.fatal_error(format!(
                    "column `{name}` of table {table} was dropped or renamed: remove it from the script. {RESNAPSHOT}"
                )));
            };
            let has_new_type = old.type_oid != new.type_oid
                || (old.type_modifier.is_some() && old.type_modifier != new.type_modifier);
            let column = format_args!("column `{name}` of table {table}");
            if let Some(cause) = find_value_change(column, old, new, before.file != table.file) {
                self.report_divergence(cause)?;
            } else if self.suspends() && has_new_type {
                self.report_divergence(format!("the type of {column} was changed"))?;
            }
        }
        Ok(())
    }

    /// Checks that the rest of a table can be read. A snapshot that has not started takes the current key, and
    /// a partial one needs its key to identify and sort the rows as before.
    pub(super) fn prepare_snapshot(
        &self,
        table: &mut Table,
        before: Option<&TableDefinition>,
        current: &TableDefinition,
    ) -> OperatorResult<()> {
        self.check_row_security(current)?;
        // The changes to undo may predate the columns of a new key, and whole old rows need none.
        if table.key.is_empty() && (current.has_full_identity || table.has_emitted()) {
            return Ok(());
        }
        if !table.has_emitted() {
            table.key = current.snapshot_key();
            return Ok(());
        }

        let Some(before) = before else { return Ok(()) };
        let keeps_order = |KeyColumn { name, .. }: &KeyColumn| {
            before.column(name).zip(current.column(name)).is_some_and(|(old, new)| {
                old.type_oid == new.type_oid
                    && (old.collation.is_none()
                        || (old.collation == new.collation && old.lacks_operators == new.lacks_operators))
                    && find_value_change(name, old, new, before.file != current.file).is_none()
            })
        };
        if current.has_key(&table.key) && table.key.iter().all(keeps_order) {
            return Ok(());
        }
        self.report_divergence(format!("the key of table {table} was changed during its snapshot"))
    }

    /// Checks the partitions whose changes are published as changes of `root`. The stream does not name such
    /// partitions, so the job cannot start or stop capturing one individually.
    fn check_partitions(
        &self,
        connection: &mut Connection,
        root: &TableDefinition,
        stored: &Catalog,
        catalog: &Catalog,
    ) -> OperatorResult<()> {
        for before in stored.leaves().filter(|leaf| stored.streamed_oid(leaf) == root.oid) {
            match catalog.table(before.oid).filter(|leaf| catalog.streamed_oid(leaf) == root.oid) {
                Some(current) => self.check_table(before, current, catalog)?,
                None => self.report_divergence(format!("partition {before} was dropped or detached"))?,
            }
        }

        for leaf in catalog.leaves().filter(|leaf| catalog.streamed_oid(leaf) == root.oid) {
            if stored.table(leaf.oid).is_some_and(|before| stored.streamed_oid(before) == root.oid) {
                continue;
            }
            self.check_logged(leaf)?;
            self.warn_of_partial_identity(leaf);

            // Check the ancestors too, because a subpartition may have been attached together with its
            // parent.
            let ancestry = std::iter::successors(Some(leaf), |table| catalog.table(table.parent?));
            for attached in ancestry.filter(|table| table.was_attached) {
                let oid = attached.oid;
                let predates_attach =
                    format!("age(xmin) >= (SELECT age(xmin) FROM pg_inherits WHERE inhrelid = {oid})");
                if self.has_row(connection, leaf, &predates_attach)? {
                    self.report_divergence(format!(
                        "partition {leaf} was attached with rows, which cannot be captured with \
                         publish_via_partition_root"
                    ))?;
                }
            }
        }
        Ok(())
    }
}

/// Describes the DDL between two definitions of a column, unless it is known to preserve the text of its values.
fn find_value_change(
    column: impl std::fmt::Display,
    old: &ColumnDefinition,
    new: &ColumnDefinition,
    is_rewritten: bool,
) -> Option<String> {
    if old.number != new.number {
        Some(format!("{column} was replaced by another one"))
    } else if is_rewritten && old.version != new.version {
        Some(format!("{column} was altered and rewritten, and the WAL lacks the converted values"))
    } else if old.type_oid != new.type_oid && old.output.is_some() && old.output != new.output {
        Some(format!("the type of {column} was changed"))
    } else if !old.labels.is_subset(&new.labels) || !old.label_versions.is_subset(&new.label_versions) {
        Some(format!("an enum label of {column} was renamed"))
    } else if !old.composites.is_subset(&new.composites) {
        Some(format!("the attributes of a composite type in {column} were changed"))
    } else {
        None
    }
}
