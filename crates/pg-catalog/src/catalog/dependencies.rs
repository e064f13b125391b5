//! The rows of `pg_depend` and `pg_rewrite`. As in PostgreSQL, a view depends on its inputs through its rewrite rule,
//! which here has the view's OID. Tools read these rows to predict what `DROP … CASCADE` removes.

use std::collections::BTreeSet;

use super::Catalog;
use crate::Value;
use crate::plan::Row;
use crate::store::Store;

/// The relations that a view or materialized table reads, by schema and name.
#[derive(Debug, Clone)]
pub struct QueryInputs {
    pub relation: (String, String),
    pub inputs: BTreeSet<(String, String)>,
    /// Whether `CREATE MATERIALIZED VIEW` has defined the relation.
    pub is_materialized_view: bool,
}

impl Catalog {
    /// Adds the dependencies of views and materialized tables.
    #[must_use]
    pub fn with_inputs(self, inputs: Vec<QueryInputs>) -> Self {
        Self { inputs, ..self }
    }

    pub(super) fn dependency_rows(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for query in &self.inputs {
            let Some(&oid) = self.by_name.get(&query.relation) else { continue };
            rows.push(row!["i", oid, oid]);
            rows.extend(
                query
                    .inputs
                    .iter()
                    .filter_map(|input| self.by_name.get(input))
                    .map(|input| row!["n", oid, *input]),
            );
        }
        rows
    }

    /// The rows of `pg_tables`. It omits materialized views, because tools combine it with `pg_matviews`.
    pub(super) fn table_rows(&self) -> Vec<Row> {
        let views = self.inputs.iter().filter(|query| query.is_materialized_view);
        let views: BTreeSet<_> = views.map(|query| (&*query.relation.0, &*query.relation.1)).collect();
        let is_table = |row: &&Row| row[0].str() == "r" && !views.contains(&(row[4].str(), row[2].str()));
        self.rows(Store::Classes).iter().filter(is_table).cloned().collect()
    }
}
