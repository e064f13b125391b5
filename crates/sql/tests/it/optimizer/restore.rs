//! A job that is replanned from its plan record gets the same joins, so that its state can be restored.

use std::collections::BTreeSet;

use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::snapshot::plan::{LAST_UNRECORDED_VERSION, LATEST_VERSION};

use super::{join_count, plan_job, star_schema_session};
use crate::script_support::Scripts;

const QUERY: &str = "SELECT sale FROM sales, customers, products, regions
    WHERE buyer = customer AND item = product AND home = region AND name = 'r1'";

fn reuse_plan_record(scripts: &mut Scripts, graph: &JobGraph) {
    scripts.session.fix_plan(graph.plan_info().unwrap().record.clone()).unwrap();
}

/// The least specific state id of each join, which does not change when a filter changes.
fn join_states(graph: &JobGraph) -> BTreeSet<String> {
    let joins = graph.meanings.values().filter(|state| state.what.contains("Join("));
    joins.map(|state| state.ids.last().unwrap().clone()).collect()
}

#[test]
fn stored_join_order_survives_changed_statistics() {
    let mut scripts = star_schema_session();
    let first = plan_job(&mut scripts, QUERY).graph;

    let regions: String = (0..90_000).map(|n| format!("{n},r{n}\n")).collect();
    std::fs::write(scripts.directory.path().join("regions"), regions).unwrap();
    std::fs::write(scripts.directory.path().join("sales"), "1,1,1,1\n").unwrap();
    assert_ne!(join_states(&plan_job(&mut scripts, QUERY).graph), join_states(&first));

    reuse_plan_record(&mut scripts, &first);
    assert_eq!(plan_job(&mut scripts, QUERY).graph.fingerprint(), first.fingerprint());

    let mut oldest = first.plan_info().unwrap().record.clone();
    oldest.version = LAST_UNRECORDED_VERSION + 1;
    scripts.session.fix_plan(oldest.clone()).unwrap();
    for version in oldest.version..=LATEST_VERSION {
        scripts.session.set("table.plan.version", &version.to_string()).unwrap();
        let moved = plan_job(&mut scripts, QUERY).graph;
        assert_eq!(join_states(&moved), join_states(&first), "at version {version}");
    }
}

#[test]
fn stored_join_order_survives_a_changed_filter() {
    let mut scripts = star_schema_session();
    let first = plan_job(&mut scripts, QUERY).graph;
    let changed = QUERY.replace("name = 'r1'", "amount = 1 AND sale = 2");
    assert_ne!(join_states(&plan_job(&mut scripts, &changed).graph), join_states(&first));

    reuse_plan_record(&mut scripts, &first);
    assert_eq!(join_states(&plan_job(&mut scripts, &changed).graph), join_states(&first));
}

#[test]
fn inserts_share_a_join_unless_one_is_added_to_a_running_job() {
    let mut scripts = star_schema_session();
    scripts.changes(
        "CREATE VIEW v AS SELECT * FROM sales JOIN customers ON buyer = customer;
         CREATE TABLE o (x INT) WITH ('connector' = 'blackhole')",
    );
    let one = "INSERT INTO o SELECT sale FROM v WHERE amount > 1;";
    let set = format!(
        "EXECUTE STATEMENT SET BEGIN {one}
         INSERT INTO o SELECT home FROM v WHERE amount < 5; INSERT INTO o SELECT item FROM v WHERE item = 2; END"
    );
    let shared = plan_job(&mut scripts, &set).graph;
    let single = plan_job(&mut scripts, one).graph;
    assert_eq!(join_count(&shared), 1);

    reuse_plan_record(&mut scripts, &shared);
    assert_eq!(plan_job(&mut scripts, &set).graph.fingerprint(), shared.fingerprint());

    reuse_plan_record(&mut scripts, &single);
    assert!(join_states(&plan_job(&mut scripts, &set).graph).is_superset(&join_states(&single)));
}
