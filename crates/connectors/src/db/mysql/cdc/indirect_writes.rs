//! Decides which outputs have missed rows of a [statement-based write](super::statement_writes).
//!
//! A write can reach any table through a trigger, a view or a stored function. So it concerns all outputs, unless
//! the server's catalog proves that it involves none of these.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_dataflow::OperatorResult;

use super::binlog_position::Offset;
use super::changes::PendingStatement;
use super::emitter::ChangeEmitter;
use super::failure::{ReadResult, for_each_output};
use super::follow::Session;
use super::harmless::stores_own_rows;
use super::progress::{Name, quoted};
use super::server::Server;
use super::statement_writes::{Dml, StatementWrite};
use super::tokenizer::{Syntax, Token, TokenCursor, tokenize};

/// The server allows no triggers in this database. Managed services write their heartbeats to it, as statements.
const SYSTEM_DATABASE: &str = "mysql";

/// The objects through which a statement can write other tables than its targets. Names are in lower case.
pub(super) struct Indirections {
    /// The end of the binlog after the catalog was queried.
    at: Offset,
    /// The views and stored functions. Even a view that is only read can call a function.
    programs: BTreeSet<Name>,
    /// The tables whose writes may go further, each with the reason.
    tables: BTreeMap<Name, String>,
    /// Whether the user sees all tables, views and functions.
    is_complete: bool,
}

fn lowercase(name: &Name) -> Name {
    Name { database: name.database.to_lowercase(), table: name.table.to_lowercase() }
}

/// The objects on which the lines of SHOW GRANTS give a privilege. `*` stands for all databases or tables.
fn granted_objects(grants: &[[String; 1]], privilege: &str) -> Vec<Name> {
    let mut objects = Vec::new();
    for [grant] in grants {
        let tokens = tokenize(grant, Syntax::default(), usize::MAX);
        let mut words = TokenCursor(&tokens);
        // A partial revoke has exceptions to a global privilege.
        if words.take("REVOKE") {
            return Vec::new();
        }

        let Some(object) = words.after("ON").filter(|_| words.take("GRANT")) else { continue };
        let privileges = TokenCursor(&words.0[..words.0.len() - object.0.len() - 1]).split_at_commas();
        if !privileges.into_iter().any(|mut listed| listed.take_any(&[privilege, "ALL PRIVILEGES"])) {
            continue;
        }
        let part = |token: &Token| match token {
            Token::Word(name) | Token::Quoted(name) => name.replace("\\_", "_"),
            Token::Symbol(symbol) => symbol.to_string(),
        };
        if let [database, Token::Symbol('.'), table, ..] = object.0 {
            objects.push(Name { database: part(database), table: part(table) });
        }
    }
    objects
}

impl Indirections {
    fn query(server: &mut Server, user: &str) -> OperatorResult<Self> {
        const WHAT: &str = "cannot list triggers and functions";
        const TRIGGERS: &str =
            "SELECT EVENT_OBJECT_SCHEMA, EVENT_OBJECT_TABLE FROM information_schema.TRIGGERS";
        const FUNCTIONS: &str = "SELECT ROUTINE_SCHEMA, ROUTINE_NAME FROM information_schema.ROUTINES WHERE ROUTINE_TYPE <> 'PROCEDURE'";
        const PARENTS: &str = "SELECT REFERENCED_TABLE_SCHEMA, REFERENCED_TABLE_NAME \
                               FROM information_schema.KEY_COLUMN_USAGE WHERE REFERENCED_TABLE_NAME IS NOT NULL";

        let names = |server: &mut Server, query: &str| -> OperatorResult<BTreeSet<Name>> {
            let rows = server.query_rows(WHAT, query)?.into_iter();
            Ok(rows.map(|[database, table]| lowercase(&Name { database, table })).collect())
        };
        let grants = server.query_rows(WHAT, "SHOW GRANTS")?;
        let trigger_grants = granted_objects(&grants, "TRIGGER");
        let with_triggers = names(server, TRIGGERS)?;
        // Otherwise the outputs derive the cascades, and know their parents.
        let parents = if server.logs_cascades() { names(server, PARENTS)? } else { BTreeSet::new() };
        let mut programs = names(server, FUNCTIONS)?;

        let mut tables = BTreeMap::new();
        for table in server.list_tables()? {
            let key = lowercase(&table.name);
            let covers_table = |object: &Name| {
                ["*", table.name.database.as_str()].contains(&object.database.as_str())
                    && ["*", table.name.table.as_str()].contains(&object.table.as_str())
            };
            let reason = if table.is_view() {
                programs.insert(key);
                continue;
            } else if with_triggers.contains(&key) {
                "has triggers".to_owned()
            } else if parents.contains(&key) {
                "is referenced by foreign keys".to_owned()
            } else if !stores_own_rows(&table.engine) {
                format!("has the engine {}", table.engine)
            } else if table.name.database != SYSTEM_DATABASE && !trigger_grants.iter().any(covers_table) {
                format!(
                    "may have triggers that the user cannot see; if it has none, run GRANT TRIGGER ON {}.* TO {user} \
                     and resume the job",
                    quoted(&table.name.database)
                )
            } else {
                continue;
            };
            tables.insert(key, reason);
        }

        let is_complete = granted_objects(&grants, "SELECT").iter().any(|object| object.database == "*");
        Ok(Self { at: server.binlog_end()?, programs, tables, is_complete })
    }

    /// How a statement may have written other tables than its targets.
    fn find(&self, dml: &Dml, user: &str) -> Option<String> {
        if let Some(name) = dml.names.iter().find(|name| self.programs.contains(&lowercase(name))) {
            return Some(format!("it uses the view or function {name}"));
        }
        for target in dml.targets.iter().filter(|_| !dml.creates_target) {
            if let Some(reason) = self.tables.get(&lowercase(target)) {
                return Some(format!("it writes table {target}, which {reason}"));
            }
        }
        (!self.is_complete && !is_system_write(dml)).then(|| {
            format!(
                "it may use views or functions that the user cannot see; if not, run GRANT SELECT ON *.* TO {user} \
                 and resume the job"
            )
        })
    }
}

fn is_system_write(dml: &Dml) -> bool {
    dml.targets.iter().all(|target| target.database == SYSTEM_DATABASE)
}

/// Describes the first target that an output captures, or from which it derives cascades.
fn find_needed_target(emitter: &ChangeEmitter, targets: &[Name]) -> Option<String> {
    if let Some(table) = targets.iter().find(|target| emitter.tables.position(target).is_some()) {
        return Some(format!("table {table}: the binlog has the statement, but not the rows"));
    }
    let mut nodes = emitter.cascades.iter().flat_map(|cascades| &cascades.graph.nodes);
    let parent = nodes.find(|node| targets.contains(&node.table))?;
    Some(format!("table {}, whose changes cascade", parent.table))
}

impl Session<'_> {
    /// Reports a divergence for each output that the latest statement may have written.
    pub(super) fn check_statement(&mut self) -> ReadResult<()> {
        let Some(PendingStatement { write, readers }) = self.changes.pending_statement.take() else {
            return Ok(());
        };
        let Some(write) = write else {
            self.indirections = None;
            return Ok(());
        };

        let (targets, indirection) = match &write {
            _ if readers.is_empty() => return Ok(()),
            StatementWrite::Dml(dml) => (&dml.targets[..], self.find_indirection(dml)?),
            StatementWrite::Unlisted(keywords) => {
                let end = self.changes.log.transaction_end();
                (&[][..], Some(format!("`{keywords}` before {end} is not known to be harmless")))
            }
        };

        for_each_output(readers, |output| {
            let emitter = &self.changes.outputs[output];
            let cause = match (find_needed_target(emitter, targets), &indirection) {
                (Some(target), _) => format!("a session whose binlog_format is not ROW has changed {target}"),
                (None, Some(indirection)) => format!(
                    "the binlog has a statement without its rows, as from a session whose binlog_format is not ROW, \
                     and it may have changed any table ({indirection})"
                ),
                (None, None) => return Ok(()),
            };
            emitter.spec.divergence.report(cause)
        })
    }

    fn find_indirection(&mut self, dml: &Dml) -> OperatorResult<Option<String>> {
        let outputs = self.outputs;
        let user = &outputs[0].address.user;
        let indirections = match self.indirections.take() {
            Some(indirections) => indirections,
            // A connection retains the global privileges that it had at its start.
            None => Indirections::query(&mut self.server.with_new_connection(), user)?,
        };
        let indirections = self.indirections.insert(indirections);
        let indirection = indirections.find(dml, user);
        if indirection.is_some() || is_system_write(dml) {
            return Ok(indirection);
        }

        // The catalog is newer than the statement.
        let end = indirections.at.clone();
        let removal = self.find_later_removal(&dml.names, &end)?;
        Ok(removal.map(|at| format!("a trigger, view or function that it may have used was removed at {at}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn privilege_is_found_on_the_server_a_database_and_a_table() {
        let grants = [
            "GRANT SELECT, REPLICATION SLAVE ON *.* TO `al`@`%`",
            "GRANT INSERT, TRIGGER ON `my\\_db`.* TO `al`@`%`",
            "GRANT ALL PRIVILEGES ON `shop`.`t` TO `al`@`%`",
            "GRANT `trigger`@`%` TO `al`@`%`",
        ];
        let objects = granted_objects(&grants.map(|grant| [grant.to_owned()]), "TRIGGER");
        assert_eq!(Vec::from_iter(objects.iter().map(Name::to_string)), ["my_db.*", "shop.t"]);
    }
}
