use super::super::layout::tests::parse_create_table;
use super::super::pattern::NamePattern;
use super::*;

/// A mock catalog in which every table exists and has a single column, `now`.
pub(in super::super) struct MockCatalog;

impl Catalog for MockCatalog {
    fn layout(&mut self, _: &Name) -> OperatorResult<Option<(TableLayout, Offset)>> {
        Ok(Some((parse_create_table("(now int)"), Offset { file: "bin.1".into(), bytes: 1000 })))
    }

    fn charset_of_database(&mut self, _: &str) -> OperatorResult<String> {
        Ok("utf8mb4".into())
    }

    fn charset_of_collation(&mut self, _: u16) -> OperatorResult<String> {
        Ok("utf8mb4".into())
    }

    fn charset(&mut self, name: &str) -> OperatorResult<Option<Charset>> {
        Ok(Charset::unicode(name))
    }

    fn is_mariadb(&self) -> bool {
        false
    }

    fn lowercases_names(&self) -> bool {
        false
    }
}

pub(in super::super) fn pattern() -> Pattern {
    let regex = |text| NamePattern::parse(text).expect("a pattern");
    Pattern {
        database: regex("^shop$"),
        table: regex("^t[0-9]*$"),
        identical_copies: regex("^(_new|unknown)$"),
    }
}

pub(in super::super) fn statement(text: &str) -> Statement<'static> {
    let query = Query {
        database: b"shop",
        text: text.as_bytes(),
        sql_mode: 0,
        collation: None,
        server_collation: None,
    };
    Statement::new(&query, text, "shop", Offset { file: "bin.1".into(), bytes: 100 }, &MockCatalog)
}

fn apply(tables: &mut Arc<Tables>, statements: &str) -> OperatorResult<String> {
    apply_in_mode(tables, statements, DivergenceMode::Warn)
}

fn apply_in_mode(
    tables: &mut Arc<Tables>,
    statements: &str,
    divergence: DivergenceMode,
) -> OperatorResult<String> {
    for text in statements.split(';') {
        let mut applier = DdlApplier {
            statement: &statement(text),
            pattern: &pattern(),
            tables,
            catalog: &mut MockCatalog,
            divergence,
            columns: &[Field::new("a", streamkeeper_types::schema::DataType::string())],
            affected_tables: Vec::new(),
            changes: Vec::new(),
            rewrites: Vec::new(),
        };
        applier.apply()?;
        applier.rewrites.into_iter().try_for_each(|rewrite| divergence.report(rewrite.cause))?;
    }
    let shown = |table: &Table| {
        let columns: Vec<&str> = table.layout.columns.iter().map(|column| column.name.as_str()).collect();
        format!("{}({}) {:?}", table.name, columns.join(" "), table.read)
    };
    Ok(tables.read.iter().map(shown).collect::<Vec<_>>().join(", "))
}

#[test]
fn create_alter_rename_and_drop_update_the_captured_tables() {
    let mut tables = Arc::default();
    let made = "CREATE TABLE t (a int); CREATE TABLE other.t (x int); CREATE TABLE IF NOT EXISTS t (z int); \
                /* by a tool */ alter table `shop`.`t` add b int first; CREATE TABLE t2 LIKE t; CREATE TEMPORARY TABLE t3 (a int)";
    assert_eq!(apply(&mut tables, made).expect("the DDL is applied"), "shop.t(b a) All, shop.t2(b a) All");
    Arc::make_mut(&mut tables).read[0].read = SnapshotProgress::Nothing;
    let copied = "CREATE TABLE _new LIKE t; ALTER TABLE _new DROP b; RENAME TABLE t TO _old, _new TO t; DROP TABLE _old, t2";
    assert_eq!(apply(&mut tables, copied).expect("the DDL is applied"), "shop.t(a) Nothing");
    let refetched = apply(&mut tables, "ALTER TABLE t DROP b").expect("the server is asked");
    assert_eq!(refetched, "shop.t(now) Nothing");
    assert_eq!(apply(&mut tables, "DROP DATABASE shop").expect("the DDL is applied"), "");
}

#[test]
fn ddl_before_an_assumed_layout_is_skipped_unless_the_layout_was_used() {
    let mut tables = Arc::default();
    let result = apply(&mut tables, "RENAME TABLE unknown TO t; ALTER TABLE t CHANGE old now int");
    assert_eq!(result.expect("the DDL is applied"), "shop.t(now) All");
    Arc::make_mut(&mut tables).read[0]
        .assumed
        .as_mut()
        .expect("the layout was fetched from the server")
        .is_used = true;
    assert!(apply(&mut tables, "ALTER TABLE t ADD INDEX (now)").is_ok());
    for statement in [
        "ALTER TABLE t MODIFY now int FIRST",
        "ALTER TABLE t DROP IF EXISTS gone",
        "DROP TABLE t",
        "CREATE OR REPLACE TABLE t (now int)",
        "RENAME TABLE t TO old",
    ] {
        let error = apply(&mut tables.clone(), statement).expect_err(statement);
        assert!(error.to_string().contains("were changed at bin.1:100"), "{error}");
    }
}

#[test]
fn ddl_that_changes_rows_fails_the_job_in_fail_mode() {
    let apply = |statement: &str, mode| {
        apply_in_mode(&mut Arc::default(), &format!("CREATE TABLE t (a int); {statement}"), mode)
    };
    for statement in [
        "TRUNCATE t",
        "CREATE OR REPLACE SEQUENCE t",
        "REPAIR TABLE other, t QUICK",
        "DROP TABLE t",
        "DROP DATABASE shop",
        "CREATE OR REPLACE TABLE t (a int)",
        "RENAME TABLE t TO old",
        "ALTER TABLE t DROP PARTITION p0",
        "ALTER TABLE t MODIFY a tinyint",
        "ALTER TABLE t ADD SYSTEM VERSIONING",
        "ALTER TABLE t COMMENT 'x' ENGINE = BLACKHOLE",
        "ALTER TABLE t REORGANIZE PARTITION p, q INTO (PARTITION p VALUES IN (1))",
        "ALTER TABLE t ADD PRIMARY KEY (a)",
        "ALTER TABLE t ADD INDEX (a), NOVELTY",
        "CREATE TABLE t2 (a int) WITH SYSTEM VERSIONING",
        "ALTER TABLE other EXCHANGE PARTITION p0 WITH TABLE t",
    ] {
        assert!(apply(statement, DivergenceMode::Warn).is_ok(), "{statement}");
        let error = apply(statement, DivergenceMode::Fail).expect_err(statement);
        assert!(error.to_string().contains("--resnapshot"), "{error}");
    }

    let harmless = "ALTER TABLE t ADD INDEX (a), ENGINE InnoDB COMMENT = 'x', LOCK = NONE; ALTER TABLE t REBUILD PARTITION p, q; \
         ALTER TABLE t MODIFY a bigint; TRUNCATE other; CREATE TABLE _new LIKE t; RENAME TABLE t TO _old, _new TO t; DROP TABLE _old";
    assert!(apply(harmless, DivergenceMode::Fail).is_ok());
}

#[test]
fn only_ddl_on_read_columns_or_the_key_suspends_a_table() {
    let suspends = |clauses: &str| {
        let statements = format!("CREATE TABLE t (a int, b int); ALTER TABLE t {clauses}");
        apply_in_mode(&mut Arc::default(), &statements, DivergenceMode::Suspend).is_err()
    };
    for clauses in ["DROP a, ADD a int", "MODIFY COLUMN A bigint", "RENAME COLUMN a TO c", "DROP PRIMARY KEY"]
    {
        assert!(suspends(clauses), "{clauses}");
    }
    for clauses in [
        "ADD c int AFTER a",
        "DROP b",
        "DROP INDEX a",
        "ALTER a SET DEFAULT 1",
        "MODIFY a integer COMMENT 'x'",
    ] {
        assert!(!suspends(clauses), "{clauses}");
    }
}

#[test]
fn only_an_identical_copy_may_be_renamed_to_a_captured_table_name() {
    for swap in
        ["RENAME TABLE t TO old, COPY TO t", "RENAME TABLE COPY TO t2", "ALTER TABLE COPY RENAME TO t2"]
    {
        let statements = format!("CREATE TABLE t (a int); CREATE TABLE COPY LIKE t; {swap}");
        let apply = |copy| {
            apply_in_mode(&mut Arc::default(), &statements.replace("COPY", copy), DivergenceMode::Fail)
        };
        assert!(apply("_new").is_ok(), "{swap}");
        let error = apply("fresh").expect_err(swap).to_string();
        assert!(error.contains("shop.fresh") && error.contains("identical-copies' = 'fresh'"), "{error}");
    }
}

#[test]
fn create_if_not_exists_of_an_uncaptured_table_records_no_layout() {
    let statements = "CREATE TABLE IF NOT EXISTS model (old int); CREATE TABLE t LIKE model; \
                      CREATE TABLE IF NOT EXISTS t2 (new int)";
    assert_eq!(
        apply(&mut Arc::default(), statements).expect("the DDL is applied"),
        "shop.t(now) All, shop.t2(new) All"
    );
}

#[test]
fn new_table_inherits_the_database_charset_at_its_binlog_position() {
    let mut tables = Arc::default();
    let statements = "CREATE DATABASE shop CHARSET gbk; CREATE TABLE t (a text); \
                      ALTER DATABASE COLLATE koi8r_bin; CREATE TABLE t2 (a text)";
    apply(&mut tables, statements).expect("the DDL is applied");
    assert_eq!(tables.read.iter().map(|table| &table.layout.charset).collect::<Vec<_>>(), ["gbk", "koi8r"]);
}
