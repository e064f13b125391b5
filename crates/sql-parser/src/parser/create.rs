//! Parses `CREATE` statements.

use sqlparser::ast::{ObjectName, Spanned as _};
use sqlparser::tokenizer::Token;

use super::Result;
use super::ast::*;
use super::cursor::Cursor;
use crate::error::SqlError;

/// The parenthesized elements of a table definition.
#[derive(Default)]
struct ParsedTableElements {
    columns: Vec<ColumnDef>,
    watermark: Option<Watermark>,
    primary_key: Option<PrimaryKey>,
}

pub(crate) fn create(cursor: &mut Cursor) -> Result<Statement> {
    let or_replace = cursor.take(&["OR", "REPLACE"]);
    let or_alter = cursor.take(&["OR", "ALTER"]);
    if cursor.take(&["MATERIALIZED", "TABLE"]) {
        return parse_create_materialized_table(cursor, or_alter);
    }
    if cursor.take(&["MATERIALIZED"]) {
        return Err(cursor.expected("TABLE (Flink's materialized view is a MATERIALIZED TABLE)"));
    }
    if or_alter {
        return Err(cursor.expected("MATERIALIZED TABLE"));
    }

    let temporary = cursor.take(&["TEMPORARY"]);
    if or_replace && !(cursor.peek(&["VIEW"]) || (cursor.peek(&["TABLE"]) && !temporary)) {
        return Err(cursor.expected("TABLE or VIEW"));
    }

    let system = temporary && cursor.take(&["SYSTEM"]);
    if cursor.take(&["FUNCTION"]) {
        let if_condition = cursor.if_not_exists();
        return Ok(Statement::CreateFunction(Box::new(parse_function(
            cursor,
            temporary,
            system,
            if_condition,
        )?)));
    }
    if system {
        return Err(cursor.expected("FUNCTION"));
    }

    if cursor.take(&["TABLE"]) {
        return Ok(Statement::CreateTable(Box::new(parse_create_table(cursor, or_replace, temporary)?)));
    }
    if cursor.take(&["VIEW"]) {
        return parse_create_view(cursor, or_replace, temporary);
    }
    if cursor.take(&["MODEL"]) {
        return parse_create_model(cursor, temporary);
    }
    if cursor.take(&["CONNECTION"]) {
        return parse_create_connection(cursor, temporary);
    }

    if !temporary && cursor.take(&["CATALOG"]) {
        let if_not_exists = cursor.if_not_exists();
        let name = cursor.ident()?;
        let comment = cursor.comment()?;
        let connection = parse_using_connection(cursor)?;
        let options = cursor.with_options()?;
        return Ok(Statement::CreateCatalog { if_not_exists, name, comment, connection, options });
    }
    if !temporary && cursor.take(&["DATABASE"]) {
        let if_not_exists = cursor.if_not_exists();
        let name = cursor.name()?;
        let comment = cursor.comment()?;
        let options = cursor.with_options()?;
        return Ok(Statement::CreateDatabase { if_not_exists, name, comment, options });
    }

    Err(cursor.expected("TABLE, VIEW, DATABASE, CATALOG, FUNCTION or MODEL"))
}

fn parse_create_table(cursor: &mut Cursor, or_replace: bool, temporary: bool) -> Result<CreateTable> {
    let if_not_exists = cursor.if_not_exists();
    let name = Name(cursor.name()?);
    let mut table = CreateTable { or_replace, temporary, if_not_exists, name, ..CreateTable::default() };

    let has_only_column_names =
        matches!(cursor.parser.peek_nth_token_ref(2).token, Token::Comma | Token::RParen);
    if cursor.peek_token(&Token::LParen) && has_only_column_names {
        table.order = cursor.idents()?;
    } else if cursor.peek_token(&Token::LParen) {
        let elements = parse_table_elements(cursor)?;
        table.columns = elements.columns;
        table.watermark = elements.watermark;
        table.primary_key = elements.primary_key;
    }

    table.comment = cursor.comment()?;
    table.distributed_by = parse_distribution(cursor)?;
    if cursor.take(&["PARTITIONED", "BY"]) {
        table.partitioned_by = cursor.idents()?;
    }
    table.connection = parse_using_connection(cursor)?;
    table.options = cursor.with_options()?;

    if cursor.take(&["LIKE"]) {
        table.like = Some(parse_like_clause(cursor)?);
    } else if cursor.take(&["AS"]) {
        table.as_query = Some(cursor.query()?);
    }

    if let Some(column) = table.order.first()
        && table.as_query.is_none()
    {
        let name = &column.value;
        let message =
            format!("column `{name}` needs a type; only CREATE TABLE … AS SELECT allows columns without one");
        return Err(SqlError::validation(message, column.span));
    }
    if let (Some(connection), Some(_)) = (&table.connection, &table.as_query) {
        let message = "USING CONNECTION cannot be combined with AS: create the table, then INSERT INTO it";
        return Err(SqlError::validation(message, connection.span()));
    }
    if or_replace && table.as_query.is_none() {
        return Err(cursor.expected("AS followed by a query, which CREATE OR REPLACE TABLE requires"));
    }
    Ok(table)
}

fn parse_table_elements(cursor: &mut Cursor) -> Result<ParsedTableElements> {
    let mut elements = ParsedTableElements::default();
    cursor.expect_token(&Token::LParen)?;
    loop {
        let span = cursor.span();
        let (is_duplicate, what) = if cursor.peek(&["WATERMARK", "FOR"]) {
            (elements.watermark.replace(watermark(cursor)?).is_some(), "WATERMARK")
        } else if is_constraint(cursor) {
            (elements.primary_key.replace(primary_key(cursor)?).is_some(), "PRIMARY KEY")
        } else {
            let (column, key) = parse_column(cursor)?;
            elements.columns.push(column);
            match key {
                Some(key) => (elements.primary_key.replace(key).is_some(), "PRIMARY KEY"),
                None => (false, ""),
            }
        };
        if is_duplicate {
            return Err(SqlError::validation(format!("duplicate {what}: a table can have only one"), span));
        }
        if !cursor.take_token(&Token::Comma) {
            break;
        }
    }
    cursor.expect_token(&Token::RParen)?;
    Ok(elements)
}

/// Whether the next tokens start a table constraint.
pub(crate) fn is_constraint(cursor: &Cursor) -> bool {
    cursor.peek(&["PRIMARY", "KEY"])
        || cursor.peek(&["CONSTRAINT"])
        || (cursor.peek(&["UNIQUE"]) && cursor.parser.peek_nth_token_ref(1).token == Token::LParen)
}

pub(crate) fn watermark(cursor: &mut Cursor) -> Result<Watermark> {
    cursor.expect(&["WATERMARK", "FOR"])?;
    let mut column = vec![cursor.ident()?];
    while cursor.take_token(&Token::Period) {
        column.push(cursor.ident()?);
    }
    cursor.expect(&["AS"])?;
    Ok(Watermark { column, expr: cursor.expr()? })
}

pub(crate) fn primary_key(cursor: &mut Cursor) -> Result<PrimaryKey> {
    let name = if cursor.take(&["CONSTRAINT"]) { Some(cursor.ident()?) } else { None };
    if cursor.peek(&["UNIQUE"]) {
        return Err(SqlError::validation(
            "Flink SQL does not support UNIQUE constraints; use PRIMARY KEY … NOT ENFORCED",
            cursor.span(),
        ));
    }
    cursor.expect(&["PRIMARY", "KEY"])?;
    let columns = cursor.idents()?;
    Ok(PrimaryKey { name, columns, enforced: parse_enforced(cursor) })
}

/// Parses `[NOT] ENFORCED`. The default is enforced, which the catalog rejects, as Flink does.
fn parse_enforced(cursor: &mut Cursor) -> bool {
    if cursor.take(&["NOT", "ENFORCED"]) {
        return false;
    }
    cursor.take(&["ENFORCED"]);
    true
}

/// Parses a column definition. Returns the column, and its primary key constraint if it declares one.
pub(crate) fn parse_column(cursor: &mut Cursor) -> Result<(ColumnDef, Option<PrimaryKey>)> {
    let name = cursor.ident()?;
    if cursor.take(&["AS"]) {
        let kind = ColumnKind::Computed(cursor.expr()?);
        let comment = cursor.comment()?;
        return Ok((ColumnDef { name, kind, comment }, None));
    }

    let data_type = cursor.data_type()?;
    if cursor.take(&["METADATA"]) {
        let key = if cursor.take(&["FROM"]) { Some(cursor.string()?) } else { None };
        let is_virtual = cursor.take(&["VIRTUAL"]);
        let comment = cursor.comment()?;
        let kind = ColumnKind::Metadata { data_type, key, is_virtual };
        return Ok((ColumnDef { name, kind, comment }, None));
    }

    let constraint = if cursor.take(&["CONSTRAINT"]) { Some(cursor.ident()?) } else { None };
    let mut key = None;
    if cursor.take(&["PRIMARY", "KEY"]) {
        let enforced = parse_enforced(cursor);
        key = Some(PrimaryKey { name: constraint, columns: vec![name.clone()], enforced });
    } else if constraint.is_some() {
        return Err(cursor.expected("PRIMARY KEY"));
    } else if cursor.peek(&["UNIQUE"]) {
        return Err(SqlError::validation(
            "Flink SQL does not support UNIQUE constraints; use PRIMARY KEY … NOT ENFORCED",
            cursor.span(),
        ));
    } else if cursor.peek(&["DEFAULT"]) {
        return Err(SqlError::validation(
            "Flink SQL does not support DEFAULT values for columns; the PostgreSQL dialect does (--dialect postgres)",
            cursor.span(),
        ));
    }
    let comment = cursor.comment()?;
    Ok((ColumnDef { name, kind: ColumnKind::Physical(data_type), comment }, key))
}

pub(crate) fn parse_distribution(cursor: &mut Cursor) -> Result<Option<Distribution>> {
    if !cursor.take(&["DISTRIBUTED"]) && !cursor.take(&["DISTRIBUTION"]) {
        return Ok(None);
    }
    let mut distribution = Distribution { algorithm: None, columns: Vec::new(), buckets: None };
    if cursor.take(&["BY"]) {
        for algorithm in ["HASH", "RANGE"] {
            if cursor.take(&[algorithm]) {
                distribution.algorithm = Some(algorithm.to_string());
            }
        }
        distribution.columns = cursor.idents()?;
    }
    if cursor.take(&["INTO"]) {
        distribution.buckets = Some(cursor.number()?);
        cursor.expect(&["BUCKETS"])?;
    } else if distribution.columns.is_empty() {
        return Err(cursor.expected("BY or INTO"));
    }
    Ok(Some(distribution))
}

fn parse_like_clause(cursor: &mut Cursor) -> Result<TableLike> {
    let table = cursor.name()?;
    let mut options = Vec::new();
    if cursor.take_token(&Token::LParen) {
        while !cursor.take_token(&Token::RParen) {
            let span = cursor.span();
            let strategy = like_strategy(cursor)?;
            let feature = like_feature(cursor)?;
            if strategy == LikeStrategy::Overwriting && !can_overwrite(feature) {
                let message = "OVERWRITING is only possible for GENERATED, METADATA, OPTIONS, PARTITIONS and WATERMARKS";
                return Err(SqlError::validation(message, span));
            }
            options.push((strategy, feature));
            cursor.take_token(&Token::Comma);
        }
    }
    Ok(TableLike { table, options })
}

fn like_strategy(cursor: &mut Cursor) -> Result<LikeStrategy> {
    let strategies = [
        ("INCLUDING", LikeStrategy::Including),
        ("EXCLUDING", LikeStrategy::Excluding),
        ("OVERWRITING", LikeStrategy::Overwriting),
    ];
    for (word, strategy) in strategies {
        if cursor.take(&[word]) {
            return Ok(strategy);
        }
    }
    Err(cursor.expected("INCLUDING, EXCLUDING or OVERWRITING"))
}

fn like_feature(cursor: &mut Cursor) -> Result<LikeFeature> {
    let features = [
        ("ALL", LikeFeature::All),
        ("CONSTRAINTS", LikeFeature::Constraints),
        ("DISTRIBUTION", LikeFeature::Distribution),
        ("GENERATED", LikeFeature::Generated),
        ("METADATA", LikeFeature::Metadata),
        ("OPTIONS", LikeFeature::Options),
        ("PARTITIONS", LikeFeature::Partitions),
        ("WATERMARKS", LikeFeature::Watermarks),
    ];
    for (word, feature) in features {
        if cursor.take(&[word]) {
            return Ok(feature);
        }
    }
    Err(cursor
        .expected("ALL, CONSTRAINTS, DISTRIBUTION, GENERATED, METADATA, OPTIONS, PARTITIONS or WATERMARKS"))
}

fn can_overwrite(feature: LikeFeature) -> bool {
    use LikeFeature::*;
    matches!(feature, Generated | Metadata | Options | Partitions | Watermarks)
}

fn parse_create_view(cursor: &mut Cursor, or_replace: bool, temporary: bool) -> Result<Statement> {
    let if_not_exists = cursor.if_not_exists();
    let name = cursor.name()?;
    let columns = if cursor.peek_token(&Token::LParen) { cursor.idents()? } else { Vec::new() };
    let comment = cursor.comment()?;
    cursor.expect(&["AS"])?;
    let query = cursor.query()?;
    Ok(Statement::CreateView(Box::new(CreateView {
        or_replace,
        temporary,
        if_not_exists,
        name,
        columns,
        comment,
        query,
    })))
}

fn parse_create_materialized_table(cursor: &mut Cursor, or_alter: bool) -> Result<Statement> {
    let if_not_exists = cursor.if_not_exists();
    let name = Name(cursor.name()?);
    let mut table = CreateTable { if_not_exists, name, ..CreateTable::default() };

    if cursor.peek_token(&Token::LParen) {
        let elements = parse_table_elements(cursor)?;
        table.columns = elements.columns;
        table.watermark = elements.watermark;
        table.primary_key = elements.primary_key;
    }

    table.comment = cursor.comment()?;
    table.distributed_by = parse_distribution(cursor)?;
    if cursor.take(&["PARTITIONED", "BY"]) {
        table.partitioned_by = cursor.idents()?;
    }
    table.options = cursor.with_options()?;

    let freshness = if cursor.take(&["FRESHNESS"]) {
        cursor.expect_token(&Token::Eq)?;
        Some(cursor.expr()?)
    } else {
        None
    };

    let mut refresh_mode = None;
    if cursor.take(&["REFRESH_MODE"]) {
        cursor.expect_token(&Token::Eq)?;
        for mode in ["CONTINUOUS", "FULL"] {
            if cursor.take(&[mode]) {
                refresh_mode = Some(mode.to_string());
            }
        }
        if refresh_mode.is_none() {
            return Err(cursor.expected("CONTINUOUS or FULL"));
        }
    }
    cursor.expect(&["AS"])?;
    table.as_query = Some(cursor.query()?);
    let table = CreateMaterializedTable { or_alter, table, freshness, refresh_mode };
    Ok(Statement::CreateMaterializedTable(Box::new(table)))
}

pub(crate) fn parse_function(
    cursor: &mut Cursor,
    temporary: bool,
    system: bool,
    if_condition: bool,
) -> Result<CreateFunction> {
    let name = cursor.name()?;
    cursor.expect(&["AS"])?;
    let class_name = cursor.string()?;

    let language =
        if cursor.take(&["LANGUAGE"]) { Some(cursor.ident()?.value.to_ascii_uppercase()) } else { None };

    let mut jars = Vec::new();
    if cursor.take(&["USING"]) {
        jars = cursor.list(|cursor| {
            let _ = cursor.take(&["JAR"]) || cursor.take(&["ARTIFACT"]);
            cursor.string()
        })?;
    }

    let options = cursor.with_options()?;
    Ok(CreateFunction { temporary, system, if_condition, name, class_name, language, jars, options })
}

fn parse_using_connection(cursor: &mut Cursor) -> Result<Option<ObjectName>> {
    if cursor.take(&["USING", "CONNECTION"]) { cursor.name().map(Some) } else { Ok(None) }
}

fn parse_create_connection(cursor: &mut Cursor, temporary: bool) -> Result<Statement> {
    let if_not_exists = cursor.if_not_exists();
    let name = cursor.name()?;
    let comment = cursor.comment()?;
    cursor.expect(&["WITH"])?;
    let options = cursor.options()?;
    let connection = CreateConnection { temporary, if_not_exists, name, comment, options };
    Ok(Statement::CreateConnection(Box::new(connection)))
}

fn parse_create_model(cursor: &mut Cursor, temporary: bool) -> Result<Statement> {
    let if_not_exists = cursor.if_not_exists();
    let name = cursor.name()?;
    let input = if cursor.take(&["INPUT"]) {
        cursor.parens(|cursor| Ok(parse_column(cursor)?.0))?
    } else {
        Vec::new()
    };
    let output = if cursor.take(&["OUTPUT"]) {
        cursor.parens(|cursor| Ok(parse_column(cursor)?.0))?
    } else {
        Vec::new()
    };
    let comment = cursor.comment()?;
    let options = cursor.with_options()?;
    let model = CreateModel { temporary, if_not_exists, name, input, output, comment, options };
    Ok(Statement::CreateModel(Box::new(model)))
}
