//! Tests of `sql-planner/src/plan/dag.rs`.

use streamkeeper_sql_planner::plan::Node;
use streamkeeper_sql_planner::plan::Plan;
use streamkeeper_sql_planner::plan::dag::PlanRef;

/// Builds `levels` nested unions, each of which has the previous one as both inputs.
fn nested_self_unions(levels: usize) -> Plan {
    let rows = Plan { node: Node::Values { rows: vec![Vec::new()] }, schema: Vec::new() };
    (0..levels).fold(rows, |below, _| {
        let inputs = vec![PlanRef::new(below); 2];
        Plan { node: Node::Union { inputs }, schema: Vec::new() }
    })
}

#[test]
fn shared_input_is_visited_and_rewritten_once() {
    let mut rewritten = 0;
    let plan = nested_self_unions(40).rewrite_up(&mut |node| {
        rewritten += 1;
        node
    });

    assert_eq!(rewritten, 41);
    assert_eq!(plan.nodes().len(), 41);
    assert_eq!(plan.size().tree_nodes, (1 << 41) - 1);
}

#[test]
fn mutation_clears_cached_properties_and_does_not_affect_other_consumers() {
    let original = PlanRef::new(nested_self_unions(2));
    assert_eq!(original.property(Plan::size).height, 3);

    let mut changed = original.clone();
    *changed = nested_self_unions(1);
    assert_eq!(changed.property(Plan::size).height, 2);
    *changed = nested_self_unions(0);
    assert_eq!(changed.property(Plan::size).height, 1);
    assert_eq!(original.property(Plan::size).height, 3);
}
