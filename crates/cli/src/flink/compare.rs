//! `streamkeeper compare`: runs a script in both Streamkeeper and Flink, and shows the first rows that
//! differ.
//!
//! Invariants: neither engine writes any output. Nothing runs unless the whole script can be compared.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::job::JobStatus;
use streamkeeper_sql::config::MAX_RESULT_ROWS;
use streamkeeper_sql::session::{PlannedJob, Session};
use streamkeeper_sql_parser::parser::Statement;
use streamkeeper_types::schema::Field;

use super::difference::{self, Difference, Row};
use super::gateway::{Error, TIME_ZONE_KEY};
use super::http::FlinkHttpClient;
use super::plan::{ComparisonPlanner, PlannedQuery, StatementAction, insert_targets, sort_columns};
use super::queries::reduce_inserts_to_queries;
use super::report::{format_report, report_type_mismatches};
use super::rows::RowCollector;
use super::script::TranslatedStatement;
use super::session::{FlinkSession, Script, install_interrupt_handler};
use crate::Failure;
use crate::configuration::load_configuration;
use crate::local_job::start_job;
use crate::output::{print, progress};
use crate::script::read_script;

/// The exit code when results differ.
const EXIT_DIFFERENT: u8 = 1;
/// The exit code when a query could not be compared, because an engine returned no result.
const EXIT_FAILED: u8 = 3;

/// The arguments of `streamkeeper compare`.
#[derive(Args, Debug)]
#[command(after_help = "\
Compares the final rows of each SELECT and of each INSERT's query, and shows the first differences. \
Nothing is written to tables. Row order matters only as far as ORDER BY defines it. All tables must be \
bounded.

Exit codes: 0 the results are equal, 1 they differ, 2 the script or options are invalid or not comparable, \
3 one engine returned no result.")]
pub(crate) struct CompareArgs {
    /// Read SQL from a file, or from standard input with `-`.
    #[arg(short, long, value_name = "FILE", conflicts_with = "execute", required_unless_present = "execute")]
    file: Option<PathBuf>,
    /// The SQL statements to run.
    #[arg(short, long, value_name = "STATEMENT", allow_hyphen_values = true)]
    execute: Option<String>,
    /// The Flink cluster's SQL Gateway, as http://HOST:PORT.
    #[arg(long, value_name = "URL")]
    target: String,
    /// Set a configuration key in both engines. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// The parallelism in both engines. Short for --set parallelism.default=N.
    #[arg(short, long, value_name = "N")]
    parallelism: Option<u16>,
}

/// Compares all results of a script.
pub(crate) fn compare(args: &CompareArgs) -> Result<(), Failure> {
    let parallelism = args.parallelism.map(|parallelism| format!("parallelism.default={parallelism}"));
    let set: Vec<String> = args.set.iter().cloned().chain(parallelism).collect();
    let config = load_configuration(&set)?;
    let original = Script::new(read_script(args.file.as_deref(), args.execute.as_deref())?)?;
    let script = original.with_text(reduce_inserts_to_queries(&original.text, &original.statements))?;
    let translated = script.translate(&config)?;
    let http = FlinkHttpClient::new(&args.target, &config).map_err(Failure::usage)?;

    let mut session = script.new_session(config.clone());
    let mut planner =
        ComparisonPlanner { script: &script, session: &mut session, written_tables: HashMap::new() };
    let targets = insert_targets(&original);
    let actions: Vec<StatementAction> = script
        .statements
        .iter()
        .map(|statement| planner.plan_statement(statement, targets.get(&statement.span.start)))
        .collect::<Result<_, _>>()
        .map_err(|error| script.to_failure(&error))?;
    if !actions.iter().any(|action| matches!(action, StatementAction::Compare(_))) {
        return Err(Failure::usage(
            "the script has neither a SELECT nor an INSERT: there is nothing to compare",
        ));
    }

    let properties = script.session_properties(&config, &set)?;
    let interrupted = install_interrupt_handler()?;
    // Start from a fresh session, so that each statement sees only the settings that precede it.
    let mut session = script.new_session(config);
    let remote = FlinkSession::open(http, &properties, interrupted.clone())?;

    let mut total = 0;
    let mut equal = 0;
    let mut failed = 0;
    for ((statement, translated), action) in script.statements.iter().zip(&translated).zip(actions) {
        let mut engines = EnginePair { remote: &remote, session: &mut session, interrupted: &interrupted };
        let locate_error = |error| FlinkSession::locate_error(&script, statement, translated, error);
        let query = match action {
            StatementAction::Skip => continue,
            StatementAction::Execute => {
                engines.execute(&statement.node, translated).map_err(locate_error)?;
                continue;
            }
            StatementAction::Compare(query) => query,
        };

        total += 1;
        let title = format!("{}: {}", script.location(statement.line), query.title);
        let order = match &statement.node {
            Statement::Query(ast) => sort_columns(ast, &query.columns),
            _ => Vec::new(),
        };
        let columns = query.columns.clone();
        let compared = engines.compare(*query, translated, &order);
        if interrupted.load(Ordering::Relaxed) {
            return Err(Error::Interrupted.into());
        }
        match compared.map_err(locate_error) {
            Ok(difference) => {
                equal += usize::from(difference.is_empty());
                print(&format_report(&title, &columns, &difference))?;
            }
            Err(failure) => {
                failed += 1;
                crate::output::screen::print_message(&format!("{title}: not compared\n{}", failure.message));
            }
        }
    }

    if equal == total {
        return Ok(());
    }
    let message = match failed {
        0 => format!("{} of {total} results are different", total - equal),
        _ => format!(
            "{} of {total} results are different, and {failed} could not be compared",
            total - equal - failed
        ),
    };
    let message = format!(
        "{message}. Streamkeeper differs on purpose where Flink is wrong, as for overflows, invalid dates, tied ranks, \
         processing-time windows at the end of the input, and averages and quotients of inferred integers: see docs/sql/compatibility.md#flinks-wrong-results"
    );
    Err(Failure::new(message, if failed > 0 { EXIT_FAILED } else { EXIT_DIFFERENT }))
}

/// The Flink session and the local session that a comparison uses.
struct EnginePair<'a> {
    remote: &'a FlinkSession,
    session: &'a mut Session,
    interrupted: &'a AtomicBool,
}

impl EnginePair<'_> {
    /// Executes a statement without result rows on Flink. Applies `SET` and `RESET` to the local session too.
    fn execute(&mut self, statement: &Statement, translated: &TranslatedStatement) -> Result<(), Error> {
        match statement {
            // Set the time zone only locally, because the gateway receives it with each statement.
            Statement::Set(Some((key, value))) if key == TIME_ZONE_KEY => {
                self.session.set(key, value).map_err(Failure::usage)?;
                return Ok(());
            }
            Statement::Set(_) | Statement::Reset(_) => drop(self.session.execute(statement)),
            _ => {}
        }
        self.remote.run_prerequisites(translated, self.session)?;
        if let Some(text) = &translated.text {
            self.remote
                .gateway
                .execute(text, &self.remote.settings(self.session))?
                .for_each_page(|_| Ok(true))?;
        }
        if matches!(statement, Statement::Reset(_)) {
            self.remote.gateway.use_utc_instants()?;
        }
        Ok(())
    }

    fn compare(
        &self,
        query: PlannedQuery,
        translated: &TranslatedStatement,
        order: &[usize],
    ) -> Result<Difference, Error> {
        let PlannedQuery { columns, job, config, rows, .. } = query;
        self.run_locally(job, &config)?;
        let (local_rows, is_ordered) = rows.finish(&columns, &config)?;
        let (flink_rows, is_ordered_in_flink) = self.run_in_flink(translated, &columns, &config)?;
        let order = if is_ordered && is_ordered_in_flink { order } else { &[] };
        Ok(difference::compare(&columns, local_rows, flink_rows, order))
    }

    fn run_locally(&self, job: PlannedJob, config: &Config) -> Result<(), Failure> {
        let mut config = config.clone();
        // Disable restarts, which would collect duplicate rows.
        config.set("restart-strategy.type", "none").map_err(Failure::usage)?;
        let (_, job) = start_job(job, &config, None, true)?;
        progress::wait_with_progress(&job, true, || self.interrupted.load(Ordering::Relaxed));
        match job.wait() {
            Ok(JobStatus::Finished) => Ok(()),
            Ok(status) => Err(Failure::job(format!("the query ended as {status:?} in Streamkeeper"))),
            Err(error) => Err(Failure::job(format!("Streamkeeper's query failed in {error}"))),
        }
    }

    /// Returns the query's final rows in Flink, and whether their order is meaningful.
    fn run_in_flink(
        &self,
        translated: &TranslatedStatement,
        columns: &[Field],
        config: &Config,
    ) -> Result<(Vec<Row>, bool), Error> {
        self.remote.run_prerequisites(translated, self.session)?;
        let Some(text) = &translated.text else { return Ok((Vec::new(), true)) };
        self.remote.run_with_batch_fallback(self.session, |settings| {
            self.fetch_rows(text, settings, columns, config)
        })
    }

    fn fetch_rows(
        &self,
        text: &str,
        settings: &BTreeMap<String, String>,
        columns: &[Field],
        config: &Config,
    ) -> Result<(Vec<Row>, bool), Error> {
        let max_rows = usize::try_from(config.integer(MAX_RESULT_ROWS)).unwrap_or(usize::MAX);
        let rows = RowCollector::default();
        let mut flink_columns = None;

        self.remote.gateway.execute(text, settings)?.for_each_page(|page| {
            if flink_columns.is_none() {
                if page.columns.len() != columns.len() {
                    return Err(Failure::job(format!(
                        "Flink returns {} columns, but Streamkeeper returns {}",
                        page.columns.len(),
                        columns.len()
                    )));
                }
                report_type_mismatches(columns, &page.columns);
                rows.begin(&page.columns, max_rows).map_err(Failure::job)?;
                flink_columns = Some(page.columns.clone());
            }
            rows.rows(page.rows).map_err(Failure::job)?;
            Ok(true)
        })?;

        Ok(rows.finish(&flink_columns.unwrap_or_default(), config)?)
    }
}
