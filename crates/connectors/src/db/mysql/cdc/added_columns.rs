//! Decides whether a restored job can start to read a column, and reports new columns that a job does not
//! read.
//!
//! The rows emitted so far are treated as NULL in an added column. That is correct unless DDL filled the
//! column, or a change that the job has already read set a value in it.

use std::sync::Arc;

use streamkeeper_dataflow::OperatorResult;

use super::Settings;
use super::emitter::BinlogCaptureSpec;
use super::layout::is_same_column_name;
use super::progress::{SnapshotProgress, Tables, quoted};
use super::server::Server;
use super::statements::Statement;
use super::tokenizer::TokenCursor;
use crate::db::cdc::RESNAPSHOT;

impl Settings {
    /// Checks the columns that were added to the job's projection since its checkpoint.
    pub(super) fn check_added_columns(&self, tables: &mut Tables, server: &mut Server) -> OperatorResult<()> {
        let projected = &self.spec.projection.columns;
        let was_read =
            |name: &str| tables.read_columns.iter().flatten().any(|read| is_same_column_name(read, name));
        for column in projected.iter().filter(|column| !was_read(&column.name)) {
            for table in &tables.read {
                let entry = (table.name.clone(), column.name.to_lowercase());
                if table.layout.find(&column.name).is_none() {
                    if server
                        .current_layout(&table.name)?
                        .is_some_and(|layout| layout.find(&column.name).is_none())
                    {
                        return Err(server.fatal_error(format!(
                            "table {} has no column `{}`: add it before you resume the job",
                            table.name, column.name
                        )));
                    }
                    if !column.data_type.nullable {
                        return Err(server.fatal_error(format!(
                            "the added column `{}` is declared NOT NULL, but earlier rows lack it. {RESNAPSHOT}",
                            column.name
                        )));
                    }
                    tables.awaited_columns.insert(entry);
                    continue;
                }

                let has_emitted = tables.read_columns.is_some() && table.read != SnapshotProgress::Nothing;
                if has_emitted && !tables.null_columns.contains(&entry) {
                    let query = format!(
                        "SELECT 1 FROM {} WHERE {} IS NOT NULL LIMIT 1",
                        table.name.quoted(),
                        quoted(&column.name)
                    );
                    if !server.query_rows::<1>("cannot check an added column", &query)?.is_empty() {
                        self.spec.divergence.report_missed_values(&table.name, &column.name)?;
                    }
                }
            }
        }
        tables.read_columns = Some(projected.iter().map(|column| column.name.clone()).collect());
        Ok(())
    }
}

impl BinlogCaptureSpec {
    /// Records the columns that a statement has added to the captured tables.
    pub(super) fn track_added_columns(
        &self,
        statement: &Statement<'_>,
        before: &Tables,
        tables: &mut Arc<Tables>,
    ) -> OperatorResult<()> {
        let Tables { read, null_columns, awaited_columns, .. } = Arc::make_mut(tables);
        // Stop treating a column as all NULL if it is gone, or if this statement may have filled it, as
        // MODIFY … NOT NULL does.
        null_columns.retain(|(name, column)| {
            read.iter().any(|table| table.name == *name && table.layout.find(column).is_some())
                && !clauses_naming(statement.words(), column).any(fills_rows)
        });

        for table in read.iter() {
            let Some(old) = before.read.iter().find(|old| old.name == table.name) else { continue };
            if Arc::ptr_eq(&old.layout, &table.layout) {
                continue;
            }

            for column in table.layout.columns.iter().filter(|column| old.layout.find(&column.name).is_none())
            {
                let entry = (table.name.clone(), column.name.to_lowercase());
                let clauses = || clauses_naming(statement.words(), &column.name);
                let is_null = clauses().next().is_some() && !clauses().any(fills_rows);
                let was_awaited = awaited_columns.remove(&entry);

                if !self.projection.columns.iter().any(|field| is_same_column_name(&field.name, &column.name))
                {
                    self.divergence.warn_of_unread_column(&table.name, &column.name);
                } else if !(was_awaited && is_null) && table.read != SnapshotProgress::Nothing {
                    // Unless it was awaited, the column replaces one whose values the job has emitted.
                    self.divergence.report_missed_values(&table.name, &column.name)?;
                }
                if is_null {
                    null_columns.insert(entry);
                }
            }
        }
        Ok(())
    }
}

/// The comma-separated clauses of a statement that name `column`, other than in `AFTER column`.
fn clauses_naming<'a>(statement: TokenCursor<'a>, column: &str) -> impl Iterator<Item = TokenCursor<'a>> {
    statement.split_at_commas().into_iter().filter(move |clause| {
        let mut tokens = clause.suffixes().take_while(|rest| !{ *rest }.take("AFTER"));
        tokens.any(|mut rest| rest.name().is_some_and(|name| is_same_column_name(name, column)))
    })
}

/// Whether a clause of ALTER TABLE may give existing rows a value.
fn fills_rows(clause: TokenCursor<'_>) -> bool {
    const FILLING_KEYWORDS: [&str; 8] =
        ["NOT NULL", "DEFAULT", "AS", "AUTO_INCREMENT", "SERIAL", "PRIMARY", "CHANGE", "RENAME"];
    let has = |word: &str| clause.suffixes().any(|mut rest| rest.take(word));

    // Without explicit_defaults_for_timestamp, a TIMESTAMP is NOT NULL.
    (has("TIMESTAMP") && !has("NULL"))
        || clause.suffixes().any(|mut rest| !rest.take("DEFAULT NULL") && rest.take_any(&FILLING_KEYWORDS))
}
