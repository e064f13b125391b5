//! Parses one statement, dispatching on its leading keywords.

use std::ops::ControlFlow;

use sqlparser::ast::{Expr, Ident};
use sqlparser::tokenizer::Token;
use streamkeeper_diagnostics::sql_state::SqlState;

use super::ast::*;
use super::cursor::Cursor;
use super::walk;
use super::{PostgresDdl, Result, alter, create};
use crate::error::{ErrorKind, SqlError};

/// Parses one whole statement.
pub(crate) fn parse(cursor: &mut Cursor) -> Result<Statement> {
    let statement = statement(cursor)?;
    if cursor.is_end() { Ok(statement) } else { Err(cursor.expected("the end of the statement")) }
}

fn statement(cursor: &mut Cursor) -> Result<Statement> {
    if is_query(cursor) {
        return Ok(Statement::Query(cursor.query()?));
    }
    if cursor.take(&["SUBSCRIBE"]) {
        return subscribe(cursor);
    }
    if cursor.peek(&["INSERT"]) {
        return Ok(Statement::Insert(Box::new(insert(cursor)?)));
    }

    if let Some(statement) = super::index::index_statement(cursor)? {
        return Ok(statement);
    }
    if let Some(statement) = super::grants::grant_statement(cursor)? {
        return Ok(statement);
    }
    if cursor.take(&["CREATE"]) {
        return create::create(cursor);
    }
    if cursor.take(&["DROP"]) {
        return alter::drop(cursor);
    }
    if cursor.take(&["ALTER"]) {
        return alter::alter(cursor);
    }

    if cursor.take(&["SET"]) {
        return Ok(Statement::Set(if cursor.is_end() { None } else { Some(cursor.setting()?) }));
    }
    if cursor.take(&["RESET"]) {
        return Ok(Statement::Reset(if cursor.is_end() { None } else { Some(cursor.bare_text("a key")?) }));
    }

    if cursor.take(&["EXPLAIN"]) {
        return explain(cursor);
    }
    if cursor.take(&["EXECUTE", "PLAN"]) {
        return Ok(Statement::ExecutePlan(cursor.string()?));
    }
    if cursor.take(&["EXECUTE"]) {
        return execute(cursor);
    }
    if cursor.take(&["BEGIN", "STATEMENT", "SET"]) {
        return Ok(Statement::BeginStatementSet);
    }
    if cursor.take(&["END"]) {
        return Ok(Statement::EndStatementSet);
    }

    if cursor.take(&["SHOW"]) {
        return show(cursor);
    }
    if cursor.take(&["DESCRIBE"]) || cursor.take(&["DESC"]) {
        return describe(cursor);
    }
    if cursor.take(&["USE"]) {
        return use_statement(cursor);
    }

    other_statement(cursor)
}

/// Parses `SUBSCRIBE [TO] table`, which is shorthand for a query of the table's changes.
fn subscribe(cursor: &mut Cursor) -> Result<Statement> {
    cursor.take(&["TO"]);
    let table = cursor.name()?;
    if ["WITH", "AFTER", "AS"].iter().any(|word| cursor.peek(&[word])) {
        let message = "SUBSCRIBE takes no options here, and always starts with the table's rows. To resume from \
             a position, connect with a PostgreSQL client (sql.postgres.port)";
        return Err(SqlError::new(ErrorKind::Unsupported, message).at(cursor.span()));
    }

    let mut query = super::parse_query("SELECT * FROM t /*+ OPTIONS('scan.mode' = 'changes') */")?;
    let _ = walk::relations_mut(&mut query, |name| {
        name.clone_from(&table);
        ControlFlow::<()>::Continue(())
    });
    Ok(Statement::Query(query))
}

fn is_query(cursor: &Cursor) -> bool {
    ["SELECT", "WITH", "VALUES", super::postgres::DIALECT_KEYWORD].iter().any(|word| cursor.peek(&[word]))
        || cursor.peek_token(&Token::LParen)
}

fn other_statement(cursor: &mut Cursor) -> Result<Statement> {
    if cursor.take(&["ADD", "JAR"]) {
        return Ok(Statement::AddJar(cursor.string()?));
    }
    if cursor.take(&["REMOVE", "JAR"]) {
        return Ok(Statement::RemoveJar(cursor.string()?));
    }

    if cursor.take(&["LOAD", "MODULE"]) {
        let name = cursor.ident()?;
        return Ok(Statement::LoadModule { name, options: cursor.with_options()? });
    }
    if cursor.take(&["UNLOAD", "MODULE"]) {
        return Ok(Statement::UnloadModule(cursor.ident()?));
    }

    if cursor.take(&["ANALYZE", "TABLE"]) {
        return analyze(cursor);
    }
    if cursor.take(&["FLUSH"]) {
        return Ok(Statement::Flush);
    }
    if cursor.peek(&["COPY"]) {
        let message =
            "COPY needs a PostgreSQL client. Load a file with INSERT INTO t SELECT * FROM 'file.csv'";
        return Err(SqlError::parse(message, cursor.span()));
    }

    if cursor.take(&["TRUNCATE"]) {
        cursor.take(&["TABLE"]);
        return Ok(Statement::Truncate(cursor.name()?));
    }
    if cursor.take(&["DELETE", "FROM"]) {
        let table = cursor.name()?;
        return Ok(Statement::Delete { table, selection: where_clause(cursor)? });
    }
    if cursor.take(&["UPDATE"]) {
        let table = cursor.name()?;
        cursor.expect(&["SET"])?;
        let assignments = cursor.list(|cursor| {
            let column = cursor.ident()?;
            cursor.expect_token(&Token::Eq)?;
            Ok((column, cursor.expr()?))
        })?;
        return Ok(Statement::Update { table, assignments, selection: where_clause(cursor)? });
    }

    if cursor.take(&["CALL"]) {
        if let Some((text, span)) = cursor.postgres_text() {
            return Ok(Statement::PostgresDdl(Box::new(PostgresDdl::parse(text, span)?)));
        }
        return Ok(Statement::Call(cursor.expr()?));
    }
    if cursor.take(&["COMPILE"]) {
        let execute = cursor.take(&["AND", "EXECUTE"]);
        cursor.expect(&["PLAN"])?;
        let path = cursor.string()?;
        let if_not_exists = cursor.if_not_exists();
        cursor.expect(&["FOR"])?;
        let statement = Box::new(insert_or_set(cursor)?);
        return Ok(Statement::CompilePlan { execute, path, if_not_exists, statement });
    }

    if cursor.take(&["STOP", "JOB"]) {
        let id = cursor.string()?;
        let mut savepoint = false;
        let mut drain = false;
        while cursor.take(&["WITH"]) {
            if cursor.take(&["DRAIN"]) {
                drain = true;
            } else {
                cursor.expect(&["SAVEPOINT"])?;
                savepoint = true;
            }
        }
        return Ok(Statement::StopJob { id, savepoint, drain });
    }

    Err(cursor.expected("a statement (SELECT, INSERT, CREATE, …)"))
}

fn where_clause(cursor: &mut Cursor) -> Result<Option<Expr>> {
    if cursor.take(&["WHERE"]) { Ok(Some(cursor.expr()?)) } else { Ok(None) }
}

fn insert(cursor: &mut Cursor) -> Result<Insert> {
    cursor.expect(&["INSERT"])?;
    let overwrite = cursor.take(&["OVERWRITE"]);
    if !overwrite && !cursor.take(&["INTO"]) {
        return Err(cursor.expected("INTO or OVERWRITE"));
    }

    let table = cursor.name()?;
    let mut hints = Vec::new();
    // Table hints were rewritten to `WITH (…)`. WITH followed by a name starts the query instead.
    if cursor.peek(&["WITH"]) && cursor.parser.peek_nth_token_ref(1).token == Token::LParen {
        cursor.take(&["WITH"]);
        hints = cursor.parens(Cursor::expr)?;
    }

    let partition = if cursor.take(&["PARTITION"]) { cursor.partition()? } else { Vec::new() };
    let columns = if cursor.peek_token(&Token::LParen) && !begins_query(cursor) {
        cursor.idents()?
    } else {
        Vec::new()
    };

    let source = cursor.query()?;
    let on_conflict = if cursor.take(&["ON", "CONFLICT", "DO"]) { Some(on_conflict(cursor)?) } else { None };
    Ok(Insert { overwrite, table, hints, partition, columns, source, on_conflict })
}

fn on_conflict(cursor: &mut Cursor) -> Result<OnConflict> {
    let strategies = [
        ("DEDUPLICATE", OnConflict::Deduplicate),
        ("ERROR", OnConflict::Error),
        ("NOTHING", OnConflict::Nothing),
    ];
    let found = strategies.into_iter().find(|(word, _)| cursor.take(&[word]));
    found.map(|(_, strategy)| strategy).ok_or_else(|| cursor.expected("DEDUPLICATE, ERROR or NOTHING"))
}

/// Whether the next `(` opens a query rather than a column list.
fn begins_query(cursor: &Cursor) -> bool {
    let mut ahead = 0;
    while cursor.parser.peek_nth_token_ref(ahead).token == Token::LParen {
        ahead += 1;
    }
    ["SELECT", "WITH", "VALUES"].iter().any(|word| cursor.peek_at(ahead, word))
}

/// Parses the statement set, INSERT or query after `EXECUTE`.
fn execute(cursor: &mut Cursor) -> Result<Statement> {
    if cursor.peek(&["STATEMENT", "SET"]) {
        return statement_set(cursor);
    }
    let inner = if is_query(cursor) {
        Statement::Query(cursor.query()?)
    } else {
        Statement::Insert(Box::new(insert(cursor)?))
    };
    Ok(Statement::Execute(Box::new(inner)))
}

fn insert_or_set(cursor: &mut Cursor) -> Result<Statement> {
    if cursor.peek(&["STATEMENT", "SET"]) {
        statement_set(cursor)
    } else {
        Ok(Statement::Insert(Box::new(insert(cursor)?)))
    }
}

/// Parses `STATEMENT SET BEGIN insert; …; END`.
fn statement_set(cursor: &mut Cursor) -> Result<Statement> {
    cursor.expect(&["STATEMENT", "SET", "BEGIN"])?;
    parse_inserts_until_end(cursor)
}

/// Parses `insert; …; END`, the body of a statement set.
pub(crate) fn parse_inserts_until_end(cursor: &mut Cursor) -> Result<Statement> {
    let mut inserts = Vec::new();
    loop {
        if cursor.take(&["END"]) {
            break;
        }
        if !cursor.peek(&["INSERT"]) {
            let mut error = cursor.expected("INSERT or END in the statement set");
            if cursor.peek_token(&Token::EOF) {
                error.state = Some(SqlState::UnfinishedStatement);
            }
            return Err(error);
        }
        inserts.push(insert(cursor)?);
        cursor.expect_token(&Token::SemiColon)?;
    }
    if inserts.is_empty() {
        return Err(cursor.expected("at least one INSERT in the statement set"));
    }
    Ok(Statement::StatementSet(inserts))
}

fn explain(cursor: &mut Cursor) -> Result<Statement> {
    let mut details = Vec::new();
    if !cursor.take(&["PLAN", "FOR"]) {
        while let Some(detail) = explain_detail(cursor) {
            details.push(detail);
            if !cursor.take_token(&Token::Comma) {
                break;
            }
        }
    }
    let inner = if cursor.peek(&["STATEMENT", "SET"]) { statement_set(cursor)? } else { statement(cursor)? };
    Ok(Statement::Explain { details, statement: Box::new(inner) })
}

fn explain_detail(cursor: &mut Cursor) -> Option<ExplainDetail> {
    let details = [
        ("ANALYZE", ExplainDetail::Analyze),
        ("ESTIMATED_COST", ExplainDetail::EstimatedCost),
        ("CHANGELOG_MODE", ExplainDetail::ChangelogMode),
        ("JSON_EXECUTION_PLAN", ExplainDetail::JsonExecutionPlan),
        ("PLAN_ADVICE", ExplainDetail::PlanAdvice),
    ];
    details.into_iter().find(|(word, _)| cursor.take(&[word])).map(|(_, detail)| detail)
}

fn describe(cursor: &mut Cursor) -> Result<Statement> {
    let objects = [
        ("CATALOG", DescribeObject::Catalog),
        ("DATABASE", DescribeObject::Database),
        ("JOB", DescribeObject::Job),
        ("FUNCTION", DescribeObject::Function),
        ("MODEL", DescribeObject::Model),
        ("CONNECTION", DescribeObject::Connection),
    ];
    let object =
        objects.into_iter().find(|(word, _)| cursor.take(&[word])).map_or(DescribeObject::Table, |(_, o)| o);
    let extended = cursor.take(&["EXTENDED"]);
    let name = if object == DescribeObject::Job {
        sqlparser::ast::ObjectName::from(vec![Ident::with_quote('\'', cursor.string()?)])
    } else {
        cursor.name()?
    };
    Ok(Statement::Describe { object, extended, name })
}

fn use_statement(cursor: &mut Cursor) -> Result<Statement> {
    if cursor.take(&["CATALOG"]) {
        return Ok(Statement::UseCatalog(cursor.ident()?));
    }
    if cursor.take(&["MODULES"]) {
        return Ok(Statement::UseModules(cursor.list(Cursor::ident)?));
    }
    Ok(Statement::Use(cursor.name()?))
}

fn analyze(cursor: &mut Cursor) -> Result<Statement> {
    let table = cursor.name()?;
    let partition = if cursor.take(&["PARTITION"]) { cursor.partition()? } else { Vec::new() };
    cursor.expect(&["COMPUTE", "STATISTICS"])?;
    let columns = if cursor.take(&["FOR", "ALL", "COLUMNS"]) {
        AnalyzeColumns::All
    } else if cursor.take(&["FOR", "COLUMNS"]) {
        AnalyzeColumns::Some(cursor.list(Cursor::ident)?)
    } else {
        AnalyzeColumns::None
    };
    Ok(Statement::Analyze { table, partition, columns })
}

fn show(cursor: &mut Cursor) -> Result<Statement> {
    let Some((_, kind)) = SHOW.iter().find(|(words, _)| cursor.take(words)) else {
        return Err(
            cursor.expected("TABLES, VIEWS, DATABASES, CATALOGS, COLUMNS, CREATE TABLE, FUNCTIONS, JOBS, …")
        );
    };
    let mut show = Show { kind: *kind, name: None, like: None, partition: Vec::new() };
    use ShowKind::*;
    match kind {
        CreateTable
        | CreateView
        | CreateCatalog
        | CreateMaterializedTable
        | CreateModel
        | CreateConnection
        | Partitions => {
            show.name = Some(cursor.name()?);
        }
        Columns if !cursor.peek(&["FROM"]) && !cursor.peek(&["IN"]) => {
            return Err(cursor.expected("FROM and a table name"));
        }
        CurrentCatalog | CurrentDatabase | Grants | Jars | Jobs | Modules | FullModules => {}
        _ => {
            if cursor.take(&["FROM"]) || cursor.take(&["IN"]) {
                show.name = Some(cursor.name()?);
            }
        }
    }
    if *kind == Partitions && cursor.take(&["PARTITION"]) {
        show.partition = cursor.partition()?;
    }

    let negated = cursor.take(&["NOT"]);
    let ignore_case = cursor.take(&["ILIKE"]);
    if ignore_case || cursor.take(&["LIKE"]) {
        show.like = Some(ShowLike { negated, ignore_case, pattern: cursor.string()? });
    } else if negated {
        return Err(cursor.expected("LIKE"));
    }
    Ok(Statement::Show(show))
}

/// The keywords that can follow SHOW. Where one sequence is a prefix of another, the longer comes first.
pub(crate) const SHOW: &[(&[&str], ShowKind)] = &[
    (&["CATALOGS"], ShowKind::Catalogs),
    (&["CURRENT", "CATALOG"], ShowKind::CurrentCatalog),
    (&["DATABASES"], ShowKind::Databases),
    (&["CURRENT", "DATABASE"], ShowKind::CurrentDatabase),
    (&["TABLES"], ShowKind::Tables),
    (&["MATERIALIZED", "TABLES"], ShowKind::MaterializedTables),
    (&["VIEWS"], ShowKind::Views),
    (&["FUNCTIONS"], ShowKind::Functions),
    (&["USER", "FUNCTIONS"], ShowKind::UserFunctions),
    (&["PROCEDURES"], ShowKind::Procedures),
    (&["MODELS"], ShowKind::Models),
    (&["MODULES"], ShowKind::Modules),
    (&["FULL", "MODULES"], ShowKind::FullModules),
    (&["JARS"], ShowKind::Jars),
    (&["JOBS"], ShowKind::Jobs),
    (&["COLUMNS"], ShowKind::Columns),
    (&["PARTITIONS"], ShowKind::Partitions),
    (&["CREATE", "TABLE"], ShowKind::CreateTable),
    (&["CREATE", "VIEW"], ShowKind::CreateView),
    (&["CREATE", "CATALOG"], ShowKind::CreateCatalog),
    (&["CREATE", "MATERIALIZED", "TABLE"], ShowKind::CreateMaterializedTable),
    (&["CREATE", "MODEL"], ShowKind::CreateModel),
    (&["GRANTS"], ShowKind::Grants),
    (&["CONNECTIONS"], ShowKind::Connections),
    (&["CREATE", "CONNECTION"], ShowKind::CreateConnection),
];
