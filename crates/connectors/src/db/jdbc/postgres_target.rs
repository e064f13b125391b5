//! Reads the constraints of a sink's table from PostgreSQL's catalog.

use super::dialect::{JdbcWriteTarget, Session};
use super::postgres_writer::{on_conflict_clause, to_sql_literals};
use super::target::{
    ForeignKey, LinkedTable, TargetColumn, TargetDialect, TargetTable, UniqueKey, is_true, query_rows,
};
use crate::db::DatabaseError;
use crate::db::postgres::client::literal;

pub(super) struct PostgresTarget;

/// The expression that quotes an identifier, even if it needs no quotes.
fn quoted_sql(name: &str) -> String {
    format!(r#"'"' || replace({name}, '"', '""') || '"'"#)
}

/// The subquery for the OIDs of a table and its partitions.
fn partition_tree_sql(oid: &str) -> String {
    format!(
        "WITH RECURSIVE tree (id) AS (SELECT {oid}::oid UNION SELECT inhrelid FROM pg_inherits, tree WHERE inhparent = id) \
         SELECT id FROM tree"
    )
}

// The queries read catalog columns that old servers lack through `to_jsonb`.

fn query_columns(session: &mut dyn Session, oid: &str) -> Result<Vec<TargetColumn>, DatabaseError> {
    let query = format!(
        "SELECT {name}, \
           CASE typtype WHEN 'd' THEN format_type(typbasetype, typtypmod) ELSE format_type(atttypid, atttypmod) END, \
           NOT (attnotnull OR typnotnull), 'citext' IN (typname, (SELECT b.typname FROM pg_type AS b WHERE b.oid = t.typbasetype)) \
             OR EXISTS (SELECT 1 FROM pg_collation AS o WHERE o.oid = attcollation AND to_jsonb(o) ->> 'collisdeterministic' = 'false'), \
           CASE WHEN to_jsonb(a) ->> 'attgenerated' <> '' THEN 'generated' \
                WHEN to_jsonb(a) ->> 'attidentity' <> '' THEN 'sequence' \
                WHEN atthasdef OR typdefault IS NOT NULL THEN 'value' END \
         FROM pg_attribute AS a JOIN pg_type AS t ON t.oid = atttypid \
         WHERE attrelid = {oid} AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
        name = quoted_sql("attname")
    );
    Ok(query_rows(session, &query)?.into_iter().map(TargetColumn::from_row).collect())
}

fn query_unique_keys(session: &mut dyn Session, oid: &str) -> Result<Vec<UniqueKey>, DatabaseError> {
    let query = format!(
        "SELECT indexrelid::regclass, {name}, indisunique AND indexprs IS NULL AND indpred IS NULL, indimmediate AND indisvalid \
         FROM pg_index AS i JOIN pg_attribute ON attrelid = indrelid \
         WHERE indrelid = {oid} AND (indisunique OR indisexclusion) AND ( \
           attnum = ANY ((indkey::int2[])[0:coalesce((to_jsonb(i) ->> 'indnkeyatts')::int, indnatts) - 1]) \
           OR indexprs IS NOT NULL AND attnum IN (SELECT refobjsubid FROM pg_depend \
             WHERE classid = 'pg_class'::regclass AND objid = indexrelid AND refobjid = indrelid)) \
         ORDER BY indexrelid, attnum",
        name = quoted_sql("attname")
    );
    let to_key = |rows: &[[String; 4]]| {
        let [name, _, is_plain, is_immediate] = &rows[0];
        UniqueKey {
            name: name.clone(),
            columns: rows.iter().map(|row| row[1].clone()).collect(),
            is_plain: is_true(is_plain),
            supports_upserts: is_true(is_plain) && is_true(is_immediate),
        }
    };
    Ok(query_rows(session, &query)?.chunk_by(|first, second| first[0] == second[0]).map(to_key).collect())
}

/// The condition that the constraint `k` is no copy for a partition.
const IS_DECLARED: &str = "coalesce(to_jsonb(k) ->> 'conparentid', '0') = '0'";

/// The condition that the session can see the parent rows of the constraint `k`, and that it is no copy for a
/// partition of the parent.
const HAS_VISIBLE_PARENT: &str = "NOT row_security_active(confrelid) AND NOT EXISTS ( \
    SELECT 1 FROM pg_constraint AS o \
    WHERE o.oid = (to_jsonb(k) ->> 'conparentid')::oid AND o.conrelid = k.conrelid)";

/// The query for the foreign keys that satisfy `condition`, if the session enforces them.
fn foreign_keys_query(oid: &str, condition: &str) -> String {
    format!(
        "SELECT conname, {column}, confrelid::regclass, {parent_column}, CASE WHEN confdeltype IN ('a', 'r') THEN 'RESTRICT' \
           WHEN confdeltype = 'c' THEN 'CASCADE' WHEN confdeltype = 'n' AND to_jsonb(k) ->> 'confdelsetcols' IS NULL THEN 'SET NULL' END, \
           CASE confupdtype WHEN 'c' THEN 'CASCADE' WHEN 'n' THEN 'SET NULL' WHEN 'd' THEN 'SET DEFAULT' \
           ELSE 'RESTRICT' END \
         FROM pg_constraint AS k, unnest(conkey, confkey) AS pair (child, parent), pg_attribute AS c, pg_attribute AS p \
         WHERE conrelid = {oid} AND contype = 'f' AND (c.attrelid, c.attnum) = (conrelid, pair.child) \
           AND (p.attrelid, p.attnum) = (confrelid, pair.parent) AND {condition} \
           AND current_setting('session_replication_role') <> 'replica' \
         ORDER BY conname",
        column = quoted_sql("c.attname"),
        parent_column = quoted_sql("p.attname")
    )
}

impl TargetDialect for PostgresTarget {
    fn inspect(&self, session: &mut dyn Session, table: &str) -> Result<Option<TargetTable>, DatabaseError> {
        let oid = format!("{}::regclass", literal(table));
        let query = format!(
            "SELECT oid::regclass, relhasrules OR (relkind = 'r' AND relhassubclass) \
               OR EXISTS (SELECT 1 FROM pg_trigger WHERE NOT tgisinternal AND tgrelid IN ({})) \
             FROM pg_class WHERE oid = {oid} AND relkind IN ('r', 'p')",
            partition_tree_sql(&oid)
        );
        let Some([name, has_triggers]) = query_rows(session, &query)?.pop() else { return Ok(None) };

        let foreign_keys = query_rows(session, &foreign_keys_query(&oid, HAS_VISIBLE_PARENT))?;
        Ok(Some(TargetTable {
            columns: query_columns(session, &oid)?,
            unique_keys: query_unique_keys(session, &oid)?,
            foreign_keys: ForeignKey::from_rows(&name, &foreign_keys),
            has_triggers: is_true(&has_triggers),
            is_transactional: true,
            name,
        }))
    }

    fn view_query(&self, view: &str) -> String {
        let view = literal(view);
        format!("SELECT oid::regclass, TRUE FROM pg_class WHERE oid = {view}::regclass AND relkind = 'v'")
    }

    fn view_columns(
        &self,
        session: &mut dyn Session,
        view: &str,
    ) -> Result<Vec<TargetColumn>, DatabaseError> {
        query_columns(session, &format!("{}::regclass", literal(view)))
    }

    fn linked_tables(&self, session: &mut dyn Session) -> Result<Vec<LinkedTable>, DatabaseError> {
        let query = format!(
            "WITH RECURSIVE partitions (id, base) AS ( \
               SELECT id, id FROM pg_constraint AS k, unnest(ARRAY[conrelid, confrelid]) AS id \
               WHERE contype = 'f' AND {IS_DECLARED} \
               UNION SELECT inhrelid, base FROM partitions, pg_inherits, pg_class AS c \
               WHERE inhparent = id AND c.oid = id AND relkind = 'p'), \
             containers (container, part) AS ( \
               SELECT inhparent, inhrelid FROM pg_inherits \
               UNION SELECT ev_class, refobjid FROM pg_rewrite AS r JOIN pg_depend ON objid = r.oid \
               WHERE ev_type = '1' AND classid = 'pg_rewrite'::regclass AND refclassid = 'pg_class'::regclass), \
             linked (id, base) AS ( \
               SELECT * FROM partitions UNION SELECT container, base FROM linked JOIN containers ON part = id) \
             SELECT id::regclass, nspname, c.relname, base::regclass \
             FROM linked, pg_class AS c, pg_namespace AS n \
             WHERE c.oid = id AND n.oid = c.relnamespace AND has_schema_privilege(n.oid, 'USAGE')"
        );
        Ok(query_rows(session, &query)?.into_iter().map(LinkedTable::from_row).collect())
    }

    fn foreign_keys_query(&self, table: &str) -> String {
        // A cast of the name would need a privilege on its schema, which the user of a view may lack.
        let oid = format!(
            "(SELECT conrelid FROM pg_constraint WHERE contype = 'f' AND conrelid::regclass::text = {} LIMIT 1)",
            literal(table)
        );
        foreign_keys_query(&oid, IS_DECLARED)
    }

    fn referenced_columns_query(&self, table: &str) -> String {
        format!(
            "SELECT {} FROM pg_constraint JOIN pg_attribute ON attrelid = confrelid AND attnum = ANY (confkey) \
             WHERE confrelid IN ({})",
            quoted_sql("attname"),
            partition_tree_sql(&format!("{}::regclass", literal(table)))
        )
    }

    fn active_triggers_query(&self, table: &str) -> String {
        let oid = format!("{}::regclass", literal(table));
        format!(
            "SELECT * FROM ( \
               SELECT 'trigger ' || quote_ident(tgname) FROM pg_trigger \
               WHERE NOT tgisinternal AND tgenabled = 'O' AND tgrelid IN ({}) \
               UNION SELECT 'rule ' || quote_ident(rulename) FROM pg_rewrite \
               WHERE ev_type <> '1' AND ev_enabled = 'O' AND ev_class = {oid}) AS ordinary \
             WHERE current_setting('session_replication_role') <> 'replica' ORDER BY 1",
            partition_tree_sql(&oid)
        )
    }

    fn trigger_remedy(&self, user: &str) -> String {
        format!(
            "Disable that on the table, or let a superuser run ALTER ROLE {user} SET session_replication_role = replica"
        )
    }

    fn hides_constraints(&self) -> bool {
        false
    }

    fn is_same_column(&self, first: &str, second: &str) -> bool {
        // The server truncates a name to 63 bytes, which follow the opening quote.
        first.bytes().take(64).eq(second.bytes().take(64))
    }

    fn upserts_by_any_key(&self) -> bool {
        false
    }

    fn upsert_clause(&self, target: &JdbcWriteTarget) -> String {
        on_conflict_clause(target)
    }

    fn literals(&self, line: &[u8]) -> Vec<String> {
        to_sql_literals(line)
    }

    fn stored_value_sql(&self, literal: &str, column: &TargetColumn) -> String {
        match column.type_name() {
            "numeric" | "time" | "timestamp" => format!("CAST({literal} AS {})", column.data_type),
            _ => literal.to_owned(),
        }
    }

    fn as_literal_sql(&self, column: &TargetColumn) -> String {
        format!("quote_nullable({})", column.name)
    }

    fn immediate_constraints_sql(&self) -> Option<&'static str> {
        Some("SET CONSTRAINTS ALL IMMEDIATE")
    }

    fn bytewise_sql(&self) -> (&'static str, &'static str) {
        ("(CAST(", " AS text) COLLATE \"C\")")
    }

    fn expiring_transaction_sql(&self) -> (&'static str, &'static str) {
        ("BEGIN; SET LOCAL idle_in_transaction_session_timeout = '30s'", "COMMIT")
    }

    fn create_blob_table_sql(&self, table: &str, elements: &str, text_column: &str) -> String {
        // The server need not try to compress the text again.
        format!(
            "CREATE TABLE {table} ({elements}, {text_column} text); ALTER TABLE {table} ALTER {text_column} SET STORAGE EXTERNAL"
        )
    }
}
