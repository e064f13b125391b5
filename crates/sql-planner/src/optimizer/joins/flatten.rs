//! Builds the [graph](super::graph) of a join and of the joins directly below it.

use std::collections::BTreeSet;

use streamkeeper_sql_expr::expr::error_values::{calls_udf, is_capturable};
use streamkeeper_sql_expr::expr::infallible::never_fails;
use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts};
use streamkeeper_sql_expr::spec::{JoinKind, JoinSide};

use super::graph::{Dependency, EquivalenceClass, Hint, JoinGraph, Predicate, Relation};
use super::partial_keys::RelationKeys;
use super::tree::{JoinTree, MAX_RELATIONS, RelationSet};
use crate::optimizer::calc::is_placement_sensitive;
use crate::plan::digest::input_digest;
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::join::{compares_times, has_exact_equality, is_assertion};
use crate::plan::{BuildSide, Node, Plan, PlanRef};

/// Whether the node is a join that can be reordered without changing the result.
pub(super) fn is_reorderable(plan: &Plan, features: PlanFeatures) -> bool {
    let Node::Join { left, right, kind, condition, ttl, .. } = &plan.node else { return false };
    // Do not reorder a join if all its key expressions can fail. A key is evaluated on all input rows, and
    // another join order could supply rows on which it fails. To avoid a cross product, such a key is
    // weakened instead.
    let mut keys = condition.iter().filter(|condition| key_operands(condition).is_some()).peekable();
    let has_only_fallible_keys = keys.peek().is_some() && keys.all(|key| can_fail(key, features));
    let weakens_keys =
        features.has(Feature::ExpressionKeys) && has_cross_product(plan) && !condition.iter().any(calls_udf);

    !matches!(kind, JoinKind::Right | JoinKind::Full)
        && ttl.iter().all(Option::is_none)
        && !is_assertion(*kind, condition)
        && (!has_only_fallible_keys || weakens_keys)
        && condition
            .iter()
            .all(|condition| !is_placement_sensitive(condition) && !compares_times(condition, [left, right]))
}

fn can_fail(condition: &ScalarExpr, features: PlanFeatures) -> bool {
    condition.can_fail() && !(features.has(Feature::ExpressionKeys) && never_fails(condition))
}

/// Flattens a [reorderable](is_reorderable) join into a join graph. `optimize` is applied to each relation
/// first. The returned plan joins the optimized relations in the written order. The subplans in `common` have
/// other consumers, so they are not flattened.
pub(super) fn flatten(
    plan: Plan,
    features: PlanFeatures,
    common: &BTreeSet<String>,
    optimize: &mut dyn FnMut(PlanRef) -> PlanRef,
) -> (JoinGraph, Plan) {
    let graph = JoinGraph {
        relations: Vec::new(),
        owners: Vec::new(),
        classes: Vec::new(),
        predicates: Vec::new(),
        keys: RelationKeys::default(),
        equality_scopes: Vec::new(),
        written: JoinTree::Relation(0),
        output: Vec::new(),
    };
    let mut flattening = Flattening { graph, features, common, optimize, join_count: 0 };
    let FlattenedSubplan { plan, tree, columns } = flattening.flatten_node(plan);

    let mut graph = JoinGraph { written: tree, output: columns, ..flattening.graph };
    graph.predicates.sort_by_key(|predicate| can_fail(&predicate.condition, features));
    (graph, plan.into_plan())
}

/// The state of the traversal that builds a [`JoinGraph`].
struct Flattening<'f> {
    graph: JoinGraph,
    features: PlanFeatures,
    common: &'f BTreeSet<String>,
    optimize: &'f mut dyn FnMut(PlanRef) -> PlanRef,
    join_count: usize,
}

/// A subplan that has been added to the graph.
struct FlattenedSubplan {
    plan: PlanRef,
    tree: JoinTree,
    /// The graph-wide number of each output column.
    columns: Vec<usize>,
}

impl Flattening<'_> {
    fn flatten_input(&mut self, plan: PlanRef) -> FlattenedSubplan {
        if self.join_count + 1 < MAX_RELATIONS && self.belongs_to_graph(&plan) {
            self.flatten_node(plan.into_plan())
        } else {
            self.add_relation(plan, None)
        }
    }

    /// Whether a subplan is a join that belongs to the graph, or only filters and projects such a join.
    fn belongs_to_graph(&self, plan: &PlanRef) -> bool {
        // Leave a shared subplan intact, unless it has a cross product: sharing that costs more than it
        // saves.
        if self.common.contains(&input_digest(plan)) && !has_cross_product(plan) {
            return false;
        }
        let Node::Calc { input, filter, projection } = &plan.node else {
            return is_reorderable(plan, self.features);
        };
        let is_movable =
            |filter: &ScalarExpr| !is_placement_sensitive(filter) && !compares_times(filter, [input, input]);
        projection.iter().all(|expr| matches!(expr, ScalarExpr::Column { .. }))
            && filter.iter().flat_map(conjuncts).all(|filter| is_movable(&filter))
            && self.belongs_to_graph(input)
    }

    fn flatten_node(&mut self, Plan { node, schema }: Plan) -> FlattenedSubplan {
        match node {
            Node::Calc { input, filter, projection } => {
                let input = self.flatten_input(input);
                for condition in filter.iter().flat_map(conjuncts) {
                    self.add_predicate(
                        condition.remap_columns(&|at| input.columns[at]),
                        input.tree.relations(),
                    );
                }

                let columns =
                    projection.iter().flat_map(ScalarExpr::columns).map(|at| input.columns[at]).collect();
                let node = Node::Calc { input: input.plan, filter, projection };
                FlattenedSubplan { plan: PlanRef::new(Plan { node, schema }), tree: input.tree, columns }
            }
            Node::Join { left, right, kind, condition, ttl, build, algorithm } => {
                let [left, right] = self.join_inputs([left, right], kind, build);
                let mut columns = [left.columns, right.columns].concat();
                let renumbered = condition.iter().map(|condition| condition.remap_columns(&|at| columns[at]));
                self.add_condition(kind, renumbered.collect(), left.tree.relations(), right.tree.relations());

                columns.truncate(schema.len());
                let node =
                    Node::Join { left: left.plan, right: right.plan, kind, condition, ttl, build, algorithm };
                FlattenedSubplan {
                    plan: PlanRef::new(Plan { node, schema }),
                    tree: JoinTree::join(left.tree, right.tree),
                    columns,
                }
            }
            node => self.add_relation(PlanRef::new(Plan { node, schema }), None),
        }
    }

    fn join_inputs(
        &mut self,
        [left, right]: [PlanRef; 2],
        kind: JoinKind,
        build: Option<BuildSide>,
    ) -> [FlattenedSubplan; 2] {
        self.join_count += 1;
        let hint_for = |side| {
            build.filter(|build| build.side == side).map(|build| Hint { is_broadcast: build.is_broadcast })
        };

        let left = match hint_for(JoinSide::Left) {
            None => self.flatten_input(left),
            hint => self.add_relation(left, hint),
        };
        let right = match hint_for(JoinSide::Right) {
            None if kind == JoinKind::Inner => self.flatten_input(right),
            hint => self.add_relation(right, hint),
        };
        [left, right]
    }

    fn add_relation(&mut self, plan: PlanRef, hint: Option<Hint>) -> FlattenedSubplan {
        let plan = (self.optimize)(plan);
        let position = self.graph.relations.len();
        let offset = self.graph.owners.len();
        let end = offset + plan.schema.len();
        self.graph.owners.resize(end, position);
        self.graph.relations.push(Relation { plan: plan.clone(), offset, dependency: None, hint });
        FlattenedSubplan { plan, tree: JoinTree::Relation(position), columns: (offset..end).collect() }
    }

    fn add_condition(
        &mut self,
        kind: JoinKind,
        condition: Vec<ScalarExpr>,
        left: RelationSet,
        right: RelationSet,
    ) {
        if kind == JoinKind::Inner {
            condition.into_iter().for_each(|condition| self.add_predicate(condition, left | right));
            return;
        }

        let required =
            condition.iter().fold(0, |all, condition| all | self.required_relations(condition, left)) & left;
        let dependent = &mut self.graph.relations[right.trailing_zeros() as usize];
        dependent.dependency = Some(Dependency { kind, condition, required });
    }

    /// Adds a predicate that was written above the relations `scope`.
    fn add_predicate(&mut self, condition: ScalarExpr, scope: RelationSet) {
        if let Some([a, b]) = self.equated_columns(&condition) {
            self.equate(a, b);
            self.graph.equality_scopes.push(scope);
            return;
        }

        let operands = if can_fail(&condition, self.features) { None } else { key_operands(&condition) };
        let key_operands = operands.map(|operands| operands.map(|operand| self.relations_of(operand)));
        let required = self.required_relations(&condition, scope);
        let read = self.relations_of(&condition);
        let can_weaken =
            self.features.has(Feature::ExpressionKeys) && read.count_ones() > 1 && is_capturable(&condition);
        let weakened_at = can_weaken.then_some(read);
        self.graph.predicates.push(Predicate { condition, required, weakened_at, key_operands });
    }

    fn required_relations(&self, condition: &ScalarExpr, scope: RelationSet) -> RelationSet {
        let read = self.relations_of(condition);
        if read == 0 || can_fail(condition, self.features) { scope } else { read }
    }

    fn relations_of(&self, expr: &ScalarExpr) -> RelationSet {
        expr.columns().into_iter().fold(0, |set, column| set | 1 << self.graph.owners[column])
    }

    /// The two columns of an equality, if they can be put into one equivalence class.
    fn equated_columns(&self, condition: &ScalarExpr) -> Option<[usize; 2]> {
        let ScalarExpr::Call { function: "=", args, .. } = condition else { return None };
        let [ScalarExpr::Column { index: a, .. }, ScalarExpr::Column { index: b, .. }] = args.as_slice()
        else {
            return None;
        };
        // Exclude time attributes: an equivalence class could equate two that the query does not compare,
        // which would create an interval join.
        let is_eligible = |column: usize| {
            let relation = &self.graph.relations[self.graph.owners[column]];
            relation.dependency.is_none() && !self.graph.is_time(column)
        };
        let is_exact = has_exact_equality(args[0].data_type(), args[1].data_type());
        (a != b && is_exact && is_eligible(*a) && is_eligible(*b)).then_some([*a, *b])
    }

    fn equate(&mut self, a: usize, b: usize) {
        let mut columns = vec![a, b];
        let is_affected =
            |class: &mut EquivalenceClass| class.columns.contains(&a) || class.columns.contains(&b);
        columns.extend(self.graph.classes.extract_if(.., is_affected).flat_map(|class| class.columns));
        columns.sort_unstable();
        columns.dedup();

        let relations = columns.iter().fold(0, |set, column| set | 1 << self.graph.owners[*column]);
        self.graph.classes.push(EquivalenceClass { columns, relations });
    }
}

/// The operands of an equality that reads columns on both sides.
fn key_operands(condition: &ScalarExpr) -> Option<[&ScalarExpr; 2]> {
    let ScalarExpr::Call { function: "=" | "IS NOT DISTINCT FROM", args, .. } = condition else {
        return None;
    };
    args.iter().all(|arg| !arg.columns().is_empty()).then(|| [&args[0], &args[1]])
}

fn has_cross_product(plan: &Plan) -> bool {
    match &plan.node {
        Node::Calc { input, .. } => has_cross_product(input),
        Node::Join { left, kind: JoinKind::Inner, condition, .. } => {
            condition.is_empty() || has_cross_product(left)
        }
        _ => false,
    }
}
