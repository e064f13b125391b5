//! Tests of the controller's reaction to a version that has failed, or whose checkpoints are blocked.

use streamkeeper_dataflow::base::error::BadValue;

use super::reconciliation::{Outcome, Reconciliation};
use super::{FailedVersion, JobObservation, Rereads, Revision};
use crate::definition::Definition;
use crate::error::Result;
use crate::expansion::alteration::{Alteration, StoredColumn};
use crate::expansion::interruptions::MAX_INTERRUPTIONS;
use crate::expansion::state::State;
use crate::expansion::target::Target;
use crate::schema::{Column, SourceTable, TableId};
use crate::systems::TargetSystem;
use crate::types::ColumnType;

const DATABASE: &str = "{type: mysql, hostname: t, username: u}";
const KAFKA: &str = "{type: kafka, properties.bootstrap.servers: k}";

/// A system in which every target already fits.
struct FittingSystem;

impl TargetSystem for FittingSystem {
    fn describe(&mut self, target: &Target<'_>) -> Result<Option<Vec<StoredColumn>>> {
        let stored = |column: &Column| StoredColumn {
            name: column.name.clone(),
            comment: String::new(),
            is_key: target.key.contains(&column.name),
        };
        Ok(Some(target.columns.iter().map(stored).collect()))
    }

    fn storage_type(&self, _: &Target<'_>, column: &Column) -> String {
        column.column_type.to_postgres()
    }

    fn create(&mut self, _: &Target<'_>) -> Result<()> {
        unreachable!("every target exists")
    }

    fn alter(&mut self, _: &Target<'_>, _: &Alteration) -> Result<()> {
        unreachable!("every target fits")
    }
}

fn table(name: &str, columns: &[&str]) -> SourceTable {
    let column = |name: &&str| Column { name: (*name).to_owned(), column_type: ColumnType::Int };
    SourceTable {
        id: TableId::new("app", name),
        columns: columns.iter().map(column).collect(),
        key: vec!["id".to_owned()],
        ..SourceTable::default()
    }
}

fn next_state(previous: Option<&State>, job: &JobObservation, tables: &[SourceTable]) -> State {
    next_revision(DATABASE, previous, job, tables).state
}

fn next_revision(
    sink: &str,
    previous: Option<&State>,
    job: &JobObservation,
    tables: &[SourceTable],
) -> Revision {
    let text = format!(
        "source: {{type: mysql, hostname: h, username: u, tables: app.\\.*}}\n\
         sink: {sink}\n\
         route: [{{source-table: app.a, sink-table: ods.a}}]\n\
         pipeline: {{schema.change.behavior: evolve}}"
    );
    let definition = Definition::from_yaml(&text, "test", &|_| None).unwrap();
    let reconciliation = Reconciliation {
        definition: &definition,
        system: &mut FittingSystem,
        previous,
        job,
        may_wait: false,
        writes_to_source: false,
        now_ms: 1_000,
    };
    let Outcome::Expanded { revision, .. } = reconciliation.run(tables).unwrap() else {
        panic!("the controller may not wait");
    };
    revision
}

#[test]
fn failed_reread_is_paused_unless_ddl_on_another_table_explains_the_failure() {
    let tables = |other_columns: &[&str]| [table("a", &["id"]), table("other", other_columns)];
    let mut failed = next_state(None, &JobObservation::default(), &tables(&["id", "v"]));
    let query = failed.targets["ods.a"].query.clone().unwrap();
    failed.rereads.start("ods.a", &query, 0);

    let failed_version = Some(FailedVersion { state: failed.clone(), cause: "an error".to_owned() });
    let job = JobObservation { failed_version, ..JobObservation::default() };
    let unexplained = next_state(Some(&failed), &job, &tables(&["id", "v"]));
    assert_eq!(unexplained.rereads.pause_cause("ods.a"), Some("an error"));

    let explained = next_state(Some(&failed), &job, &tables(&["id"]));
    assert_eq!(explained.rereads.pause_cause("ods.a"), None);
}

#[test]
fn version_that_ddl_has_failed_is_followed_by_one_without_snapshots() {
    let steady = table("steady", &["id"]);
    let healthy = JobObservation { is_running: true, has_checkpoint: true, ..JobObservation::default() };
    let restarting = JobObservation { is_running: true, is_restarting: true, ..JobObservation::default() };
    let first = [table("a", &["id", "u", "v"]), table("b", &["id", "u"]), steady.clone()];
    let second = [table("a", &["id", "u"]), table("b", &["id"]), steady.clone()];
    let third = [table("a", &["id"]), table("b", &["id"]), steady];
    let after_failure = |sink: &str| {
        let running = next_revision(sink, None, &JobObservation::default(), &first).state;
        let failing = next_revision(sink, Some(&running), &healthy, &second).state;
        assert_eq!(next_revision(sink, Some(&failing), &restarting, &second).state, failing);
        next_revision(sink, Some(&failing), &restarting, &third)
    };

    let interim = after_failure(DATABASE);
    let waits = ["app.b", "ods.a"].map(|name| format!("{name} waits until the other tables have resumed"));
    assert_eq!(interim.changes, waits);
    assert!(interim.state.writes("app.steady") && !interim.state.is_rereading());

    let complete = next_revision(DATABASE, Some(&interim.state), &healthy, &third);
    assert_eq!(complete.changes, ["app.b is read again", "ods.a is read again"]);
    assert_eq!(after_failure(KAFKA).changes, ["ods.a is read again"], "no topic should get ahead");
}

#[test]
fn bad_value_pauses_only_its_target_until_that_is_read_again() {
    let tables = [table("a", &["id"]), table("other", &["id"])];
    let running = next_state(None, &JobObservation::default(), &tables);
    let source_tables = vec!["default_catalog.default_database.app.a -> ods.a".to_owned()];
    let bad_values = vec![BadValue { source_tables, reason: "NaN".to_owned() }];
    let failed = JobObservation { bad_values, has_checkpoint: true, ..JobObservation::default() };

    let paused = next_revision(DATABASE, Some(&running), &failed, &tables);
    assert_eq!(paused.changes, ["ods.a is paused"]);
    assert!(!paused.statements.concat().contains("ods.a"));

    let altered = [table("a", &["id", "v"]), table("other", &["id"])];
    let healthy = JobObservation { is_running: true, has_checkpoint: true, ..JobObservation::default() };
    assert_eq!(next_state(Some(&paused.state), &healthy, &tables), paused.state);
    assert_eq!(
        next_revision(DATABASE, Some(&paused.state), &healthy, &altered).changes,
        ["ods.a is read again"]
    );

    let alone = next_state(None, &JobObservation::default(), &tables[..1]);
    assert_eq!(next_state(Some(&alone), &failed, &tables[..1]), alone, "the job should stay failed");
}

#[test]
fn dropped_table_leaves_state_only_if_its_target_does_not_name_the_mirror() {
    let tables = [table("a", &["id"]), table("daily", &["id"])];
    let job = JobObservation { is_running: true, has_checkpoint: true, ..JobObservation::default() };
    let mut both = next_state(None, &JobObservation::default(), &tables);

    let unmarked = next_state(Some(&both), &job, &tables[..1]);
    assert!(next_state(Some(&unmarked), &job, &tables).targets["app.daily"].reread_ms.is_some());

    both.targets.values_mut().for_each(|target| target.is_marked = true);
    let dropped = next_revision(DATABASE, Some(&both), &job, &tables[..1]);
    assert_eq!(dropped.changes, ["app.daily is no longer mirrored, and keeps its rows"]);
    assert!(dropped.state.targets.keys().eq(["ods.a"]));
}

#[test]
fn table_stops_blocking_checkpoints_only_while_it_prevents_all_of_them() {
    let tables = [table("other", &["id"]), table("staging", &["id"])];
    let step =
        |previous: &Revision, job: &JobObservation| next_revision(KAFKA, Some(&previous.state), job, &tables);
    let blocking_count =
        |revision: &Revision| revision.statements.concat().matches("blocks-checkpoints").count();
    let suspended = |is_blocked, has_checkpoint| JobObservation {
        is_running: true,
        suspended_tables: ["app.staging".to_owned()].into(),
        is_blocked,
        has_checkpoint,
        ..JobObservation::default()
    };

    let mut revision = next_revision(KAFKA, None, &JobObservation::default(), &tables);
    for has_checkpoint in [true; 10].into_iter().chain([false; MAX_INTERRUPTIONS as usize]) {
        assert_eq!(blocking_count(&revision), 2);
        let next = step(&revision, &suspended(true, has_checkpoint));
        assert!(next.changes.contains(&"app.staging is read again".to_owned()), "there should be no backoff");
        revision = next;
    }
    assert_eq!(blocking_count(&revision), 1);
    assert_eq!(step(&revision, &suspended(false, true)).state, revision.state, "it should now back off");

    let recovered = JobObservation { is_running: true, has_checkpoint: true, ..JobObservation::default() };
    assert_eq!(blocking_count(&step(&revision, &recovered)), 2);
    assert_eq!(blocking_count(&next_revision(DATABASE, None, &JobObservation::default(), &tables)), 0);
}

#[test]
fn topic_is_not_followed_after_the_rollback_of_its_repair() {
    for tables in [&[table("a", &["id"])][..], &[table("a", &["id"]), table("other", &["id"])]] {
        let running = next_revision(KAFKA, None, &JobObservation::default(), tables).state;
        let rereads = Rereads::Tables(["sink ods.a".to_owned()].into());
        let mut job =
            JobObservation { is_running: true, has_checkpoint: true, rereads, ..JobObservation::default() };
        let repair = next_revision(KAFKA, Some(&running), &job, tables).state;

        job.rereads = Rereads::None;
        job.failed_version = Some(FailedVersion { state: repair, cause: "an error".to_owned() });
        let next = next_revision(KAFKA, Some(&running), &job, tables);
        let expected = if tables.len() == 1 { "ods.a is read again" } else { "ods.a is paused" };
        assert_eq!(next.changes, [expected]);
    }
}
