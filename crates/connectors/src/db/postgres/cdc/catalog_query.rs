//! Reads the catalogs of any number of members with one query.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Deserialize;
use serde_json::json;
use streamkeeper_dataflow::OperatorResult;

use super::catalog::Catalog;
use super::progress::Table;
use super::setup::first_value;
use super::shared_progress::SharedProgress;
use super::visibility::VisibleTransactions;
use super::{PostgresStartupMode, Settings};
use crate::db::cdc::DivergenceMode;
use crate::db::postgres::client::{Connection, literal};

/// A member's index, its settings, and the tables that it captures even if they no longer match.
pub(super) type CatalogRequest<'a> = (usize, &'a Settings, &'a [Table]);

pub(super) struct Catalogs {
    pub(super) by_member: BTreeMap<usize, Arc<Catalog>>,
    /// The transactions whose DDL the catalogs include.
    pub(super) visible: VisibleTransactions,
}

impl Catalogs {
    /// Whether DDL has changed a member's tables since `progress` stored their definitions.
    pub(super) fn has_changed(&self, member: usize, progress: &SharedProgress) -> bool {
        self.by_member[&member] != progress.member(member).catalog
    }
}

/// The result of `catalog.sql`.
#[derive(Deserialize)]
struct Response {
    /// The tables of all members.
    catalog: Catalog,
    /// The OIDs of the tables that each member's options match by name.
    named: BTreeMap<usize, Vec<u32>>,
    /// The OIDs of each table's partitions and inheriting tables.
    children: BTreeMap<u32, Vec<u32>>,
}

impl Response {
    fn children(&self, oid: u32) -> impl Iterator<Item = &u32> {
        self.children.get(&oid).into_iter().flatten()
    }

    fn catalog_of(&self, (member, settings, captured): CatalogRequest<'_>) -> Catalog {
        let is_partition = |oid: &&u32| self.catalog.table(**oid).is_some_and(|table| table.parent.is_some());
        let mut matched = BTreeSet::new();
        let mut unvisited = self.named.get(&member).cloned().unwrap_or_default();
        while let Some(oid) = unvisited.pop() {
            if matched.insert(oid) {
                unvisited.extend(self.children(oid).filter(is_partition));
            }
        }

        let captured: BTreeSet<u32> = captured.iter().map(|table| table.oid).collect();
        let mut tables: Vec<_> =
            matched.union(&captured).filter_map(|oid| self.catalog.table(*oid)).cloned().collect();
        let is_bounded = settings.start == PostgresStartupMode::Snapshot;
        for table in &mut tables {
            table.is_matched = matched.contains(&table.oid);
            table.has_unmatched_children = self.children(table.oid).any(|child| !matched.contains(child));
            table.retain_declared_key(&settings.spec.key);
            if is_bounded {
                table.entries.clear();
            }
            if is_bounded || settings.spec.divergence == DivergenceMode::Warn {
                table.unpublished_writes = 0;
            }
        }
        Catalog { publication: self.catalog.publication.clone().filter(|_| !is_bounded), tables }
    }
}

/// The only name that a regular expression matches, if it has no operators.
pub(super) fn literal_name(pattern: &str) -> Option<String> {
    let mut name = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => name.push(characters.next().filter(|escaped| !escaped.is_alphanumeric())?),
            '.' | '*' | '+' | '?' | '|' | '^' | '$' | '(' | ')' | '[' | ']' | '{' | '}' => return None,
            _ => name.push(character),
        }
    }
    Some(name)
}

/// Reads the current definitions for at least one member.
pub(super) fn query_catalogs(
    connection: &mut Connection,
    requests: &[CatalogRequest<'_>],
) -> OperatorResult<Catalogs> {
    let (_, database, _) = requests[0];
    let failed = database.operation_error("cannot list tables");
    let probe = "SELECT to_regclass('pg_publication_namespace')";
    let published_schemas = match first_value(&connection.query(probe).map_err(&failed)?) {
        Some(_) => "SELECT oid, pnpubid, pnnspid FROM pg_publication_namespace",
        None => "SELECT 0::oid, 0::oid, 0::oid",
    };

    let mut patterns = Vec::new();
    let mut oids = Vec::new();
    for (member, Settings { schema, table, .. }, captured) in requests {
        patterns.push(
            json!({ "member": member, "schemas": schema, "tables": table, "exact": literal_name(table) }),
        );
        oids.extend(captured.iter().map(|table| table.oid.to_string()));
    }
    let query = format!(
        "WITH parameters (publication, captured, patterns) AS (SELECT {}::name, '{{{}}}'::oid[], {}::json), \
         published_schemas (oid, pnpubid, pnnspid) AS ({published_schemas}) SELECT * FROM ({}) AS definitions",
        literal(&database.publication),
        oids.join(","),
        literal(&json!(patterns).to_string()),
        include_str!("catalog.sql")
    );
    let rows = connection.query(&query).map_err(&failed)?;

    let response: Response = serde_json::from_str(first_value(&rows).unwrap_or_default())
        .map_err(|error| database.fatal_error(format!("cannot parse the table definitions: {error}")))?;
    let visible = rows.first().and_then(|row| VisibleTransactions::parse(row.get(1)?.as_deref()?));
    Ok(Catalogs {
        by_member: requests
            .iter()
            .map(|request| (request.0, Arc::new(response.catalog_of(*request))))
            .collect(),
        visible: visible
            .ok_or_else(|| database.fatal_error("the server returned no transaction snapshot"))?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_patterns_without_operators_are_literal_names() {
        assert_eq!(literal_name(r"order_items\.v\$2").as_deref(), Some("order_items.v$2"));
        for pattern in ["t.*", r"t\d", "a|b", "t[12]", "t\\"] {
            assert_eq!(literal_name(pattern), None, "{pattern}");
        }
    }
}
