//! `streamkeeper config`: reads and changes configuration documents. Results go to standard output, and
//! diagnostics to standard error.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use streamkeeper_cluster::documents::{DocumentPatch, DocumentUpdate};
use streamkeeper_cluster_alerts::settings;
use streamkeeper_coordination::Error;
use streamkeeper_coordination::config::diff::diff;
use streamkeeper_coordination::config::edit::MAX_REVISIONS;
use streamkeeper_coordination::config::secret::{KEY_ENV, KEY_FILE_ENV, Key, Plain, Secret};
use streamkeeper_coordination::config::{Document, Scope};
use streamkeeper_dataflow::config::numbers::check_json_numbers;
use streamkeeper_diagnostics::WarningKind::{NoEffect, Speed};
use streamkeeper_text::one_line;

use super::document_file::{parse, read_document, read_text};
use crate::Failure;
use crate::commands::cluster::{ClusterTarget, DocumentListEntry, DocumentStore};
use crate::output::print;
use crate::output::screen::{print_message, print_warning};

/// The arguments of `streamkeeper config`.
#[derive(Args, Debug)]
#[command(after_help = "\
SCOPE is <doc> (or shared/<doc>), job/<name>, cluster, or alerts. Jobs read documents with CONFIG('cluster', …), \
CONFIG('job', …) and CONFIG('<doc>', …).

Examples:
  streamkeeper config set shared/rules '{\"threshold\": 5}' --schema rules.schema.json --comment 'first guess'
  streamkeeper config set rules threshold=7
  streamkeeper config set rules --file rules.yaml
  streamkeeper config delete rules threshold
  streamkeeper config get shared/rules
  streamkeeper config diff shared/rules 3 7
  streamkeeper config rollback shared/rules 3
  streamkeeper config keys checkpoint

Exit codes: 0 success, 1 a cluster error or a conflicting write, 2 invalid options or document.")]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
    /// Access the documents directly on these ZooKeeper servers (host:port,host:port), without a JobManager.
    #[arg(long, value_name = "SERVERS", global = true)]
    zookeeper: Option<String>,
    /// The JobManager's REST address [default: the leader registered in ZooKeeper, else `rest.address` and
    /// `rest.port`, else localhost:8081].
    #[arg(
        short = 'm',
        long = "jobmanager",
        value_name = "HOST:PORT",
        global = true,
        conflicts_with = "zookeeper"
    )]
    jobmanager: Option<String>,
    /// Set a configuration key. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", global = true)]
    set: Vec<String>,
    /// Print the output as JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand, Debug)]
enum ConfigCommand {
    /// Print a document.
    Get {
        scope: Scope,
        /// The revision to print [default: the current revision].
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Write a new revision of a document, or set single keys in it.
    Set {
        scope: Scope,
        /// The content as a JSON or YAML object, or KEY=VALUE for each key to set [default: unchanged].
        data: Vec<String>,
        /// Read the content from a file, or from standard input with `-`.
        #[arg(short, long, value_name = "FILE", conflicts_with = "data")]
        file: Option<PathBuf>,
        /// A JSON Schema that this and all later revisions must match.
        #[arg(long, value_name = "FILE")]
        schema: Option<PathBuf>,
        /// Remove the document's schema.
        #[arg(long, conflicts_with = "schema")]
        no_schema: bool,
        /// Write only if this is the current revision; 0 requires that the document does not exist.
        #[arg(long, value_name = "N")]
        expect: Option<u64>,
        #[command(flatten)]
        note: RevisionArgs,
    },
    /// Delete a document, or single keys in it. The history is retained, so `rollback` undoes this.
    Delete {
        scope: Scope,
        /// The keys to remove [default: the whole document].
        keys: Vec<String>,
        /// Delete only if this is the current revision.
        #[arg(long, value_name = "N")]
        expect: Option<u64>,
        #[command(flatten)]
        note: RevisionArgs,
    },
    /// Restore an earlier revision's content and schema as a new revision.
    Rollback {
        scope: Scope,
        revision: u64,
        #[command(flatten)]
        note: RevisionArgs,
    },
    /// Show the differences between two revisions.
    Diff {
        scope: Scope,
        /// The older revision [default: the one before NEW].
        old: Option<u64>,
        /// The newer revision [default: the current revision].
        new: Option<u64>,
    },
    /// List a document's revisions, newest first.
    History {
        scope: Scope,
        /// The maximum number of revisions to list.
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: usize,
    },
    /// List all documents.
    List,
    /// Encrypt a secret from standard input, and print the value to put in a document.
    Seal,
    /// List the keys of streamkeeper.yaml, --set, SET and zoo.cfg, with their defaults.
    Keys {
        /// Show only keys whose name or description contains this text, such as `checkpoint`.
        #[arg(default_value = "", hide_default_value = true)]
        word: String,
    },
}

#[derive(Args, Debug)]
struct RevisionArgs {
    /// The reason for the change.
    #[arg(long, default_value = "", hide_default_value = true)]
    comment: String,
    /// The author of the change [default: $USER]. With authentication, the authenticated user is always
    /// recorded.
    #[arg(long)]
    author: Option<String>,
}

impl RevisionArgs {
    fn author(&self) -> String {
        let user = || std::env::var("USER").or_else(|_| std::env::var("LOGNAME")).ok();
        self.author.clone().or_else(user).unwrap_or_else(|| "unknown".into())
    }

    /// Creates an empty patch with the author, the comment and the expected revision.
    fn patch(&self, expected_revision: Option<u64>) -> DocumentPatch {
        let author = Some(self.author());
        let comment = Some(self.comment.clone());
        DocumentPatch { author, comment, expected_revision, ..DocumentPatch::default() }
    }
}

pub(crate) fn run(args: &ConfigArgs) -> Result<(), Failure> {
    match &args.command {
        ConfigCommand::Seal => return seal(),
        ConfigCommand::Keys { word } => return crate::commands::config_keys::run(word, args.json),
        _ => {}
    }

    let target =
        ClusterTarget { jobmanager: args.jobmanager.clone(), set: args.set.clone(), json: args.json };
    let documents = DocumentStore::open(args.zookeeper.as_deref(), &target)?;
    let outcome = execute(args, &documents);
    documents.close();
    outcome
}

fn execute(args: &ConfigArgs, documents: &DocumentStore) -> Result<(), Failure> {
    let json = args.json;
    match &args.command {
        ConfigCommand::Get { scope, revision } => get(documents, scope, *revision, json),
        ConfigCommand::Set { scope, data, file, schema, no_schema, expect, note } => {
            let data = match (data.as_slice(), file) {
                ([], None) => None,
                ([], Some(path)) => Some(read_document(path)?),
                ([text], _) if split_assignment(text).is_none() => Some(parse("the content", text)?),
                _ if schema.is_some() || *no_schema => {
                    return Err(Failure::usage("change the schema and single keys in separate commands"));
                }
                (words, _) => {
                    let set = words.iter().map(|word| parse_assignment(word)).collect::<Result<_, _>>()?;
                    let written = documents.patch(scope, &DocumentPatch { set, ..note.patch(*expect) })?;
                    return print_written_revision(scope, note, written, json);
                }
            };

            let expected_revision = match data {
                Some(_) => *expect,
                None => Some(expect.unwrap_or(active_revision(documents, scope)?.revision)),
            };
            let schema = match schema {
                Some(path) => Some(read_document(path)?),
                None => no_schema.then_some(Value::Null),
            };
            write_revision(
                documents,
                scope,
                note,
                DocumentUpdate { data, schema, expected_revision, ..DocumentUpdate::default() },
                json,
            )
        }
        ConfigCommand::Delete { scope, keys, expect, note } => {
            let written =
                documents.patch(scope, &DocumentPatch { unset: keys.clone(), ..note.patch(*expect) })?;
            print_written_revision(scope, note, written, json)
        }
        ConfigCommand::Rollback { scope, revision, note } => write_revision(
            documents,
            scope,
            note,
            DocumentUpdate { rollback_to: Some(*revision), ..DocumentUpdate::default() },
            json,
        ),
        ConfigCommand::Diff { scope, old, new } => show_diff(documents, scope, *old, *new, json),
        ConfigCommand::History { scope, limit } => {
            let lines = documents.history(scope, *limit)?.into_iter().map(|document| match json {
                true => revision_json(scope, &document).to_string(),
                false => revision_line(&document),
            });
            print(&lines.map(|line| line + "\n").collect::<String>())
        }
        ConfigCommand::List => list(documents, json),
        ConfigCommand::Seal | ConfigCommand::Keys { .. } => Ok(()),
    }
}

fn get(documents: &DocumentStore, scope: &Scope, revision: Option<u64>, json: bool) -> Result<(), Failure> {
    let document = match revision {
        Some(revision) => documents.revision(scope, revision)?,
        None => active_revision(documents, scope)?,
    };
    if json {
        let mut shown = revision_json(scope, &document);
        shown["schema"] = document.schema.clone().unwrap_or(Value::Null);
        shown["data"] = redact(scope, document.data);
        return print(&format!("{shown}\n"));
    }
    print_message(&revision_line(&document));
    print(&format!("{:#}\n", redact(scope, document.data)))
}

/// Redacts the secrets in the alert settings for display. Other documents are returned unchanged.
fn redact(scope: &Scope, data: Value) -> Value {
    if *scope == Scope::Alerts { settings::shown(data) } else { data }
}

/// Returns a document's active revision. Warns if the content of the document's znode is ignored.
fn active_revision(documents: &DocumentStore, scope: &Scope) -> Result<Document, Failure> {
    let (document, problem) = documents.active_revision(scope)?;
    if let Some(problem) = problem {
        print_warning(NoEffect, &format!("{scope}: {problem}"));
    }
    Ok(document)
}

fn write_revision(
    documents: &DocumentStore,
    scope: &Scope,
    note: &RevisionArgs,
    change: DocumentUpdate,
    json: bool,
) -> Result<(), Failure> {
    let change =
        DocumentUpdate { author: Some(note.author()), comment: Some(note.comment.clone()), ..change };
    print_written_revision(scope, note, documents.write(scope, change)?, json)
}

/// Prints the revision that was written, and its warning.
fn print_written_revision(
    scope: &Scope,
    note: &RevisionArgs,
    (document, warning): (Document, Option<String>),
    json: bool,
) -> Result<(), Failure> {
    if let Some(warning) = warning {
        print_warning(Speed, &warning);
    }
    if note.author.as_ref().is_some_and(|author| *author != document.author) {
        print_warning(
            NoEffect,
            &format!("the author is recorded as {}, the authenticated user", document.author),
        );
    }
    match json {
        true => print(&format!("{}\n", revision_json(scope, &document))),
        false => print(&format!("{scope}: revision {}\n", document.revision)),
    }
}

fn show_diff(
    documents: &DocumentStore,
    scope: &Scope,
    old: Option<u64>,
    new: Option<u64>,
    json: bool,
) -> Result<(), Failure> {
    let new = match new {
        Some(revision) => documents.revision(scope, revision)?,
        None => active_revision(documents, scope)?,
    };

    let previous_revision = || -> Result<u64, Failure> {
        let history = documents.history(scope, MAX_REVISIONS)?;
        let previous_revision =
            history.iter().map(|document| document.revision).find(|revision| *revision < new.revision);
        previous_revision.ok_or_else(|| {
            Failure::coordination(Error::NotFound(format!("{scope} has no revision before {}", new.revision)))
        })
    };
    let old = documents.revision(scope, old.map_or_else(previous_revision, Ok)?)?;

    let comparable = |document: &Document| match &document.schema {
        Some(schema) => json!({"data": redact(scope, document.data.clone()), "schema": schema}),
        None => json!({"data": redact(scope, document.data.clone())}),
    };
    let changes = diff(&comparable(&old), &comparable(&new));
    if json {
        let changes =
            changes.iter().map(|change| json!({"path": change.path, "old": change.old, "new": change.new}));
        let changes: Vec<Value> = changes.collect();
        return print(&format!(
            "{}\n",
            json!({"old": old.revision, "new": new.revision, "changes": changes})
        ));
    }
    print_message(&format!("{} -> {}", revision_line(&old), revision_line(&new)));
    print(&changes.iter().map(|change| format!("{change}\n")).collect::<String>())
}

fn list(documents: &DocumentStore, json: bool) -> Result<(), Failure> {
    let mut text = String::new();
    for DocumentListEntry { scope, active, problem } in documents.list()? {
        if json {
            let mut shown = active.map_or_else(
                || json!({"scope": scope.to_string()}),
                |document| revision_json(&scope, &document),
            );
            shown["problem"] = problem.into();
            text += &format!("{shown}\n");
        } else {
            let revision = active.as_ref().map_or_else(|| "no valid revision".into(), revision_line);
            let problem = problem.map(|problem| format!("\n  problem: {problem}")).unwrap_or_default();
            text += &format!("{scope}: {revision}{problem}\n");
        }
    }
    print(&text)
}

fn seal() -> Result<(), Failure> {
    let key = Key::of_process().map_err(Failure::usage)?.ok_or_else(|| {
        Failure::usage(format!(
            "no key is configured: set {KEY_ENV} to 64 hex digits, or {KEY_FILE_ENV} to a file that \
             contains them"
        ))
    })?;
    let text = read_text(Path::new("-"))?;
    let text = text.strip_suffix('\n').unwrap_or(&text);
    let sealed = Secret::seal(&Plain::new(text), &key).map_err(Failure::usage)?;
    print(&format!("{}\n", sealed.to_json()))
}

/// A revision's metadata as JSON.
fn revision_json(scope: &Scope, document: &Document) -> Value {
    json!({
        "scope": scope.to_string(), "revision": document.revision, "author": document.author,
        "time": document.time, "comment": document.comment,
    })
}

/// A revision's metadata as a human-readable line.
fn revision_line(document: &Document) -> String {
    let author = if document.author.is_empty() { "unknown" } else { &one_line(&document.author) };
    let mut line = format!("revision {} by {author}", document.revision);
    if !document.time.is_empty() {
        line += &format!(" at {}", document.time);
    }
    if !document.comment.is_empty() {
        line += &format!(": {}", one_line(&document.comment));
    }
    line
}

fn split_assignment(word: &str) -> Option<(&str, &str)> {
    word.split_once('=').filter(|(key, _)| !key.contains(['{', '\n']) && !key.contains(": "))
}

/// Parses `KEY=VALUE`. The value is JSON if it parses as such, and otherwise a string.
fn parse_assignment(word: &str) -> Result<(String, Value), Failure> {
    let Some((key, text)) = split_assignment(word) else {
        return Err(Failure::usage("expected one object, or KEY=VALUE for each key"));
    };
    let Ok(value) = serde_json::from_str(text) else { return Ok((key.to_owned(), text.into())) };
    check_json_numbers(text).map_err(|reason| Failure::usage(format!("{key}: {reason}")))?;
    Ok((key.to_owned(), value))
}
