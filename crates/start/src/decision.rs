//! Decides how a SQL job may start, sink by sink: it continues, is backfilled, changes from now on, or is refused.
//! Upgrades, restores, reruns, new jobs and local runs all call [`Start::decide`]. It performs no I/O.
//!
//! Invariants: a keyed sink continues only if it holds its query's result. Without the user's choice, a backfill
//! replaces only rows that it can compute again. No choice lets a sink continue below an aggregation or a join that
//! would miss the earlier rows of its changelog.

use std::collections::BTreeMap;

use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_dataflow::base::refusal::Refusal;
use streamkeeper_dataflow::config::Choice;
use streamkeeper_dataflow::snapshot::predecessors::{Version, find_predecessors, is_same_table};
use streamkeeper_dataflow::snapshot::sink_results::SinkResult;
use streamkeeper_dataflow::snapshot::table_identity::{KnownSink, KnownSinks, SinkRows, TableIdentity};

use super::sink_change::{SinkAction, SinkChange};

/// When a start can backfill a sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backfills<'a> {
    /// Before the new version writes, as in an upgrade.
    BeforeWriting,
    /// After the job has begun to write, as in a restore. Each backfill then replaces its sink's contents.
    WhileWriting,
    /// Never, for this reason.
    Impossible(&'a str),
}

/// Whether a sink's table has rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Contents {
    /// Its connector cannot tell, or nothing depends on it.
    #[default]
    Unexamined,
    /// It has none, or only rows that an undo log reverts.
    Empty,
    /// It has rows.
    Filled,
    /// The check has failed with this error.
    Unreadable(String),
}

/// What the caller has found out about one sink of the version that starts. Each text is a clause for a message.
#[derive(Debug, Clone, Default)]
pub struct SinkFindings {
    /// The identity of its table.
    pub table: Option<TableIdentity>,
    /// The identities of its inputs. `None` if a server did not respond.
    pub inputs: Option<Vec<TableIdentity>>,
    /// Why its table could not be identified.
    pub probe_error: Option<String>,
    /// Identifies the code of its UDFs, if it has any, and that is known.
    pub udfs: Option<String>,
    /// Whether its table has rows.
    pub contents: Contents,
    /// Whether a version before the previous one has written its table.
    pub was_written: bool,
    /// Whether the job replaces its contents by itself, with a new snapshot.
    pub is_replaced: bool,
    /// Whether the state has none of its operators, so that its inputs are read from their start.
    pub inherits_no_state: bool,
    /// A change of its rows that its SQL does not show.
    pub change: Option<String>,
    /// Why it may have rows that the state does not account for.
    pub doubt: Option<String>,
    /// An operator upstream of it that needs its whole input changelog, but would start in the middle of it.
    pub empty_operator: Option<String>,
    /// The rows that one of its inputs has discarded.
    pub gap: Option<String>,
    /// Another job that writes its table.
    pub other_writer: Option<String>,
    /// A run that is alive, and writes the same rows to the table of the sink's predecessor.
    pub live_run: Option<String>,
}

/// A version of a job that is about to start.
pub struct Start<'a> {
    /// The sinks of the version.
    pub sinks: &'a [SinkResult],
    /// The findings about each of the `sinks`.
    pub findings: &'a [SinkFindings],
    /// The version whose state it continues. `None` if it has no state.
    pub previous: Option<Version<'a>>,
    /// The user's choice.
    pub choice: &'a Choice,
    /// When the start can backfill a sink.
    pub backfills: Backfills<'a>,
}

/// The verdict on a [`Start`].
#[derive(Debug, Default)]
pub struct Decision {
    /// The change of each sink, in order, followed by those of the removed sinks.
    pub changes: Vec<SinkChange>,
    /// What the version must remember for the next decision, once its backfills have completed.
    pub known: KnownSinks,
    /// Whether a sink is refused because another run still writes it.
    has_live_run: bool,
}

impl Decision {
    /// Why the start is refused, if a sink is, or if the state has this `mismatch`. The caller finds the remedies.
    pub fn refusal(&self, mismatch: Option<String>) -> Option<Refusal> {
        let refused = self.changes.iter().filter(|change| change.action == SinkAction::Refuse);
        let reasons = Vec::from_iter(refused.map(ToString::to_string).chain(mismatch));
        let last_resort = match self.has_live_run {
            true => "stop that run first",
            false => "run the query as a new job, into an empty table",
        };
        (!reasons.is_empty())
            .then(|| Refusal { last_resort: Some(last_resort.to_owned()), ..reasons.join("; ").into() })
    }
}

/// One sink of a [`Start`], with its predecessor.
struct Case<'a> {
    sink: &'a SinkResult,
    found: &'a SinkFindings,
    old: Option<&'a SinkResult>,
    known: &'a KnownSink,
    /// Whether `old` has written the same table.
    has_same_table: bool,
    /// Another sink of the job that writes the same table.
    sibling: Option<&'a str>,
}

/// Why a sink does not hold its query's result.
enum Cause {
    /// An input is another table than the one that the stored positions refer to.
    OtherInput,
    /// The job has changed, or the sink may have rows that the state does not account for.
    Difference(String),
}

impl Start<'_> {
    /// Decides on each sink.
    ///
    /// # Errors
    /// When the choice names a sink that cannot be read again.
    pub fn decide(&self) -> Result<Decision, ConfigError> {
        assert_eq!(self.sinks.len(), self.findings.len(), "each sink has its findings");
        self.check_named_sinks()?;

        let identities = Vec::from_iter(self.findings.iter().map(|found| found.table.as_ref()));
        let (predecessors, removed) = find_predecessors(self.previous, self.sinks, &identities);
        let siblings = find_siblings(self.sinks, &identities);
        let unknown = KnownSink::default();

        let mut decision = Decision::default();
        for (at, (sink, found)) in self.sinks.iter().zip(self.findings).enumerate() {
            let old = predecessors[at];
            let known = old.and_then(|old| self.previous?.known.get(&old.name)).unwrap_or(&unknown);
            let has_same_table = old.is_some_and(|old| continues_table(old, known, sink, found));
            let case = Case { sink, found, old, known, has_same_table, sibling: siblings[at] };

            let change = match self.previous {
                Some(_) => case.unless_incomplete(self.decide_with_state(&case)),
                None => self.decide_without_state(&case),
            };
            decision.has_live_run |= case.live_run().is_some();
            let known = case.remember(&change);
            if known != unknown {
                decision.known.insert(sink.name.clone(), known);
            }
            decision.changes.push(change);
        }

        decision.changes.extend(removed.into_iter().map(|old| SinkChange {
            previous: Some(old.name.clone()),
            ..SinkChange::new(&old.name, SinkAction::Remove, "its rows stay as they are")
        }));
        Ok(decision)
    }

    fn check_named_sinks(&self) -> Result<(), String> {
        let Choice::Reread(names) = self.choice else { return Ok(()) };
        for name in names {
            let mut named = self.sinks.iter().filter(|sink| has_name(sink, name));
            let (Some(sink), None) = (named.next(), named.next()) else {
                return Err(format!(
                    "cannot reread `{name}`: it must name exactly one of the sinks that --dry-run lists"
                ));
            };
            if sink.is_append_only {
                return Err(format!(
                    "cannot reread `{name}`: the sink is append-only, so its rows cannot be replaced"
                ));
            }
        }
        Ok(())
    }

    fn is_reread(&self, sink: &SinkResult) -> bool {
        let Choice::Reread(names) = self.choice else { return false };
        !sink.is_append_only && (names.is_empty() || names.iter().any(|name| has_name(sink, name)))
    }

    fn decide_without_state(&self, case: &Case<'_>) -> SinkChange {
        match case.stale_rows() {
            None => SinkChange {
                deletes_other_rows: case.sink.replaces_contents,
                ..case.change(SinkAction::Keep, "the job starts without state")
            },
            Some(_) if *self.choice == Choice::FromNow => case.keep_rows("the job starts without state"),
            Some(stale_rows) => case.refuse("the job starts without state", &stale_rows),
        }
    }

    fn decide_with_state(&self, case: &Case<'_>) -> SinkChange {
        if let Some(run) = case.live_run() {
            return case.refuse(&format!("{run} still writes it"), "both would write each row");
        }
        if case.found.is_replaced {
            return case.change(SinkAction::Keep, "a new snapshot replaces its contents");
        }

        if case.is_filled_from_scratch() {
            return case.change(SinkAction::Keep, "it is new, and its inputs are read from their start");
        }

        let is_reread = self.is_reread(case.sink);
        let request = is_reread.then(|| Cause::Difference("a reread was requested".to_owned()));
        let Some(cause) = case.cause().or(request) else {
            return case.change(SinkAction::Keep, "no row can differ");
        };
        let reason = match &cause {
            Cause::Difference(reason) => reason,
            Cause::OtherInput => "one of its inputs is another table than before, according to its server",
        };

        if case.sink.is_append_only && !matches!(cause, Cause::OtherInput) {
            return case.change(SinkAction::FromNow, &format!("{reason}, and it is append-only"));
        }
        if *self.choice == Choice::FromNow {
            return case.keep_rows(reason);
        }

        match (self.obstacle(case), case.loss(self.backfills)) {
            (Some(obstacle), _) => case.refuse(reason, &obstacle),
            (None, Some(loss)) if !is_reread => case.refuse(reason, &loss),
            (None, loss) => case.backfill(reason, loss, self.backfills),
        }
    }

    /// Why the sink cannot be backfilled, whatever the user chooses.
    fn obstacle(&self, case: &Case<'_>) -> Option<String> {
        if case.sink.is_append_only {
            return Some("the stored position belongs to the old one".to_owned());
        }
        if let Some(obstacle) = &case.sink.obstacle {
            return Some(obstacle.clone());
        }
        if let Backfills::Impossible(reason) = self.backfills {
            return Some(reason.to_owned());
        }
        if case.is_unidentified() {
            return Some("a backfill must know which table it writes".to_owned());
        }

        let obstacle = match (case.is_replaced_by_backfill(self.backfills), case.writer()) {
            (true, Some(writer)) => {
                Some(format!("a backfill would delete the rows that {writer} writes to the same table"))
            }
            (false, None) => case.stale_rows(),
            _ => None,
        };
        obstacle.or_else(|| case.found.gap.clone())
    }
}

impl Case<'_> {
    fn change(&self, action: SinkAction, reason: &str) -> SinkChange {
        SinkChange {
            previous: self.old.map(|old| old.name.clone()),
            ..SinkChange::new(&self.sink.name, action, reason)
        }
    }

    fn keep_rows(&self, reason: &str) -> SinkChange {
        self.change(SinkAction::FromNow, &format!("{reason}; its existing rows are not corrected"))
    }

    fn refuse(&self, reason: &str, obstacle: &str) -> SinkChange {
        self.change(SinkAction::Refuse, &format!("{reason}, and {obstacle}"))
    }

    /// Refuses a `change` that lets the sink continue, if its rows would be computed from a part of a changelog.
    fn unless_incomplete(&self, change: SinkChange) -> SinkChange {
        let continues =
            matches!(change.action, SinkAction::Keep | SinkAction::FromNow) && !self.found.is_replaced;
        match self.found.empty_operator.as_ref().filter(|_| continues) {
            Some(operator) => self.refuse(
                &format!("{operator} would start empty in the middle of a changelog"),
                "could not match the retractions of earlier rows",
            ),
            None => change,
        }
    }

    fn live_run(&self) -> Option<&String> {
        self.found.live_run.as_ref().filter(|_| self.has_same_table)
    }

    fn backfill(&self, reason: &str, loss: Option<String>, backfills: Backfills<'_>) -> SinkChange {
        let reason = loss.map_or_else(|| reason.to_owned(), |loss| format!("{reason}, although {loss}"));
        SinkChange {
            inputs: self.sink.inputs.clone(),
            deletes_other_rows: self.is_replaced_by_backfill(backfills),
            ..self.change(SinkAction::Backfill, &reason)
        }
    }

    fn cause(&self) -> Option<Cause> {
        let differs = |reason: &str| Some(Cause::Difference(reason.to_owned()));
        let Some(old) = self.old else { return differs("it is new") };
        if self.has_other_input() {
            return Some(Cause::OtherInput);
        }
        if let Some(error) = self.found.probe_error.as_ref().filter(|_| self.is_unidentified()) {
            return differs(&format!("its new address does not respond ({error})"));
        }
        if !self.has_same_table {
            return differs("it has another target");
        }
        if !old.has_same_rows(self.sink) {
            return differs("its query or one of its tables has changed");
        }
        if let Some(doubt) = &self.found.doubt {
            return differs(doubt);
        }
        if self.known.rows == SinkRows::Mixed {
            return differs("an earlier backfill did not complete");
        }
        if self.known.udfs.as_ref().zip(self.found.udfs.as_ref()).is_some_and(|(old, new)| old != new) {
            return differs("the files or parameters of the job's UDFs have changed");
        }
        self.found.change.as_deref().and_then(differs)
    }

    /// Whether the sink is new, and gets its whole result as in a job that starts without state.
    fn is_filled_from_scratch(&self) -> bool {
        let must_delete_rows = self.sink.replaces_contents || self.stale_rows().is_some();
        self.old.is_none() && self.found.inherits_no_state && !must_delete_rows
    }

    /// Whether an input has been exchanged for another table, although the SQL names the same one.
    fn has_other_input(&self) -> bool {
        let Some(inputs) = &self.found.inputs else { return false };
        let added = without(inputs, &self.known.inputs);
        let removed = without(&self.known.inputs, inputs);
        let has_same_query = self.old.is_some_and(|old| old.has_same_rows(self.sink));
        added.iter().any(|new| removed.iter().any(|old| has_same_query || old.name == new.name))
    }

    /// Whether the sink's address has changed, and its server did not say whether that is the same table.
    fn is_unidentified(&self) -> bool {
        self.found.probe_error.is_some() && self.old.is_some_and(|old| old.address != self.sink.address)
    }

    fn has_written(&self) -> bool {
        self.has_same_table || self.found.was_written
    }

    /// Whether a backfill would delete the rows that are not in its result.
    fn is_replaced_by_backfill(&self, backfills: Backfills<'_>) -> bool {
        self.has_written() || backfills == Backfills::WhileWriting
    }

    fn writer(&self) -> Option<String> {
        self.sibling.map(|sink| format!("sink {sink}")).or_else(|| self.found.other_writer.clone())
    }

    /// Why a snapshot that is only added to the table can leave stale rows in it.
    fn stale_rows(&self) -> Option<String> {
        match &self.found.contents {
            _ if !self.sink.adds_snapshot => None,
            Contents::Unexamined | Contents::Empty => None,
            Contents::Filled => Some(
                "its table already has rows, so those that the source has deleted would remain".to_owned(),
            ),
            Contents::Unreadable(error) => {
                Some(format!("its table may have rows that the source has deleted: cannot check it: {error}"))
            }
        }
    }

    /// What a backfill would lose.
    fn loss(&self, backfills: Backfills<'_>) -> Option<String> {
        if !self.is_replaced_by_backfill(backfills) {
            return None;
        }
        let has_other_rows = match self.has_written() {
            true => self.has_same_table && self.known.rows == SinkRows::Kept,
            false => self.found.contents != Contents::Empty,
        };
        if has_other_rows {
            return Some(
                "its table has rows from before its current query, which a backfill would delete or alter"
                    .to_owned(),
            );
        }

        let old = self.old.filter(|_| self.has_same_table);
        let written = old.and_then(|old| old.irreproducible.clone());
        written.or_else(|| self.sink.irreproducible.clone().filter(|_| self.has_written()))
    }

    fn remember(&self, change: &SinkChange) -> KnownSink {
        let is_filled = self.found.contents == Contents::Filled;
        let rows = match change.action {
            _ if self.sink.is_append_only || self.sink.snapshot_id.is_some() => SinkRows::Result,
            SinkAction::FromNow => SinkRows::Kept,
            SinkAction::Keep if self.old.is_some() => self.known.rows,
            _ if is_filled && !change.deletes_other_rows => SinkRows::Kept,
            _ => SinkRows::Result,
        };

        // A server that is down now keeps the identities that it had.
        let same_table = self.known.table.clone().filter(|_| self.has_same_table);
        let same_inputs = if change.action == SinkAction::Keep { &self.known.inputs[..] } else { &[] };
        KnownSink {
            table: self.found.table.clone().or(same_table),
            inputs: self.found.inputs.clone().unwrap_or_else(|| same_inputs.to_vec()),
            udfs: self.found.udfs.clone(),
            rows,
        }
    }
}

fn without<'a>(tables: &'a [TableIdentity], others: &[TableIdentity]) -> Vec<&'a TableIdentity> {
    tables.iter().filter(|table| !others.iter().any(|other| other.is_same(table))).collect()
}

fn has_name(sink: &SinkResult, name: &str) -> bool {
    sink.name.strip_suffix(name).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether `new` writes the table that `old` has written.
fn continues_table(old: &SinkResult, known: &KnownSink, new: &SinkResult, found: &SinkFindings) -> bool {
    // Without identities, an empty table at a new address is the only sign of another server.
    let is_identified = known.table.is_some() && found.table.is_some();
    let is_empty_elsewhere = old.address != new.address && found.contents == Contents::Empty;
    // A table that has lost its id was dropped, and the sink would create an empty one.
    let has_lost_id = |(old, new): (&TableIdentity, &TableIdentity)| old.id.is_some() && new.id.is_none();
    let is_dropped = found.contents == Contents::Empty
        && known.table.as_ref().zip(found.table.as_ref()).is_some_and(has_lost_id);
    is_same_table((old, known.table.as_ref()), (new, found.table.as_ref()))
        && (is_identified || !is_empty_elsewhere)
        && !is_dropped
}

/// For each sink, the name of another that writes the same table.
fn find_siblings<'a>(
    sinks: &'a [SinkResult],
    identities: &[Option<&'a TableIdentity>],
) -> Vec<Option<&'a str>> {
    let table = |at: usize| match identities[at] {
        Some(identity) => (&*identity.server, &*identity.name),
        None => ("", &*sinks[at].address),
    };
    let mut writers: BTreeMap<(&str, &str), Vec<usize>> = BTreeMap::new();
    for at in 0..sinks.len() {
        writers.entry(table(at)).or_default().push(at);
    }

    let sibling = |at: usize| writers[&table(at)].iter().find(|other| **other != at);
    (0..sinks.len()).map(|at| sibling(at).map(|other| &*sinks[*other].name)).collect()
}

#[cfg(test)]
mod tests;
