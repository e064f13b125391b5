//! Tests of the controller's reaction to a version that has failed.

use super::reconciliation::{Outcome, Reconciliation};
use super::{FailedVersion, JobObservation};
use crate::definition::Definition;
use crate::error::Result;
use crate::expansion::alteration::{Alteration, StoredColumn};
use crate::expansion::state::State;
use crate::expansion::target::Target;
use crate::schema::{Column, SourceTable, TableId};
use crate::systems::TargetSystem;
use crate::types::ColumnType;

/// A system in which every target is missing, and can be created.
struct EmptySystem;

impl TargetSystem for EmptySystem {
    fn describe(&mut self, _: &Target<'_>) -> Result<Option<Vec<StoredColumn>>> {
        Ok(None)
    }

    fn storage_type(&self, _: &Target<'_>, column: &Column) -> String {
        column.column_type.to_postgres()
    }

    fn create(&mut self, _: &Target<'_>) -> Result<()> {
        Ok(())
    }

    fn alter(&mut self, _: &Target<'_>, _: &Alteration) -> Result<()> {
        unreachable!("no target exists")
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
    let text = "source: {type: mysql, hostname: h, username: u, tables: app.\\.*}\n\
                sink: {type: mysql, hostname: t, username: u}\n\
                route: [{source-table: app.a, sink-table: ods.a}]\n\
                pipeline: {schema.change.behavior: evolve}";
    let definition = Definition::from_yaml(text, "test", &|_| None).unwrap();
    let reconciliation = Reconciliation {
        definition: &definition,
        system: &mut EmptySystem,
        previous,
        job,
        may_wait: false,
        writes_to_source: false,
        now_ms: 1_000,
    };
    let Outcome::Expanded { revision, .. } = reconciliation.run(tables).unwrap() else {
        panic!("the controller may not wait");
    };
    revision.state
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
