//! Reads the constraints of a sink's table from the information schema of MySQL or MariaDB.

use std::collections::BTreeSet;

use super::dialect::{JdbcWriteTarget, Session};
use super::mysql::quoted;
use super::mysql_writer::{on_duplicate_clause, split_tuple};
use super::target::{
    ForeignKey, LinkedTable, TargetColumn, TargetDialect, TargetTable, UniqueKey, is_true, query_rows,
};
use crate::db::DatabaseError;

pub(super) struct MySqlTarget;

/// The expression that quotes an identifier.
fn quoted_sql(name: &str) -> String {
    format!("CONCAT('`', REPLACE({name}, '`', '``'), '`')")
}

fn qualified_sql(schema: &str, table: &str) -> String {
    format!("CONCAT({}, '.', {})", quoted_sql(schema), quoted_sql(table))
}

/// The condition that two columns of the information schema name the quoted `table`.
fn names_table_sql(schema_column: &str, table_column: &str, table: &str) -> String {
    let literal =
        |name: &str| format!("_utf8mb4 x'{}'", hex::encode(name[1..name.len() - 1].replace("``", "`")));
    let (schema, table) = match table.find("`.`") {
        Some(quote) => (literal(&table[..=quote]), literal(&table[quote + 2..])),
        None => ("DATABASE()".to_owned(), literal(table)),
    };
    format!("{schema_column} = {schema} AND {table_column} = {table}")
}

fn query_columns(session: &mut dyn Session, is_table: &str) -> Result<Vec<TargetColumn>, DatabaseError> {
    // An ENUM defaults to its first label, and outside strict mode each type has a default.
    let query = format!(
        "SELECT {}, COLUMN_TYPE, IS_NULLABLE = 'YES', DATA_TYPE LIKE '%char' OR DATA_TYPE LIKE '%text', \
           CASE WHEN EXTRA LIKE '% GENERATED%' THEN 'generated' WHEN EXTRA LIKE '%auto_increment%' THEN 'sequence' \
                WHEN COLUMN_DEFAULT IS NOT NULL OR DATA_TYPE = 'enum' OR @@sql_mode NOT LIKE '%STRICT%' THEN 'value' END \
         FROM information_schema.COLUMNS WHERE {is_table} ORDER BY ORDINAL_POSITION",
        quoted_sql("COLUMN_NAME")
    );
    Ok(query_rows(session, &query)?.into_iter().map(TargetColumn::from_row).collect())
}

fn query_unique_keys(session: &mut dyn Session, table: &str) -> Result<Vec<UniqueKey>, DatabaseError> {
    let mut keys: Vec<UniqueKey> = Vec::new();
    for [_, allows_duplicates, name, _, column, _, _, prefix] in
        query_rows(session, &format!("SHOW INDEX FROM {table}"))?
    {
        if is_true(&allows_duplicates) {
            continue;
        }

        let earlier_parts = keys.pop_if(|key| key.name == name);
        let mut key = earlier_parts.unwrap_or(UniqueKey {
            name,
            columns: Vec::new(),
            is_plain: true,
            supports_upserts: true,
        });
        // An expression has no column name.
        key.is_plain &= prefix.is_empty() && !column.is_empty();
        if !column.is_empty() {
            key.columns.push(quoted(&column));
        }
        keys.push(key);
    }
    Ok(keys)
}

fn foreign_keys_query(table: &str) -> String {
    let is_constraint = names_table_sql("CONSTRAINT_SCHEMA", "TABLE_NAME", table);
    let [on_delete, on_update] = ["DELETE_RULE", "UPDATE_RULE"].map(|rule| {
        format!(
            "SELECT MAX({rule}) FROM information_schema.REFERENTIAL_CONSTRAINTS AS r \
             WHERE {is_constraint} AND HEX(r.CONSTRAINT_NAME) = HEX(k.CONSTRAINT_NAME)"
        )
    });
    format!(
        "SELECT CONSTRAINT_NAME, {column}, {parent}, {parent_column}, ({on_delete}), ({on_update}) \
         FROM information_schema.KEY_COLUMN_USAGE AS k \
         WHERE {is_table} AND REFERENCED_TABLE_NAME IS NOT NULL AND @@foreign_key_checks ORDER BY 1",
        column = quoted_sql("COLUMN_NAME"),
        parent = qualified_sql("REFERENCED_TABLE_SCHEMA", "REFERENCED_TABLE_NAME"),
        parent_column = quoted_sql("REFERENCED_COLUMN_NAME"),
        is_table = names_table_sql("TABLE_SCHEMA", "TABLE_NAME", table),
    )
}

/// Adds the views over these tables. MariaDB lists no dependencies, but a definition has qualified names.
fn with_views(
    session: &mut dyn Session,
    mut unvisited: Vec<LinkedTable>,
) -> Result<Vec<LinkedTable>, DatabaseError> {
    let query = format!(
        "SELECT {}, TABLE_SCHEMA, TABLE_NAME, VIEW_DEFINITION FROM information_schema.VIEWS \
         WHERE TABLE_SCHEMA <> 'sys'",
        qualified_sql("TABLE_SCHEMA", "TABLE_NAME")
    );
    let views: Vec<[String; 4]> = query_rows(session, &query)?;

    let link = |[name, schema, view, _]: &[String; 4], base| LinkedTable {
        name: name.clone(),
        unquoted_schema: schema.clone(),
        unquoted_name: view.clone(),
        base,
    };
    let hidden = views.iter().filter(|[.., definition]| definition.is_empty());
    unvisited.extend(hidden.map(|view| link(view, None)));

    let mut tables = Vec::new();
    let mut found = BTreeSet::new();
    while let Some(table) = unvisited.pop() {
        for view @ [name, .., definition] in &views {
            if definition.contains(&table.name) && found.insert((name, table.base.clone())) {
                unvisited.push(link(view, table.base.clone()));
            }
        }
        tables.push(table);
    }
    Ok(tables)
}

impl TargetDialect for MySqlTarget {
    fn inspect(&self, session: &mut dyn Session, table: &str) -> Result<Option<TargetTable>, DatabaseError> {
        let is_table = names_table_sql("TABLE_SCHEMA", "TABLE_NAME", table);
        let query = format!(
            "SELECT {}, UPPER(ENGINE), EXISTS (SELECT 1 FROM information_schema.TRIGGERS WHERE {}) \
             FROM information_schema.TABLES WHERE {is_table}",
            qualified_sql("TABLE_SCHEMA", "TABLE_NAME"),
            names_table_sql("EVENT_OBJECT_SCHEMA", "EVENT_OBJECT_TABLE", table)
        );
        let Some([name, engine, has_triggers]) = query_rows(session, &query)?.pop() else { return Ok(None) };
        let is_transactional = match engine.as_str() {
            "INNODB" | "ROCKSDB" => true,
            "MYISAM" | "ARIA" | "MEMORY" | "NDBCLUSTER" => false,
            _ => return Ok(None),
        };

        Ok(Some(TargetTable {
            columns: query_columns(session, &is_table)?,
            unique_keys: query_unique_keys(session, table)?,
            foreign_keys: ForeignKey::from_rows(&name, &query_rows(session, &foreign_keys_query(table))?),
            has_triggers: is_true(&has_triggers),
            is_transactional,
            name,
        }))
    }

    fn view_query(&self, view: &str) -> String {
        format!(
            "SELECT {}, VIEW_DEFINITION <> '' FROM information_schema.VIEWS WHERE {}",
            qualified_sql("TABLE_SCHEMA", "TABLE_NAME"),
            names_table_sql("TABLE_SCHEMA", "TABLE_NAME", view)
        )
    }

    fn view_columns(
        &self,
        session: &mut dyn Session,
        view: &str,
    ) -> Result<Vec<TargetColumn>, DatabaseError> {
        query_columns(session, &names_table_sql("TABLE_SCHEMA", "TABLE_NAME", view))
    }

    fn linked_tables(&self, session: &mut dyn Session) -> Result<Vec<LinkedTable>, DatabaseError> {
        let sides = [("TABLE_SCHEMA", "TABLE_NAME"), ("REFERENCED_TABLE_SCHEMA", "REFERENCED_TABLE_NAME")];
        // As binary strings, names that differ in case stay distinct.
        let selects = sides.map(|(schema, table)| {
            format!(
                "SELECT CAST({} AS BINARY), CAST({schema} AS BINARY), CAST({table} AS BINARY) \
                 FROM information_schema.KEY_COLUMN_USAGE WHERE REFERENCED_TABLE_NAME IS NOT NULL",
                qualified_sql(schema, table)
            )
        });

        let mut tables = Vec::new();
        for [name, schema, table] in query_rows(session, &selects.join(" UNION "))? {
            tables.push(LinkedTable::from_row([name.clone(), schema, table, name]));
        }
        if tables.is_empty() { Ok(tables) } else { with_views(session, tables) }
    }

    fn foreign_keys_query(&self, table: &str) -> String {
        foreign_keys_query(table)
    }

    fn referenced_columns_query(&self, table: &str) -> String {
        format!(
            "SELECT {} FROM information_schema.KEY_COLUMN_USAGE WHERE {}",
            quoted_sql("REFERENCED_COLUMN_NAME"),
            names_table_sql("REFERENCED_TABLE_SCHEMA", "REFERENCED_TABLE_NAME", table)
        )
    }

    fn active_triggers_query(&self, table: &str) -> String {
        format!(
            "SELECT CONCAT('trigger ', TRIGGER_NAME) FROM information_schema.TRIGGERS WHERE {} ORDER BY 1",
            names_table_sql("EVENT_OBJECT_SCHEMA", "EVENT_OBJECT_TABLE", table)
        )
    }

    fn trigger_remedy(&self, _: &str) -> String {
        "MySQL cannot disable triggers, so run DROP TRIGGER in the target".to_owned()
    }

    fn hides_constraints(&self) -> bool {
        true
    }

    fn is_same_column(&self, first: &str, second: &str) -> bool {
        first.to_lowercase() == second.to_lowercase()
    }

    fn upserts_by_any_key(&self) -> bool {
        true
    }

    fn upsert_clause(&self, target: &JdbcWriteTarget) -> String {
        on_duplicate_clause(target)
    }

    fn literals(&self, line: &[u8]) -> Vec<String> {
        split_tuple(line).map(|literal| String::from_utf8_lossy(literal).into_owned()).collect()
    }

    fn stored_value_sql(&self, literal: &str, _: &TargetColumn) -> String {
        // The encoder writes each literal in its column's type.
        literal.to_owned()
    }

    fn as_literal_sql(&self, column: &TargetColumn) -> String {
        let name = &column.name;
        let literal = match column.type_name() {
            "float" => format!("{name} + 0e0"),
            "bit" => format!("{name} + 0"),
            binary if binary.ends_with("binary") || binary.ends_with("blob") => {
                format!("'x''', HEX({name}), ''''")
            }
            _ => format!("'_utf8mb4 x''', HEX(CONVERT({name} USING utf8mb4)), ''''"),
        };
        format!("COALESCE(CONCAT({literal}), 'NULL')")
    }

    fn immediate_constraints_sql(&self) -> Option<&'static str> {
        None
    }

    fn bytewise_sql(&self) -> (&'static str, &'static str) {
        ("CAST(CONVERT(", " USING utf8mb4) AS BINARY)")
    }

    fn expiring_transaction_sql(&self) -> (&'static str, &'static str) {
        (
            "SET @streamkeeper_timeout = COALESCE(@streamkeeper_timeout, @@wait_timeout), wait_timeout = 30; BEGIN",
            "COMMIT; SET wait_timeout = CAST(@streamkeeper_timeout AS UNSIGNED)",
        )
    }

    fn create_blob_table_sql(&self, table: &str, elements: &str, text_column: &str) -> String {
        format!(
            "CREATE TABLE {table} ({elements}, {text_column} longtext CHARACTER SET ascii) ENGINE = InnoDB"
        )
    }
}
