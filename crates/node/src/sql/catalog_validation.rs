//! Validates the definitions in the cluster's catalog incrementally.
//!
//! Invariant: an object is parsed again only if it has changed, an object that it reads has changed, or it was not
//! valid before.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_coordination::catalog::{Catalog, ObjectName};
use streamkeeper_coordination::persistent_map::PersistentMap;
use streamkeeper_sql::session::Session;

use super::catalog::load_from;

/// The outcome of the latest validation. It is cheap to clone.
#[derive(Clone, Default)]
pub(super) struct ValidatedCatalog {
    catalog: Catalog,
    /// The invalid objects, and the views whose tables are missing.
    unresolved: BTreeSet<ObjectName>,
    /// The direct and indirect inputs of each valid view.
    inputs: PersistentMap<ObjectName, Vec<ObjectName>>,
    /// The inverse of `inputs`: pairs of an object and a view that reads it.
    readers: PersistentMap<(ObjectName, ObjectName), ()>,
}

impl ValidatedCatalog {
    /// Validates another version of the catalog, and returns its invalid objects with their errors. A view whose
    /// tables are missing is invalid only if the catalog `is_complete`, because they may be created later.
    pub(super) fn update(
        &mut self,
        catalog: &Catalog,
        mut session: Session,
        is_complete: bool,
    ) -> BTreeMap<ObjectName, String> {
        let mut affected = std::mem::take(&mut self.unresolved);
        for name in catalog.changed_objects(&self.catalog) {
            let [before, after] = [&self.catalog, catalog]
                .map(|catalog| catalog.get(&name.0, &name.1).map(|object| &object.value));
            if before != after {
                affected.insert(name.clone());
                affected.extend(self.readers_of(name).cloned());
            }
        }
        self.catalog = catalog.clone();

        // The outage of a database must not delay the catalog.
        session.set_offline();
        load_from(catalog, &mut session);
        let mut errors = BTreeMap::new();
        for name in affected {
            self.remove_inputs(&name);
            let Some(object) = catalog.get(&name.0, &name.1) else { continue };
            match session.examine(&name, true) {
                Ok(inputs) => self.add_inputs(name, inputs),
                Err(error) => {
                    if is_complete || session.examine(&name, false).is_err() {
                        errors
                            .insert(name.clone(), error.told(&object.value.statement).redacted().to_string());
                    }
                    self.unresolved.insert(name);
                }
            }
        }
        errors
    }

    fn readers_of<'a>(&'a self, input: &'a ObjectName) -> impl Iterator<Item = &'a ObjectName> {
        let pairs = self.readers.iter_from(&(input.clone(), ObjectName::default()));
        pairs.take_while(move |(pair, ())| pair.0 == *input).map(|(pair, ())| &pair.1)
    }

    fn add_inputs(&mut self, view: ObjectName, inputs: Vec<ObjectName>) {
        for input in &inputs {
            self.readers.insert((input.clone(), view.clone()), ());
        }
        if !inputs.is_empty() {
            self.inputs.insert(view, inputs);
        }
    }

    fn remove_inputs(&mut self, view: &ObjectName) {
        for input in self.inputs.get(view).into_iter().flatten() {
            self.readers.remove(&(input.clone(), view.clone()));
        }
        self.inputs.remove(view);
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::catalog::{CatalogObject, Change, ObjectKind};
    use streamkeeper_sql_planner::catalog::DEFAULT_DATABASE;
    use streamkeeper_test_rounds::{Random, seeds};

    use super::*;

    fn random_change(random: &mut Random) -> Change {
        let index = random.below(4);
        let column = random.pick(&["a", "a", "a", "b"]);
        let (kind, statement) = if index == 0 || random.one_in(4) {
            (
                ObjectKind::Table,
                format!("CREATE TABLE o{index} ({column} INT) WITH ('connector' = 'datagen')"),
            )
        } else {
            (
                ObjectKind::View,
                format!("CREATE VIEW o{index} AS SELECT {column} FROM o{}", random.below(index)),
            )
        };
        let content =
            (!random.one_in(6)).then_some(CatalogObject { kind, statement, details: Default::default() });
        Change::Object {
            database: DEFAULT_DATABASE.into(),
            object: format!("o{index}"),
            content,
            version: None,
        }
    }

    #[test]
    fn incremental_validation_finds_the_errors_of_a_full_one() {
        let session = || Session::new(streamkeeper_sql::config::new());
        for seed in seeds(2, 20) {
            let mut random = Random(seed);
            let mut catalog = Catalog::default();
            let mut validated = ValidatedCatalog::default();
            for step in 0..25 {
                catalog = catalog.with(&[random_change(&mut random)]);
                let is_complete = !random.one_in(3);
                let expected = ValidatedCatalog::default().update(&catalog, session(), is_complete);
                assert_eq!(
                    validated.update(&catalog, session(), is_complete),
                    expected,
                    "seed {seed}, step {step}"
                );
            }
        }
    }
}
