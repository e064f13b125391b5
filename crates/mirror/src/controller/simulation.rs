//! Alters random shards, and crashes the controller between any two of its writes. The target must end with
//! the shards' columns and values.

use std::collections::BTreeMap;

use streamkeeper_test_rounds::{Random, seeds};

use super::JobObservation;
use super::reconciliation::{Outcome, Reconciliation};
use crate::definition::Definition;
use crate::error::{Error, ErrorKind, Result};
use crate::expansion::alteration::{Alteration, StoredColumn, column_comment};
use crate::expansion::state::State;
use crate::expansion::target::{Target, targets};
use crate::schema::{Column, SourceTable, TableId};
use crate::systems::TargetSystem;
use crate::types::ColumnType;

/// Stands for the values of a column in each shard that has any.
type Values = BTreeMap<usize, u64>;

#[derive(Default)]
struct Warehouse {
    columns: Vec<(StoredColumn, Values)>,
    writes_until_crash: usize,
}

impl Warehouse {
    fn begin_write(&mut self) -> Result<()> {
        let remaining = self.writes_until_crash.checked_sub(1);
        self.writes_until_crash = remaining.ok_or_else(|| Error::new(ErrorKind::Unavailable, "crash"))?;
        Ok(())
    }

    fn declare(&self, target: &Target<'_>, column: &Column) -> (StoredColumn, Values) {
        let comment = column_comment(target, &self.storage_type(target, column));
        (
            StoredColumn { name: column.name.clone(), comment, is_key: target.key.contains(&column.name) },
            Values::new(),
        )
    }

    fn column(&mut self, name: &str) -> &mut (StoredColumn, Values) {
        self.columns.iter_mut().find(|(column, _)| column.name == name).expect("the column exists")
    }
}

impl TargetSystem for Warehouse {
    fn describe(&mut self, _: &Target<'_>) -> Result<Option<Vec<StoredColumn>>> {
        Ok((!self.columns.is_empty())
            .then(|| self.columns.iter().map(|(column, _)| column.clone()).collect()))
    }

    fn storage_type(&self, _: &Target<'_>, column: &Column) -> String {
        column.column_type.to_postgres()
    }

    fn create(&mut self, target: &Target<'_>) -> Result<()> {
        self.begin_write()?;
        self.columns = target.columns.iter().map(|column| self.declare(target, column)).collect();
        let users_column = StoredColumn { name: "note".to_owned(), comment: String::new(), is_key: false };
        self.columns.push((users_column, Values::new()));
        Ok(())
    }

    fn alter(&mut self, target: &Target<'_>, alteration: &Alteration) -> Result<()> {
        self.begin_write()?;
        match alteration {
            Alteration::Add(column) => {
                self.columns.insert(self.columns.len() - 1, self.declare(target, column))
            }
            Alteration::Retype(column) => *self.column(&column.name) = self.declare(target, column),
            Alteration::Rename { from, to } => self.column(from).0.name.clone_from(to),
            Alteration::Drop(name) => self.columns.retain(|(column, _)| column.name != *name),
            Alteration::ReplaceKey(_) => unreachable!("the shards keep their key"),
        }
        Ok(())
    }
}

struct World {
    definition: Definition,
    shards: Vec<SourceTable>,
    values: BTreeMap<String, Values>,
    warehouse: Warehouse,
    state: Option<State>,
    /// The shards as the job reads them.
    declared: Vec<SourceTable>,
    job: JobObservation,
    now_ms: u64,
}

impl World {
    fn alter_source(&mut self, random: &mut Random) {
        let index = random.below(self.shards.len());
        let shard = &mut self.shards[index];
        let name = random.pick(&["a", "b", "c", "d"]).to_owned();
        let column_type = random.pick(&[ColumnType::Int, ColumnType::BigInt, ColumnType::String]);
        let values = self.values.entry(name.clone()).or_default();
        if self.declared[index].columns.iter().any(|column| column.name == name) {
            self.job.suspended_tables.insert(format!("{} -> ods.t", shard.id));
        }

        match shard.columns.iter().position(|column| column.name == name) {
            Some(position) if random.one_in(2) => shard.columns[position].column_type = column_type,
            Some(position) => {
                shard.columns.remove(position);
                shard.prefilled_columns.retain(|prefilled| *prefilled != name);
                values.remove(&index);
            }
            None => {
                if random.one_in(2) {
                    shard.prefilled_columns.push(name.clone());
                    values.insert(index, random.bits());
                }
                shard.columns.push(Column { name, column_type });
            }
        }
    }

    fn step(&mut self, writes_until_crash: usize) -> Result<()> {
        self.warehouse.writes_until_crash = writes_until_crash;
        self.now_ms += 3_600_000;
        let reconciliation = Reconciliation {
            definition: &self.definition,
            system: &mut self.warehouse,
            previous: self.state.as_ref(),
            job: &self.job,
            may_wait: true,
            writes_to_source: false,
            now_ms: self.now_ms,
        };
        let Outcome::Expanded { revision, problems } = reconciliation.run(&self.shards)? else {
            panic!("the reader has suspended every altered shard");
        };
        assert_eq!(problems, []);
        self.warehouse.begin_write()?;

        let target = &revision.state.targets["ods.t"];
        if self.state.as_ref().is_none_or(|state| state.targets["ods.t"].reread_ms != target.reread_ms) {
            self.job.suspended_tables.clear();
            for Column { name, .. } in &target.columns {
                self.warehouse.column(name).1 = self.values.get(name).cloned().unwrap_or_default();
            }
        }
        self.declared.clone_from(&self.shards);
        self.state = Some(revision.state);
        Ok(())
    }

    fn assert_converges(&mut self, seed: u64) {
        self.step(usize::MAX).unwrap();
        let settled = self.state.clone();
        self.step(1).expect("a second step needs no DDL");
        assert_eq!(self.state, settled, "seed {seed}");

        let expected = targets(&self.definition, &self.shards).remove(0).unwrap();
        let is_exact = self.definition.rules.behavior.drops_columns();
        for column in &expected.columns {
            let (stored, values) = self.warehouse.column(&column.name);
            assert_eq!(
                *values,
                self.values.get(&column.name).cloned().unwrap_or_default(),
                "seed {seed}: {column:?}"
            );
            assert!(
                !is_exact || stored.created_type() == Some(&column.column_type.to_postgres()),
                "seed {seed}"
            );
        }
        assert_eq!(self.warehouse.column("note").0.comment, "");
        assert!(!is_exact || self.warehouse.columns.len() == expected.columns.len() + 1, "seed {seed}");
    }
}

#[test]
fn target_gets_the_columns_and_values_of_its_shards_despite_crashes() {
    let definitions = ["evolve", "lenient"].map(|behavior| {
        let text = format!(
            "source: {{type: mysql, hostname: h, username: u, tables: app.\\.*}}\n\
             sink: {{type: mysql, hostname: t, username: u}}\n\
             route: [{{source-table: app.\\.*, sink-table: ods.t}}]\n\
             transform: [{{source-table: app.\\.*, primary-keys: id}}]\n\
             pipeline: {{schema.change.behavior: {behavior}}}"
        );
        Definition::from_yaml(&text, "test", &|_| None).unwrap()
    });
    let shard = |index: usize| SourceTable {
        id: TableId::new("app", &format!("s{index}")),
        columns: vec![Column { name: "id".to_owned(), column_type: ColumnType::Int }],
        key: vec!["id".to_owned()],
        ..SourceTable::default()
    };

    for seed in seeds(20, 2000) {
        let mut random = Random(seed);
        let mut world = World {
            definition: random.pick(&definitions),
            shards: (0..=random.below(3)).map(shard).collect(),
            values: BTreeMap::new(),
            warehouse: Warehouse::default(),
            state: None,
            declared: Vec::new(),
            job: JobObservation::default(),
            now_ms: 0,
        };
        world.assert_converges(seed);
        for _ in 0..60 {
            match random.below(6) {
                0 => world.assert_converges(seed),
                1 | 2 => assert!(
                    world.step(random.below(3)).err().is_none_or(|error| error.message.ends_with("crash"))
                ),
                _ => world.alter_source(&mut random),
            }
        }
    }
}
