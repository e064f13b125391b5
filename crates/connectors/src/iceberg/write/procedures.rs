//! The maintenance procedures of an Iceberg catalog, with the names and parameters that they have in Spark.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use streamkeeper_connector_api::catalog::{ProcedureArgument, ProcedureArguments, ProcedureResult};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;

use super::compaction::{Compaction, CompactionOptions};
use super::expire::{MAX_SNAPSHOTS, commit_expiry};
use super::{check_writable, orphans, retry_delay};
use crate::iceberg::catalog::{Catalog, History, IcebergTableRef};
use crate::iceberg::format::metadata::MAIN;
use crate::iceberg::format::retention::RetentionPolicy;

const EXPIRE_SNAPSHOTS: &str = "expire_snapshots";
const REMOVE_ORPHAN_FILES: &str = "remove_orphan_files";
const REWRITE_DATA_FILES: &str = "rewrite_data_files";

pub(in crate::iceberg) const SIGNATURES: &[(&str, &[&str])] = &[
    (EXPIRE_SNAPSHOTS, &["table", "older_than", "retain_last"]),
    (REMOVE_ORPHAN_FILES, &["table", "older_than"]),
    (REWRITE_DATA_FILES, &["table", "strategy", "sort_order", "options", "where", "branch"]),
];

const MAX_CONFLICTS: u32 = 20;

/// The minimum age of an orphan file, because a younger file may still be committed. Spark has the same
/// minimum and default.
const MIN_ORPHAN_AGE_MS: i64 = 24 * 3_600_000;
const DEFAULT_ORPHAN_AGE_MS: i64 = 3 * MIN_ORPHAN_AGE_MS;

pub(in crate::iceberg) fn call(
    catalog: Arc<dyn Catalog>,
    catalog_name: &str,
    database: &str,
    procedure: &str,
    mut arguments: ProcedureArguments,
) -> OperatorResult<ProcedureResult> {
    let invalid_table = || invalid_argument("table", "a table of this catalog, such as 'shop.orders'");
    let Some(ProcedureArgument::Text(table)) = arguments.remove("table") else { return Err(invalid_table()) };
    let table_ref = match name_parts(&table)[..] {
        [name] => IcebergTableRef::new(catalog, database, name),
        [database, name] => IcebergTableRef::new(catalog, database, name),
        [owner, database, name] if owner == catalog_name => IcebergTableRef::new(catalog, database, name),
        _ => return Err(invalid_table()),
    };

    match procedure {
        EXPIRE_SNAPSHOTS => expire_snapshots(&table_ref, &arguments),
        REMOVE_ORPHAN_FILES => remove_orphan_files(&table_ref, &arguments),
        REWRITE_DATA_FILES => rewrite_data_files(table_ref, arguments),
        _ => Err(OperatorError::fatal("there is no such procedure")),
    }
}

/// Splits a name at the dots outside of backticks.
fn name_parts(name: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let parts = name.split(|character| {
        is_quoted ^= character == '`';
        character == '.' && !is_quoted
    });
    parts.map(|part| part.trim_matches('`')).collect()
}

fn invalid_argument(parameter: &str, expected: &str) -> OperatorError {
    OperatorError::fatal(format!("the argument `{parameter}` must be {expected}"))
}

fn rewrite_data_files(
    table_ref: IcebergTableRef,
    arguments: ProcedureArguments,
) -> OperatorResult<ProcedureResult> {
    let table = table_ref.load(History::Heads)?;
    let mut options = CompactionOptions::of(&table.metadata.properties);
    options.is_on_demand = true;
    let mut branch = table.metadata.property("branch").unwrap_or(MAIN).to_owned();
    for argument in arguments {
        match argument {
            ("strategy", ProcedureArgument::Text(strategy)) if strategy.eq_ignore_ascii_case("binpack") => {}
            ("strategy", _) => {
                return Err(invalid_argument("strategy", "'binpack': sorting is not supported"));
            }
            ("branch", ProcedureArgument::Text(name)) if table.metadata.reference(&name).is_some() => {
                branch = name
            }
            ("branch", _) => return Err(invalid_argument("branch", "the name of an existing branch")),
            ("options", ProcedureArgument::Map(overrides)) => {
                for (name, value) in overrides {
                    let invalid_value =
                        |reason| OperatorError::fatal(format!("'{name}' = '{value}' is invalid: {reason}"));
                    if !options.set(&name, &value).map_err(invalid_value)? {
                        notice::warn(
                            WarningKind::NoEffect,
                            format_args!(
                                "the option '{name}' = '{value}' is not supported, and has no effect"
                            ),
                        );
                    }
                }
            }
            ("options", _) => {
                return Err(invalid_argument("options", "a map, such as MAP['rewrite-all', 'true']"));
            }
            (parameter, _) => return Err(invalid_argument(parameter, "omitted: it is not supported")),
        }
    }

    let totals = Compaction::new(table_ref, &branch).run_to_end(&options)?.ok_or_else(|| {
        table.fatal_error(
            "the compaction keeps conflicting with another writer that rewrites the same files. \
             Retry while no other job or engine compacts the table",
        )
    })?;
    Ok(vec![
        ("rewritten_data_files_count", totals.rewritten_data_files),
        ("added_data_files_count", totals.added_data_files),
        ("rewritten_bytes_count", totals.rewritten_bytes),
        ("removed_delete_files_count", totals.removed_delete_files),
    ])
}

fn remove_orphan_files(
    table_ref: &IcebergTableRef,
    arguments: &ProcedureArguments,
) -> OperatorResult<ProcedureResult> {
    let now_ms = SystemClock.now_ms();
    let cutoff_ms = match arguments.get("older_than") {
        None => now_ms - DEFAULT_ORPHAN_AGE_MS,
        Some(ProcedureArgument::Timestamp(time_ms)) if *time_ms <= now_ms - MIN_ORPHAN_AGE_MS => *time_ms,
        Some(_) => {
            let expected =
                "a TIMESTAMP at least 24 hours ago, because a running job may still commit younger files";
            return Err(invalid_argument("older_than", expected));
        }
    };

    let cutoff = UNIX_EPOCH + Duration::from_millis(cutoff_ms.max(0).unsigned_abs());
    let count = orphans::remove_orphan_files(table_ref, cutoff)?;
    Ok(vec![("deleted_files_count", count as i64)])
}

fn expire_snapshots(
    table_ref: &IcebergTableRef,
    arguments: &ProcedureArguments,
) -> OperatorResult<ProcedureResult> {
    let now_ms = SystemClock.now_ms();
    let mut table = table_ref.load(History::All)?;
    check_writable(&table, MAIN)?;
    let mut policy = RetentionPolicy::of(&table.metadata).map_err(|reason| table.fatal_error(reason))?;
    for (parameter, value) in arguments {
        match (*parameter, value) {
            ("older_than", ProcedureArgument::Timestamp(time_ms)) => {
                policy.set_max_snapshot_age(now_ms.saturating_sub(*time_ms).max(0));
            }
            ("older_than", _) => return Err(invalid_argument(parameter, "a TIMESTAMP")),
            ("retain_last", ProcedureArgument::Integer(count @ 1..)) => policy.min_snapshots = *count,
            _ => return Err(invalid_argument(parameter, "a positive integer")),
        }
    }

    let mut snapshot_count = 0;
    let mut file_count = 0;
    let mut conflicts = 0;
    loop {
        let expiry = policy.expiry(&table.metadata, now_ms, MAX_SNAPSHOTS);
        if expiry.snapshots.is_empty() && expiry.references.is_empty() {
            return Ok(vec![
                ("expired_snapshots_count", snapshot_count),
                ("deleted_files_count", file_count),
            ]);
        }

        match commit_expiry(table_ref, &table, &expiry)? {
            Some(deleted @ 1..) => {
                snapshot_count += expiry.snapshots.len() as i64;
                file_count += deleted as i64;
                conflicts = 0;
            }
            _ if conflicts < MAX_CONFLICTS => {
                conflicts += 1;
                interrupt::sleep(retry_delay(conflicts)?)?;
            }
            _ => return Err(table.fatal_error("every attempt conflicted with a concurrent commit; retry")),
        }
        table = table_ref.load(History::All)?;
    }
}
