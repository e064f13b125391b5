//! Passes each kind of statement to the part of the session that executes it.

use sqlparser::ast::Spanned;
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{
    AlterMaterializedTable, DescribeObject, DropKind, ExplainDetail, Show, ShowKind, Statement,
};

use super::{PlannedJob, Result, Session, StatementResult, functions, show};

impl Session {
    pub(super) fn execute_on_current_thread(&mut self, statement: &Statement) -> Result<StatementResult> {
        self.reset_statement_state();
        if let Some(write) = self.plan_write(statement)? {
            return Ok(write);
        }

        let ok = || Ok(StatementResult::Ok("OK".to_owned()));
        match statement {
            Statement::Query(query) => Ok(StatementResult::Job(Box::new(self.query_job(query)?))),
            Statement::Insert(insert) => {
                if let Some(set) = &mut self.open_statement_set {
                    set.push((**insert).clone());
                    return Ok(StatementResult::Ok("Added to the statement set".to_owned()));
                }
                self.execute_inserts(std::slice::from_ref(&**insert))
            }
            Statement::StatementSet(inserts) => self.execute_inserts(inserts),
            Statement::BeginStatementSet => {
                if self.open_statement_set.replace(Vec::new()).is_some() {
                    return Err(SqlError::new(
                        ErrorKind::Validation,
                        "A statement set is already open; END it first",
                    ));
                }
                Ok(StatementResult::Ok("Begin a statement set".to_owned()))
            }
            Statement::EndStatementSet => match self.open_statement_set.take() {
                Some(inserts) if !inserts.is_empty() => self.execute_inserts(&inserts),
                _ => Err(SqlError::new(
                    ErrorKind::Validation,
                    "Cannot END the statement set: there is no INSERT in it",
                )),
            },
            Statement::Execute(statement) => self.execute_on_current_thread(statement),
            Statement::Explain { details, statement } if details.contains(&ExplainDetail::Analyze) => {
                self.analyze(statement)
            }
            Statement::Explain { details, statement } => self.explain(details, statement),
            Statement::CompilePlan { execute, path, if_not_exists, statement } => {
                self.compile_plan(path, *if_not_exists, statement)?;
                if *execute { self.execute_plan(path) } else { ok() }
            }
            Statement::ExecutePlan(path) => self.execute_plan(path),
            Statement::CreateTable(create) => match &create.as_query {
                Some(query) => self.create_table_as(create, query),
                None => self.create_table(create).and_then(|_| ok()),
            },
            Statement::CreateMaterializedTable(create) => self.create_materialized(create),
            Statement::AlterMaterializedTable {
                name,
                operation: operation @ AlterMaterializedTable::As(_),
            } => self.alter_materialized(name, operation),
            Statement::AlterMaterializedTable { name, operation } => {
                // The stored query may name the database of another client.
                let client_database = self.client_database.take();
                let result = self.alter_materialized(name, operation);
                self.client_database = client_database;
                result
            }
            Statement::CreateView(create) => self.create_view(create).and_then(|()| ok()),
            Statement::CreateDatabase { if_not_exists, name, comment, options } => {
                let mut database = streamkeeper_sql_planner::catalog::Database::default();
                database.comment.clone_from(comment);
                database.options.clone_from(options);
                self.catalog.create_database(name, *if_not_exists, database).and_then(|()| ok())
            }
            Statement::CreateFunction(create) => {
                self.functions.create(create, &self.base_dir).and_then(|()| ok())
            }
            Statement::AlterFunction(alter) => {
                self.functions.alter(alter, &self.base_dir).and_then(|()| ok())
            }
            Statement::AddJar(jar) => self.functions.add_jar(jar, &self.base_dir).and_then(|()| ok()),
            Statement::RemoveJar(jar) => self.functions.remove_jar(jar, &self.base_dir).and_then(|()| ok()),
            Statement::Show(show) if show.kind == ShowKind::Jars => Ok(show::table_result(
                &["jars"],
                self.functions.jars().iter().map(|jar| vec![jar.clone()]).collect(),
            )),
            Statement::Drop(drop) if drop.kind == DropKind::Function => {
                self.functions.drop(drop).and_then(|()| ok())
            }
            Statement::CreateModel(create) => self.models.create(create).and_then(|()| ok()),
            Statement::Drop(drop) if drop.kind == DropKind::Model => {
                self.models.drop(drop).and_then(|()| ok())
            }
            Statement::Show(show) if matches!(show.kind, ShowKind::Models | ShowKind::CreateModel) => {
                show::show_models(show, &self.models)
            }
            Statement::Describe { object: DescribeObject::Model, name, .. } => {
                Ok(show::describe_model(&*self.models.find(name)?))
            }
            Statement::CreateConnection(create) => self.create_connection(create).and_then(|()| ok()),
            Statement::AlterConnection { if_exists, name, operation } => {
                self.alter_connection(name, *if_exists, operation).and_then(|()| ok())
            }
            Statement::Drop(drop) if drop.kind == DropKind::Connection => {
                self.drop_connection(drop).and_then(|()| ok())
            }
            Statement::Show(show) if show.kind == ShowKind::Grants => Ok(self.show_grants(show)),
            Statement::Show(show) if show.kind == ShowKind::Connections => self.show_connections(show),
            Statement::Show(Show { kind: ShowKind::CreateConnection, name: Some(name), .. }) => {
                self.show_create_connection(name)
            }
            Statement::Describe { object: DescribeObject::Connection, name, .. } => {
                self.describe_connection(name)
            }
            Statement::Drop(drop) => {
                self.note_replication_slots(drop);
                self.drop_and_discard_rows(|session| session.drop_with_dependents(drop)).and_then(|()| ok())
            }
            Statement::AlterTable { name, operation, .. } if self.alter_plain(name, operation)? => ok(),
            Statement::AlterTable { if_exists, name, operation } => {
                self.alter_table(name, *if_exists, operation).and_then(|()| ok())
            }
            Statement::AlterView { name, operation } => self.alter_view(name, operation).and_then(|()| ok()),
            Statement::AlterDatabase { name, options } => {
                self.catalog.alter_database(name, options).and_then(|()| ok())
            }
            Statement::CreateCatalog { if_not_exists, name, comment, connection, options } => {
                let options = self.catalog_options(connection.as_ref(), options)?;
                self.create_catalog((name, *if_not_exists), comment.as_ref(), &options).and_then(|()| ok())
            }
            Statement::AlterCatalog { name, operation } => {
                self.alter_catalog(name, operation).and_then(|()| ok())
            }
            Statement::Describe { object: DescribeObject::Catalog, extended, name } => {
                show::describe_catalog(&self.catalog, name, *extended)
            }
            Statement::LoadModule { name, .. } => self.modules.load(name).and_then(|()| ok()),
            Statement::UnloadModule(name) => self.modules.unload(name).and_then(|()| ok()),
            Statement::UseModules(names) => self.modules.enable(names).and_then(|()| ok()),
            Statement::Show(show) if matches!(show.kind, ShowKind::Modules | ShowKind::FullModules) => {
                Ok(self.modules.show(show.kind == ShowKind::FullModules))
            }
            Statement::Analyze { table, partition, columns } => {
                self.catalog.check_analyze(table, partition, columns).and_then(|()| ok())
            }
            Statement::Truncate(name) => self.truncate(name).and_then(|()| ok()),
            Statement::Call(call) => self.call(call),
            Statement::Flush => Ok(StatementResult::Job(Box::new(PlannedJob::flush()))),
            Statement::PostgresDdl(statement) => self.execute_postgres_ddl(statement).and_then(|()| ok()),
            Statement::UseCatalog(name) => self.catalog.use_catalog(name).and_then(|()| ok()),
            Statement::Use(name) => self.catalog.use_database(name).and_then(|()| ok()),
            Statement::Set(None) => Ok(show::show_configuration(&self.config)),
            Statement::Set(Some((key, value))) => {
                if let Some(warning) = self.set(key, value)? {
                    self.warn(WarningKind::NoEffect, warning);
                }
                ok()
            }
            Statement::Reset(key) => {
                self.reset(key.as_deref())?;
                ok()
            }
            Statement::Show(show) if matches!(show.kind, ShowKind::Functions | ShowKind::UserFunctions) => {
                Ok(show::show_functions(show, self.functions.names().cloned()))
            }
            Statement::Show(show) => match self.with_files(show.name.as_ref())? {
                Some((catalog, name)) => show::show_files(show, &catalog, &name),
                None => match &show.name {
                    Some(name) if show.kind == ShowKind::Columns => {
                        Ok(show::matching_columns(show, self.describe_object(name)?))
                    }
                    _ => show::show(show, &self.catalog),
                },
            },
            Statement::Describe { object: DescribeObject::Table, name, .. } => {
                match self.with_files(Some(name))? {
                    Some((catalog, _)) => show::describe(&catalog, name),
                    None => self.describe_object(name),
                }
            }
            Statement::Describe { object: DescribeObject::Function, extended, name } => {
                functions::describe(name, *extended, &self.functions)
            }
            other => Err(unsupported(other)),
        }
    }
}

/// The error for a Flink statement that Streamkeeper does not support.
pub(super) fn unsupported(statement: &Statement) -> SqlError {
    let with_advice = |construct: &str, span, advice: &str| {
        let mut error = SqlError::unsupported(construct, span);
        error.message = format!("{}: {advice}", error.message);
        error
    };
    let update_advice =
        "upsert the rows into a table with a PRIMARY KEY, or rewrite the table with INSERT OVERWRITE";
    let (construct, span) = match statement {
        Statement::Describe { name, .. } => {
            ("DESCRIBE of an object other than a table, catalog, function or model", name.span())
        }
        Statement::Delete { table, .. } => {
            let advice = "write the remaining rows with INSERT OVERWRITE";
            return with_advice("DELETE from a table with a connector", table.span(), advice);
        }
        Statement::Update { table, .. } => {
            return with_advice("UPDATE of a table with a connector", table.span(), update_advice);
        }
        Statement::StopJob { .. } => ("STOP JOB", Span::empty()),
        _ => ("This statement", Span::empty()),
    };
    SqlError::unsupported(construct, span)
}
