//! Kills the snapshot queries of replaced readers. The query of a whole table holds its metadata lock until the client
//! has read all rows, so a frozen reader would block DDL on that table, and all statements that queue behind it.
//!
//! A replaced reader holds nothing else. Each binlog connection has a random server id, so none displaces another.

use streamkeeper_dataflow::api::cleanup::Cleanup;
use streamkeeper_dataflow::base::fencing::FencingToken;
use xxhash_rust::xxh3::xxh3_64;

use super::server::{Server, endpoint};
use crate::db::mysql::client::Address;

const OPERATION: &str = "cannot kill the snapshot queries of earlier attempts";

/// Appends a comment with the token to a query. The server's process list shows it.
pub(super) fn labeled(query: &str, token: &FencingToken) -> String {
    format!("{query} /* {}{} */", label_prefix(token), token.number)
}

fn label_prefix(token: &FencingToken) -> String {
    format!("streamkeeper {:016x}:", xxh3_64(token.writer.as_bytes()))
}

/// Whether a query belongs to an attempt that no region of the job runs any longer.
fn is_replaced(query: &str, token: &FencingToken) -> bool {
    let number = || query.strip_suffix(" */")?.rsplit_once(&label_prefix(token))?.1.parse().ok();
    number().is_some_and(|number| token.supersedes(number, false))
}

/// A user may see and kill its own connections, so the cleanup needs no privilege.
pub(super) fn cleanup(address: &Address) -> Cleanup {
    let address = address.clone();
    Cleanup::new(format!("{} (snapshots of {})", endpoint(&address), address.user), move |token| {
        let mut server = Server::open(&address)?;
        let list = format!(
            "SELECT id, RIGHT(info, 64) FROM information_schema.processlist WHERE info LIKE '%{}%'",
            label_prefix(token)
        );
        for [id, query] in server.query_rows(OPERATION, &list)? {
            if let (Ok(id), true) = (id.parse::<u64>(), is_replaced(&query, token)) {
                server.execute(OPERATION, &format!("KILL CONNECTION {id}"))?;
            }
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_query_of_a_replaced_attempt_of_the_same_writer_is_killed() {
        let token = |writer: &str, number| FencingToken { writer: writer.into(), number, oldest_running: 5 };
        let is_killed = |owner| is_replaced(&labeled("SELECT a FROM t", &owner), &token("w", 7));

        assert!(is_killed(token("w", 4)));
        assert!(!is_killed(token("w", 5)) && !is_killed(token("w", 8)) && !is_killed(token("other", 4)));
    }
}
