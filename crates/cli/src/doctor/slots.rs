//! Databases whose log is followed. What a job that is gone has left there fills the server's disk, and nobody would look for it here.

use std::collections::BTreeMap;

use streamkeeper_cluster::{is_sealed, opened};
use streamkeeper_connectors::slots::{Slot, slot_of, unread};
use streamkeeper_coordination::config::secret::KEY_FILE_ENV;
use streamkeeper_sql::parser::{Statement, parse_script};

use super::facts::{Facts, SlotFacts};
use super::finding::Finding;

/// Databases that are asked.
const MAX_DATABASES: usize = 20;

/// The slots of the tables that are made by a script.
pub(crate) fn slots_of(script: &str) -> Vec<(Slot, BTreeMap<String, String>)> {
    let tables = parse_script(script).unwrap_or_default().into_iter().filter_map(|statement| {
        let Statement::CreateTable(table) = statement.node else { return None };
        let options: BTreeMap<String, String> = table.options.into_iter().collect();
        Some((slot_of(&options)?, options))
    });
    tables.collect()
}

/// Asks the databases of all tables that are made by these statements.
pub(super) fn look(statements: &[String]) -> SlotFacts {
    let tables = statements.iter().filter(|statement| statement.contains("postgres-cdc"));
    let tables = tables.flat_map(|statement| slots_of(&opened(statement)));
    let databases: BTreeMap<String, _> = tables.map(|(slot, options)| (slot.place, options)).collect();
    let mut facts = SlotFacts::default();
    for (place, options) in databases.iter().take(MAX_DATABASES) {
        if options.values().any(|value| is_sealed(value)) {
            facts.problems.push(format!(
                "the login for {place} is sealed; let {KEY_FILE_ENV} name the file with the cluster's key, which is `secret-key` in the data \
                 directory of `standalone`"
            ));
            continue;
        }
        match unread(options) {
            Ok(found) => {
                facts.databases += 1;
                facts.unread.extend(found);
            }
            Err(reason) => facts.problems.push(reason),
        }
    }
    facts
}

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let SlotFacts { databases, unread, problems } = &facts.slots;
    let why = "a server keeps its log for each slot until somebody reads it, at last until its disk is full";
    let left = unread.iter().map(|unread| {
        let Slot { name, place, drop } = &unread.slot;
        let seen = format!(
            "slot '{name}' of {place} is read by nobody, and {} MiB of the server's log are kept for it",
            unread.bytes >> 20
        );
        Finding::warn(
            "replication",
            seen,
            why,
            format!("start the job again that reads it, or run there: {drop}"),
        )
    });
    let unknown = problems.iter().map(|reason| {
        let change = "see to it that the database can be reached from here, by the login that the table has";
        Finding::warn("replication", format!("nobody knows which slots are read: {reason}"), why, change)
    });
    let mut findings: Vec<Finding> = left.chain(unknown).collect();
    if *databases > 0 && findings.is_empty() {
        findings.push(Finding::ok("replication", format!("all slots of {databases} databases are read")));
    }
    findings
}

#[cfg(test)]
mod tests {
    use streamkeeper_connectors::slots::Unread;

    use super::*;

    #[test]
    fn slots_that_nobody_reads_are_told_with_what_drops_them() {
        let script = "CREATE TABLE a (id INT) WITH ('connector' = 'postgres-cdc', 'hostname' = 'db', 'database-name' = 'shop', 'slot.name' = 'a'); \
                      CREATE TABLE b (id INT) WITH ('connector' = 'datagen'); INSERT INTO b SELECT * FROM a;";
        let (slot, _) = slots_of(script).remove(0);
        assert_eq!(slot.place, "db:5432/shop");
        let mut facts = Facts::new("1");
        assert!(judge(&facts).is_empty(), "no database is followed");
        facts.slots =
            SlotFacts { databases: 1, unread: vec![Unread { slot, bytes: 3 << 20 }], problems: vec![] };
        let found = judge(&facts).remove(0);
        assert!(found.seen.contains("'a' of db:5432/shop") && found.seen.contains("3 MiB"), "{}", found.seen);
        assert!(found.change.ends_with("SELECT pg_drop_replication_slot('a');"), "{}", found.change);
    }
}
