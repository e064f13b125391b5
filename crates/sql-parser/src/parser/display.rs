//! Prints statements as SQL text that parses back to the same statement.
//!
//! `sqlparser` prints its own nodes. Where its output is not valid Flink SQL (hints, WITHIN, quotes in
//! strings), a copy of the tree is adjusted before printing.

use std::fmt::{self, Display, Write as _};
use std::ops::ControlFlow;

use sqlparser::ast::{
    Expr, Ident, MatchRecognizePattern, MatchRecognizeSymbol, ObjectName, ObjectNamePart, TableFactor, Value,
    ValueWithSpan, VisitMut, VisitorMut,
};

use super::ast::*;
use super::quoting::quote;
use super::statement::SHOW;
use super::tokens::WITHIN;
use super::walk;

/// Prints a query or expression as Flink SQL.
pub fn to_sql<T: Clone + VisitMut + Display>(node: &T) -> String {
    let mut copy = node.clone();
    if let ControlFlow::Break(canonical) = walk::visit_mut(&mut copy, &mut PrintRewriter) {
        return canonical;
    }
    let text = copy.to_string();
    if text.contains(OPEN_MARKER) {
        text.replace(OPEN_MARKER, ") ").replace(&format!("{CLOSE_MARKER})"), "")
    } else {
        text
    }
}

/// Marks the start of a clause that `sqlparser` prints inside parentheses, but that belongs after them.
/// String literals that contain a marker are escaped.
const OPEN_MARKER: char = '\u{1}';
const CLOSE_MARKER: char = '\u{2}';

struct PrintRewriter;

impl VisitorMut for PrintRewriter {
    /// The canonical text of a query in the PostgreSQL dialect, which needs no further traversal.
    type Break = String;

    fn pre_visit_query(&mut self, query: &mut sqlparser::ast::Query) -> ControlFlow<String> {
        super::postgres_source(query)
            .map(super::canonical_query)
            .map_or(ControlFlow::Continue(()), ControlFlow::Break)
    }

    fn post_visit_table_factor(&mut self, factor: &mut TableFactor) -> ControlFlow<String> {
        match factor {
            // Flink expects hints and FOR SYSTEM_TIME before the alias, but `sqlparser` prints them after it,
            // so append them to the table name.
            TableFactor::Table { name, with_hints, version, .. } => {
                let mut suffix = String::new();
                if !with_hints.is_empty() {
                    let _ = write!(suffix, " /*+ {} */", comma_separated(std::mem::take(with_hints)));
                }
                if let Some(version) = version.take() {
                    let _ = write!(suffix, " {version}");
                }
                match name.0.last_mut() {
                    Some(ObjectNamePart::Identifier(last)) if !suffix.is_empty() => {
                        *last = Ident::new(format!("{last}{suffix}"));
                    }
                    _ => {}
                }
            }
            TableFactor::MatchRecognize { pattern, .. } => {
                if let Some(within) = within_clause_mut(pattern) {
                    within.value = format!("{OPEN_MARKER}{}{CLOSE_MARKER}", within.value);
                }
            }
            _ => {}
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_value(&mut self, value: &mut ValueWithSpan) -> ControlFlow<String> {
        let Value::SingleQuotedString(text) = &value.value else { return ControlFlow::Continue(()) };
        if text.contains(OPEN_MARKER) || text.contains(CLOSE_MARKER) {
            // Escape the string, so that its characters are not mistaken for markers.
            let escaped: String = text.chars().map(|c| format!("\\+{:06X}", u32::from(c))).collect();
            value.value = Value::Placeholder(format!("U&'{escaped}'"));
        } else if text.contains('\'') {
            value.value = Value::Placeholder(quote(text));
        }
        ControlFlow::Continue(())
    }
}

fn within_clause_mut(pattern: &mut MatchRecognizePattern) -> Option<&mut Ident> {
    let last = match pattern {
        MatchRecognizePattern::Concat(patterns) => patterns.last_mut()?,
        MatchRecognizePattern::Alternation(patterns) => return within_clause_mut(patterns.last_mut()?),
        other => other,
    };
    match last {
        MatchRecognizePattern::Symbol(MatchRecognizeSymbol::Named(ident))
            if ident.value.starts_with(WITHIN) =>
        {
            Some(ident)
        }
        _ => None,
    }
}

fn comma_separated<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let mut out = String::new();
    for (i, item) in items.into_iter().enumerate() {
        let comma = if i == 0 { "" } else { ", " };
        let _ = write!(out, "{comma}{item}");
    }
    out
}

fn format_options(options: &Options) -> String {
    comma_separated(options.iter().map(|(key, value)| format!("{} = {}", quote(key), quote(value))))
}

fn with_clause(pairs: &Options) -> String {
    if pairs.is_empty() { String::new() } else { format!(" WITH ({})", format_options(pairs)) }
}

fn using_clause(connection: Option<&ObjectName>) -> String {
    connection.map_or(String::new(), |name| format!(" USING CONNECTION {name}"))
}

fn format_keys(keys: &[String]) -> String {
    comma_separated(keys.iter().map(|k| quote(k)))
}

fn comment_clause(text: &Option<String>) -> String {
    text.as_ref().map_or(String::new(), |text| format!(" COMMENT {}", quote(text)))
}

fn words_if(is_set: bool, words: &'static str) -> &'static str {
    if is_set { words } else { "" }
}

fn partition_clause(values: &[PartitionValue]) -> String {
    if values.is_empty() { String::new() } else { format!(" PARTITION ({})", comma_separated(values)) }
}

impl Display for PartitionValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.column)?;
        self.value.as_ref().map_or(Ok(()), |value| write!(f, " = {}", to_sql(value)))
    }
}

impl Display for TypeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.data_type)
    }
}

impl Display for ColumnDef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.name)?;
        match &self.kind {
            ColumnKind::Physical(data_type) => write!(f, "{data_type}")?,
            ColumnKind::Computed(expr) => write!(f, "AS {}", to_sql(expr))?,
            ColumnKind::Metadata { data_type, key, is_virtual } => {
                write!(f, "{data_type} METADATA")?;
                if let Some(key) = key {
                    write!(f, " FROM {}", quote(key))?;
                }
                f.write_str(words_if(*is_virtual, " VIRTUAL"))?;
            }
        }
        f.write_str(&comment_clause(&self.comment))
    }
}

impl Display for Watermark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let column: Vec<String> = self.column.iter().map(Ident::to_string).collect();
        write!(f, "WATERMARK FOR {} AS {}", column.join("."), to_sql(&self.expr))
    }
}

impl Display for PrimaryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = &self.name {
            write!(f, "CONSTRAINT {name} ")?;
        }
        let enforced = if self.enforced { "ENFORCED" } else { "NOT ENFORCED" };
        write!(f, "PRIMARY KEY ({}) {enforced}", comma_separated(&self.columns))
    }
}

impl Distribution {
    fn text(&self) -> String {
        let mut out = String::new();
        if !self.columns.is_empty() {
            let _ = write!(
                out,
                " BY {}({})",
                self.algorithm.as_deref().unwrap_or(""),
                comma_separated(&self.columns)
            );
        }
        if let Some(buckets) = self.buckets {
            let _ = write!(out, " INTO {buckets} BUCKETS");
        }
        out
    }
}

impl Display for TableLike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.table)?;
        if self.options.is_empty() {
            return Ok(());
        }
        let options: Vec<String> = self
            .options
            .iter()
            .map(|(strategy, feature)| format!("{strategy:?} {feature:?}").to_ascii_uppercase())
            .collect();
        write!(f, " ({})", options.join(" "))
    }
}

impl CreateTable {
    /// The part of the statement from the table name to the WITH clause.
    fn body(&self) -> String {
        let mut out = self.name.to_string();

        let mut elements: Vec<String> = self.columns.iter().map(ColumnDef::to_string).collect();
        elements.extend(self.watermark.iter().map(Watermark::to_string));
        elements.extend(self.primary_key.iter().map(PrimaryKey::to_string));
        elements.extend(self.order.iter().map(Ident::to_string));
        if !elements.is_empty() {
            let _ = write!(out, " ({})", elements.join(", "));
        }

        out.push_str(&comment_clause(&self.comment));
        if let Some(distribution) = &self.distributed_by {
            let _ = write!(out, " DISTRIBUTED{}", distribution.text());
        }
        if !self.partitioned_by.is_empty() {
            let _ = write!(out, " PARTITIONED BY ({})", comma_separated(&self.partitioned_by));
        }
        out.push_str(&using_clause(self.connection.as_ref()));
        out.push_str(&with_clause(&self.options));
        out
    }
}

impl Display for CreateTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replace = words_if(self.or_replace, "OR REPLACE ");
        let temporary = words_if(self.temporary, "TEMPORARY ");
        let exists = words_if(self.if_not_exists, "IF NOT EXISTS ");
        write!(f, "CREATE {replace}{temporary}TABLE {exists}{}", self.body())?;
        if let Some(like) = &self.like {
            write!(f, " LIKE {like}")?;
        }
        self.as_query.as_ref().map_or(Ok(()), |query| write!(f, " AS {}", to_sql(&**query)))
    }
}

impl Display for CreateView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let temporary = words_if(self.temporary, "TEMPORARY ");
        let exists = words_if(self.if_not_exists, "IF NOT EXISTS ");
        let replace = words_if(self.or_replace, "OR REPLACE ");
        write!(f, "CREATE {replace}{temporary}VIEW {exists}{}", self.name)?;
        if !self.columns.is_empty() {
            write!(f, " ({})", comma_separated(&self.columns))?;
        }
        write!(f, "{} AS {}", comment_clause(&self.comment), to_sql(&*self.query))
    }
}

impl Display for CreateMaterializedTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let exists = words_if(self.table.if_not_exists, "IF NOT EXISTS ");
        write!(
            f,
            "CREATE {}MATERIALIZED TABLE {exists}{}",
            words_if(self.or_alter, "OR ALTER "),
            self.table.body()
        )?;
        if let Some(freshness) = &self.freshness {
            write!(f, " FRESHNESS = {}", to_sql(freshness))?;
        }
        if let Some(mode) = &self.refresh_mode {
            write!(f, " REFRESH_MODE = {mode}")?;
        }
        self.table.as_query.as_ref().map_or(Ok(()), |query| write!(f, " AS {}", to_sql(&**query)))
    }
}

impl CreateFunction {
    /// The text of the CREATE FUNCTION statement.
    pub fn create_text(&self) -> String {
        self.text("CREATE", "IF NOT EXISTS ")
    }

    fn text(&self, verb: &str, condition: &'static str) -> String {
        let temporary = words_if(self.temporary, "TEMPORARY ");
        let system = words_if(self.system, "SYSTEM ");
        let condition = words_if(self.if_condition, condition);
        let mut out = format!(
            "{verb} {temporary}{system}FUNCTION {condition}{} AS {}",
            self.name,
            quote(&self.class_name)
        );
        if let Some(language) = &self.language {
            let _ = write!(out, " LANGUAGE {language}");
        }
        if !self.jars.is_empty() {
            let _ = write!(
                out,
                " USING {}",
                comma_separated(self.jars.iter().map(|jar| format!("JAR {}", quote(jar))))
            );
        }
        out.push_str(&with_clause(&self.options));
        out
    }
}

impl Display for CreateModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let temporary = words_if(self.temporary, "TEMPORARY ");
        let exists = words_if(self.if_not_exists, "IF NOT EXISTS ");
        write!(f, "CREATE {temporary}MODEL {exists}{}", self.name)?;
        for (word, columns) in [("INPUT", &self.input), ("OUTPUT", &self.output)] {
            if !columns.is_empty() {
                write!(f, " {word} ({})", comma_separated(columns))?;
            }
        }
        write!(f, "{}{}", comment_clause(&self.comment), with_clause(&self.options))
    }
}

impl Display for CreateConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let temporary = words_if(self.temporary, "TEMPORARY ");
        let exists = words_if(self.if_not_exists, "IF NOT EXISTS ");
        write!(f, "CREATE {temporary}CONNECTION {exists}{}", self.name)?;
        write!(f, "{} WITH ({})", comment_clause(&self.comment), format_options(&self.options))
    }
}

impl Display for AlterConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(pairs) => write!(f, "SET ({})", format_options(pairs)),
            Self::Reset(names) => write!(f, "RESET ({})", format_keys(names)),
            Self::RenameTo(name) => write!(f, "RENAME TO {name}"),
        }
    }
}

impl Display for Drop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            DropKind::MaterializedTable => "MATERIALIZED TABLE".to_string(),
            kind => format!("{kind:?}").to_ascii_uppercase(),
        };
        let temporary = words_if(self.temporary, "TEMPORARY ");
        let system = words_if(self.system, "SYSTEM ");
        let exists = words_if(self.if_exists, "IF EXISTS ");
        write!(
            f,
            "DROP {temporary}{system}{kind} {exists}{}{}",
            self.name,
            words_if(self.cascade, " CASCADE")
        )
    }
}

impl Display for TableElements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut elements: Vec<String> = Vec::new();
        for (column, position) in &self.columns {
            elements.push(match position {
                None => column.to_string(),
                Some(ColumnPosition::First) => format!("{column} FIRST"),
                Some(ColumnPosition::After(other)) => format!("{column} AFTER {other}"),
            });
        }
        elements.extend(self.watermark.iter().map(Watermark::to_string));
        elements.extend(self.primary_key.iter().map(PrimaryKey::to_string));
        elements.extend(self.distribution.iter().map(|d| format!("DISTRIBUTION{}", d.text())));
        write!(f, "({})", elements.join(", "))
    }
}

impl Display for AlterTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RenameTo(name) => write!(f, "RENAME TO {name}"),
            Self::RenameColumn { from, to } => write!(f, "RENAME {from} TO {to}"),
            Self::Set(pairs) => write!(f, "SET ({})", format_options(pairs)),
            Self::Reset(names) => write!(f, "RESET ({})", format_keys(names)),
            Self::Add(elements) => write!(f, "ADD {elements}"),
            Self::Modify(elements) => write!(f, "MODIFY {elements}"),
            Self::DropColumns(columns) => write!(f, "DROP ({})", comma_separated(columns)),
            Self::DropPrimaryKey => f.write_str("DROP PRIMARY KEY"),
            Self::DropConstraint(name) => write!(f, "DROP CONSTRAINT {name}"),
            Self::DropWatermark => f.write_str("DROP WATERMARK"),
            Self::DropDistribution => f.write_str("DROP DISTRIBUTION"),
            Self::AddPartition { if_not_exists, partition: values, options } => {
                let exists = words_if(*if_not_exists, " IF NOT EXISTS");
                write!(f, "ADD{exists}{}{}", partition_clause(values), with_clause(options))
            }
            Self::DropPartition { if_exists, partition: values } => {
                write!(f, "DROP{}{}", words_if(*if_exists, " IF EXISTS"), partition_clause(values))
            }
        }
    }
}

impl Display for Show {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = SHOW.iter().find(|(_, kind)| *kind == self.kind).map_or(&[][..], |(words, _)| words);
        write!(f, "SHOW {}", words.join(" "))?;
        use ShowKind::*;
        let names_single_object = matches!(
            self.kind,
            CreateTable
                | CreateView
                | CreateCatalog
                | CreateMaterializedTable
                | CreateModel
                | CreateConnection
                | Partitions
        );
        if let Some(name) = &self.name {
            write!(f, "{} {name}", words_if(!names_single_object, " FROM"))?;
        }
        f.write_str(&partition_clause(&self.partition))?;
        if let Some(like) = &self.like {
            let word = if like.ignore_case { "ILIKE" } else { "LIKE" };
            write!(f, "{} {word} {}", words_if(like.negated, " NOT"), quote(&like.pattern))?;
        }
        Ok(())
    }
}

impl Display for ExplainDetail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Analyze => "ANALYZE",
            Self::EstimatedCost => "ESTIMATED_COST",
            Self::ChangelogMode => "CHANGELOG_MODE",
            Self::JsonExecutionPlan => "JSON_EXECUTION_PLAN",
            Self::PlanAdvice => "PLAN_ADVICE",
        })
    }
}

impl Display for Insert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let into = if self.overwrite { "OVERWRITE" } else { "INTO" };
        write!(f, "INSERT {into} {}", self.table)?;
        if !self.hints.is_empty() {
            write!(f, " /*+ {} */", comma_separated(self.hints.iter().map(to_sql)))?;
        }
        f.write_str(&partition_clause(&self.partition))?;
        if !self.columns.is_empty() {
            write!(f, " ({})", comma_separated(&self.columns))?;
        }
        write!(f, " {}", to_sql(&*self.source))?;
        f.write_str(match self.on_conflict {
            None => "",
            Some(OnConflict::Deduplicate) => " ON CONFLICT DO DEDUPLICATE",
            Some(OnConflict::Error) => " ON CONFLICT DO ERROR",
            Some(OnConflict::Nothing) => " ON CONFLICT DO NOTHING",
        })
    }
}

fn statement_set(inserts: &[Insert]) -> String {
    let inserts: Vec<String> = inserts.iter().map(|insert| format!("{insert}; ")).collect();
    format!("STATEMENT SET BEGIN {}END", inserts.concat())
}

fn where_clause(expr: &Option<Expr>) -> String {
    expr.as_ref().map_or(String::new(), |expr| format!(" WHERE {}", to_sql(expr)))
}

impl Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Query(query) => f.write_str(&to_sql(&**query)),
            Self::Insert(insert) => write!(f, "{insert}"),
            Self::StatementSet(inserts) => write!(f, "EXECUTE {}", statement_set(inserts)),
            Self::BeginStatementSet => f.write_str("BEGIN STATEMENT SET"),
            Self::EndStatementSet => f.write_str("END"),
            Self::Execute(inner) => write!(f, "EXECUTE {inner}"),
            Self::Explain { details, statement } => {
                f.write_str("EXPLAIN ")?;
                if !details.is_empty() {
                    write!(f, "{} ", comma_separated(details))?;
                }
                fmt_nested(f, statement)
            }
            Self::CreateTable(table) => write!(f, "{table}"),
            Self::CreateView(view) => write!(f, "{view}"),
            Self::CreateMaterializedTable(table) => write!(f, "{table}"),
            Self::CreateFunction(function) => f.write_str(&function.create_text()),
            Self::AlterFunction(function) => f.write_str(&function.text("ALTER", "IF EXISTS ")),
            Self::CreateModel(model) => write!(f, "{model}"),
            Self::CreateConnection(connection) => write!(f, "{connection}"),
            Self::AlterConnection { if_exists, name, operation } => {
                write!(f, "ALTER CONNECTION {}{name} {operation}", words_if(*if_exists, "IF EXISTS "))
            }
            Self::CreateCatalog { if_not_exists, name, comment: text, connection, options } => {
                let exists = words_if(*if_not_exists, "IF NOT EXISTS ");
                let using = using_clause(connection.as_ref());
                write!(
                    f,
                    "CREATE CATALOG {exists}{name}{}{using}{}",
                    comment_clause(text),
                    with_clause(options)
                )
            }
            Self::CreateDatabase { if_not_exists, name, comment: text, options } => {
                let exists = words_if(*if_not_exists, "IF NOT EXISTS ");
                write!(f, "CREATE DATABASE {exists}{name}{}{}", comment_clause(text), with_clause(options))
            }
            Self::Drop(drop) => write!(f, "{drop}"),
            Self::AlterTable { if_exists, name, operation } => {
                write!(f, "ALTER TABLE {}{name} {operation}", words_if(*if_exists, "IF EXISTS "))
            }
            Self::AlterView { name, operation: AlterView::RenameTo(new) } => {
                write!(f, "ALTER VIEW {name} RENAME TO {new}")
            }
            Self::AlterView { name, operation: AlterView::As(query) } => {
                write!(f, "ALTER VIEW {name} AS {}", to_sql(&**query))
            }
            Self::AlterDatabase { name, options: pairs } => {
                write!(f, "ALTER DATABASE {name} SET ({})", format_options(pairs))
            }
            Self::AlterCatalog { name, operation } => match operation {
                AlterCatalog::Set(pairs) => write!(f, "ALTER CATALOG {name} SET ({})", format_options(pairs)),
                AlterCatalog::Reset(names) => {
                    write!(f, "ALTER CATALOG {name} RESET ({})", format_keys(names))
                }
                AlterCatalog::Comment(text) => write!(f, "ALTER CATALOG {name} COMMENT {}", quote(text)),
            },
            Self::AlterMaterializedTable { name, operation } => {
                write!(f, "ALTER MATERIALIZED TABLE {name} ")?;
                match operation {
                    AlterMaterializedTable::Suspend => f.write_str("SUSPEND"),
                    AlterMaterializedTable::Resume(options) => write!(f, "RESUME{}", with_clause(options)),
                    AlterMaterializedTable::Refresh(values) => {
                        write!(f, "REFRESH{}", partition_clause(values))
                    }
                    AlterMaterializedTable::As(query) => write!(f, "AS {}", to_sql(&**query)),
                }
            }
            other => other.fmt_session(f),
        }
    }
}

/// Prints a nested statement. A nested statement set has no EXECUTE keyword.
fn fmt_nested(f: &mut fmt::Formatter<'_>, statement: &Statement) -> fmt::Result {
    match statement {
        Statement::StatementSet(inserts) => f.write_str(&statement_set(inserts)),
        other => write!(f, "{other}"),
    }
}

impl Statement {
    /// Prints the session and job statements.
    fn fmt_session(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(None) => f.write_str("SET"),
            Self::Set(Some((key, value))) => write!(f, "SET {} = {}", quote(key), quote(value)),
            Self::Reset(None) => f.write_str("RESET"),
            Self::Reset(Some(key)) => write!(f, "RESET {}", quote(key)),
            Self::UseCatalog(name) => write!(f, "USE CATALOG {name}"),
            Self::Use(name) => write!(f, "USE {name}"),
            Self::UseModules(names) => write!(f, "USE MODULES {}", comma_separated(names)),
            Self::Show(show) => write!(f, "{show}"),
            Self::Describe { object, extended, name } => {
                let object = match object {
                    DescribeObject::Table => String::new(),
                    other => format!("{other:?} ").to_ascii_uppercase(),
                };
                write!(f, "DESCRIBE {object}{}{name}", words_if(*extended, "EXTENDED "))
            }
            Self::AddJar(path) => write!(f, "ADD JAR {}", quote(path)),
            Self::RemoveJar(path) => write!(f, "REMOVE JAR {}", quote(path)),
            Self::LoadModule { name, options } => write!(f, "LOAD MODULE {name}{}", with_clause(options)),
            Self::UnloadModule(name) => write!(f, "UNLOAD MODULE {name}"),
            Self::Analyze { table, partition: values, columns } => {
                write!(f, "ANALYZE TABLE {table}{} COMPUTE STATISTICS", partition_clause(values))?;
                match columns {
                    AnalyzeColumns::None => Ok(()),
                    AnalyzeColumns::All => f.write_str(" FOR ALL COLUMNS"),
                    AnalyzeColumns::Some(columns) => write!(f, " FOR COLUMNS {}", comma_separated(columns)),
                }
            }
            Self::Truncate(name) => write!(f, "TRUNCATE TABLE {name}"),
            Self::Delete { table, selection: filter } => {
                write!(f, "DELETE FROM {table}{}", where_clause(filter))
            }
            Self::Update { table, assignments, selection: filter } => {
                let assignments =
                    comma_separated(assignments.iter().map(|(c, e)| format!("{c} = {}", to_sql(e))));
                write!(f, "UPDATE {table} SET {assignments}{}", where_clause(filter))
            }
            Self::Call(expr) => write!(f, "CALL {}", to_sql(expr)),
            Self::Flush => f.write_str("FLUSH"),
            Self::PostgresDdl(statement) => write!(f, "CALL {}", super::canonical_query(&statement.text)),
            Self::CompilePlan { execute, path, if_not_exists, statement } => {
                let execute = words_if(*execute, "AND EXECUTE ");
                let exists = words_if(*if_not_exists, "IF NOT EXISTS ");
                write!(f, "COMPILE {execute}PLAN {} {exists}FOR ", quote(path))?;
                fmt_nested(f, statement)
            }
            Self::ExecutePlan(path) => write!(f, "EXECUTE PLAN {}", quote(path)),
            Self::StopJob { id, savepoint, drain } => {
                let savepoint = words_if(*savepoint, " WITH SAVEPOINT");
                write!(f, "STOP JOB {}{savepoint}{}", quote(id), words_if(*drain, " WITH DRAIN"))
            }
            // `Display::fmt` prints the other statements, and never passes them here.
            _ => Ok(()),
        }
    }
}
