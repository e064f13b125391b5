//! Classifies PostgreSQL's SQLSTATE codes as retryable or fatal, following Appendix A, "PostgreSQL Error
//! Codes" (<https://www.postgresql.org/docs/current/errcodes-appendix.html>). A code has five characters, of
//! which the first two are the class.

use crate::db::Answer;

/// Codes and classes with their recovery. The first match wins; any other code is blamed on the statement.
const ANSWERS: &[(&str, Answer)] = &[
    // transaction_resolution_unknown, statement_completion_unknown
    ("08007", Answer::StartAgain),
    ("40003", Answer::StartAgain),
    // Connection exceptions. PgBouncer has 08P01 for all that it says itself.
    ("08", Answer::TryAgain),
    // read_only_sql_transaction: a standby, or a primary that is replaced
    ("25006", Answer::TryAgain),
    // idle_in_transaction_session_timeout, transaction_timeout
    ("25P03", Answer::TryAgain),
    ("25P04", Answer::TryAgain),
    // transaction_integrity_constraint_violation
    ("40002", Answer::Wrong),
    // Transaction rollback: serialization_failure, deadlock_detected
    ("40", Answer::TryAgain),
    // Insufficient resources: disk_full, out_of_memory, too_many_connections
    ("53", Answer::TryAgain),
    // cant_change_runtime_param
    ("55P02", Answer::Wrong),
    // Object not in prerequisite state: object_in_use, lock_not_available
    ("55", Answer::TryAgain),
    // Operator intervention: query_canceled, admin_shutdown, crash_shutdown, cannot_connect_now
    ("57", Answer::TryAgain),
    // System errors: io_error
    ("58", Answer::TryAgain),
    // snapshot_too_old
    ("72000", Answer::TryAgain),
];

pub(super) fn answer(code: &str) -> Answer {
    let found = ANSWERS.iter().find(|(begin, _)| code.starts_with(begin));
    found.map_or(Answer::Wrong, |(_, answer)| *answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_pass_is_told_from_what_is_wrong() {
        for code in [
            "08006", "08P01", "25006", "40001", "40P01", "53100", "53300", "55P03", "57014", "57P01",
            "57P02", "57P03", "58030",
        ] {
            assert_eq!(answer(code), Answer::TryAgain, "{code}");
        }
        for code in ["08007", "40003"] {
            assert_eq!(answer(code), Answer::StartAgain, "{code}");
        }
        for code in ["22001", "22021", "23505", "28P01", "3D000", "40002", "42501", "42P01", "XX000"] {
            assert_eq!(answer(code), Answer::Wrong, "{code}");
        }
    }
}
