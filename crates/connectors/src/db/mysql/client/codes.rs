//! Classifies MySQL and MariaDB error codes as retryable or fatal, following their references
//! (<https://dev.mysql.com/doc/mysql-errors/8.4/en/server-error-reference.html>,
//! <https://mariadb.com/kb/en/mariadb-error-code-reference/>).

use crate::db::Answer;

/// The transient error codes. Any other code is blamed on the statement.
const ANSWERS: &[(Answer, &[u64])] = &[
    // The server or its storage: disk full, out of memory, table full, an error of the storage engine or while writing a file.
    (Answer::TryAgain, &[1021, 1026, 1030, 1037, 1038, 1041, 1114]),
    // Connections: too many, no host name, a bad handshake, host blocked, too many of one user, a user's hourly limit, lost on the way.
    (Answer::TryAgain, &[1040, 1042, 1043, 1129, 1152, 1158, 1159, 1160, 1161, 1184, 1203, 1226, 2006, 2013]),
    // Not ready (Galera), shutting down, killed, idle for too long.
    (Answer::TryAgain, &[1047, 1053, 1077, 1079, 1080, 1317, 1927, 4031]),
    // A failover: `--read-only`, a read-only transaction, `innodb_read_only`.
    (Answer::TryAgain, &[1290, 1792, 1836]),
    // Locks: no lock in time, the lock table is full, a deadlock, a lock with NOWAIT; a row has changed since it was read, a table was redefined.
    (Answer::TryAgain, &[1020, 1205, 1206, 1213, 1412, 3572]),
    // A statement that takes longer than the server allows.
    (Answer::TryAgain, &[1969, 3024]),
    // Group replication: rolled back by a plugin or a hook; the cluster's or engine's temporary errors.
    (Answer::TryAgain, &[1297, 3100, 3101]),
    // ProxySQL: no server in time.
    (Answer::TryAgain, &[9001, 9002]),
    // An error during COMMIT.
    (Answer::StartAgain, &[1180]),
];

pub(super) fn answer(number: u64) -> Answer {
    let found = ANSWERS.iter().find(|(_, numbers)| numbers.contains(&number));
    found.map_or(Answer::Wrong, |(answer, _)| *answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_pass_is_told_from_what_is_wrong() {
        for number in [1040, 1047, 1053, 1205, 1213, 1290, 1792, 1836, 1927] {
            assert_eq!(answer(number), Answer::TryAgain, "{number}");
        }
        assert_eq!(answer(1180), Answer::StartAgain);
        // Access denied, no such database, table or column, a duplicate, a value that does not fit.
        for number in [1045, 1049, 1146, 1054, 1062, 1264, 1406] {
            assert_eq!(answer(number), Answer::Wrong, "{number}");
        }
    }
}
