//! Makes a plan a DAG, in which several nodes can have the same input.
//!
//! If each of 30 views reads the previous one twice, the last view has a billion nodes as a tree, but a
//! hundred as a DAG. A [`PlanRef`] is therefore a shared, copy-on-write pointer, and a pass must handle each
//! node once:
//!
//! | to                                        | use                                   |
//! |-------------------------------------------|---------------------------------------|
//! | derive a property from that of the inputs | [`PlanRef::property`]                 |
//! | search the nodes                          | [`Plan::nodes`]                       |
//! | descend with a context                    | [`Visited`]                           |
//! | rewrite from the sources up               | [`Plan::rewrite_up`], or [`Rewrites`] |
//!
//! Plain recursion gives the same result, but expands the DAG until the planning limit stops it.
//!
//! Invariant: a cached property describes the current node, because mutable access clears the cache.

use std::any::Any;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Node, Plan};

/// The input of a plan node. Cloning it shares the input.
#[derive(Clone)]
pub struct PlanRef(Arc<CachedPlan>);

struct CachedPlan {
    plan: Plan,
    /// The cached properties, at most one of each type.
    properties: Mutex<Vec<Box<dyn Any + Send>>>,
}

impl Clone for CachedPlan {
    fn clone(&self) -> Self {
        Self { plan: self.plan.clone(), properties: Mutex::default() }
    }
}

impl PlanRef {
    pub fn new(plan: Plan) -> Self {
        Self(Arc::new(CachedPlan { plan, properties: Mutex::default() }))
    }

    /// Takes the plan. If it is shared, its top node is copied.
    pub fn into_plan(self) -> Plan {
        Arc::unwrap_or_clone(self.0).plan
    }

    /// Returns the cached property of type `P`, which `derive` computes on first use. Each property needs a
    /// type of its own, and must depend only on the plan.
    pub fn property<P: Any + Clone + Send>(&self, derive: impl FnOnce(&Plan) -> P) -> P {
        if let Some(cached) =
            self.0.properties.lock().iter().find_map(|property| property.downcast_ref::<P>())
        {
            return cached.clone();
        }

        let property = derive(self);
        self.0.properties.lock().push(Box::new(property.clone()));
        property
    }
}

impl Deref for PlanRef {
    type Target = Plan;

    fn deref(&self) -> &Plan {
        &self.0.plan
    }
}

impl DerefMut for PlanRef {
    fn deref_mut(&mut self) -> &mut Plan {
        let unshared = Arc::make_mut(&mut self.0);
        unshared.properties = Mutex::default();
        &mut unshared.plan
    }
}

impl fmt::Debug for PlanRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.plan.fmt(f)
    }
}

fn address(plan: &Plan) -> usize {
    std::ptr::from_ref(plan).addr()
}

/// The nodes that a traversal has visited, each with the contexts in which it was visited.
pub struct Visited<'p, C> {
    contexts: HashMap<usize, Vec<C>>,
    /// Borrows the plans, because an address identifies a node only while the node is alive.
    plans: PhantomData<&'p Plan>,
}

impl<C> Default for Visited<'_, C> {
    fn default() -> Self {
        Self { contexts: HashMap::new(), plans: PhantomData }
    }
}

impl<'p, C: PartialEq> Visited<'p, C> {
    /// Records a visit. Returns whether it is the first in this context.
    pub fn insert(&mut self, plan: &'p Plan, context: C) -> bool {
        let contexts = self.contexts.entry(address(plan)).or_default();
        let is_first = !contexts.contains(&context);
        if is_first {
            contexts.push(context);
        }
        is_first
    }
}

/// Memoizes a rewrite pass, so that each shared node is rewritten once.
pub struct Rewrites<T> {
    /// The results by node address. The original node is retained, so that its address is not reused.
    results: HashMap<usize, (PlanRef, T)>,
}

impl<T> Default for Rewrites<T> {
    fn default() -> Self {
        Self { results: HashMap::new() }
    }
}

impl<T: Clone> Rewrites<T> {
    /// Applies `rewrite` to `input`. All consumers of a shared input get the same result.
    pub fn of(&mut self, input: PlanRef, rewrite: impl FnOnce(Plan, &mut Self) -> T) -> T {
        if Arc::strong_count(&input.0) == 1 {
            return rewrite(input.into_plan(), self);
        }
        if let Some((_, result)) = self.results.get(&address(&input)) {
            return result.clone();
        }

        let result = rewrite(Plan::clone(&input), self);
        self.results.insert(address(&input), (input, result.clone()));
        result
    }
}

/// The dimensions of a plan.
#[derive(Debug, Clone, Copy)]
pub struct PlanSize {
    /// The number of nodes on the longest path.
    pub height: usize,
    /// The greatest number of joins on one path.
    pub join_height: usize,
    /// The number of nodes if each shared input is copied for each consumer.
    pub tree_nodes: usize,
}

impl Plan {
    /// This node and all nodes below it, each once, in preorder. The tables of lookup joins are not included.
    pub fn nodes(&self) -> Vec<&Plan> {
        self.reachable_nodes(Plan::inputs)
    }

    /// Like [`Self::nodes`], but includes the tables of lookup joins.
    pub fn nodes_with_lookups(&self) -> Vec<&Plan> {
        self.reachable_nodes(|plan| plan.node.operands())
    }

    fn reachable_nodes(&self, children: fn(&Plan) -> Vec<&Plan>) -> Vec<&Plan> {
        let mut seen = HashSet::new();
        let mut nodes = Vec::new();
        let mut pending = vec![self];
        while let Some(plan) = pending.pop() {
            if seen.insert(address(plan)) {
                nodes.push(plan);
                pending.extend(children(plan).into_iter().rev());
            }
        }
        nodes
    }

    /// Applies `rule` to each node, after its inputs. Shared inputs stay shared.
    #[must_use]
    pub fn rewrite_up(self, rule: &mut dyn FnMut(Plan) -> Plan) -> Plan {
        fn rewrite(plan: Plan, rule: &mut dyn FnMut(Plan) -> Plan, rewrites: &mut Rewrites<PlanRef>) -> Plan {
            let plan = plan.map_input_refs(&mut |input| {
                rewrites.of(input, |input, rewrites| PlanRef::new(rewrite(input, rule, rewrites)))
            });
            rule(plan)
        }
        rewrite(self, rule, &mut Rewrites::default())
    }

    pub fn size(&self) -> PlanSize {
        let own_joins = usize::from(matches!(self.node, Node::Join { .. }));
        let mut size = PlanSize { height: 1, join_height: own_joins, tree_nodes: 1 };
        for input in self.input_refs() {
            let input = input.property(Plan::size);
            size.height = size.height.max(input.height + 1);
            size.join_height = size.join_height.max(input.join_height + own_joins);
            size.tree_nodes = size.tree_nodes.saturating_add(input.tree_nodes);
        }
        size
    }
}
