//! Chooses the join order, and evaluates each predicate as early as possible.
//!
//! A left join can be placed as soon as the tables that its own conditions reference are available, because
//! its rows depend on nothing else.

use super::from::{FromItem, FromList};
use crate::plan::{Expr, ExprKind, Ids, JoinStep};

/// One operand of a top-level `AND`.
struct Conjunct {
    expr: Expr,
    reads: Ids,
    /// The registers that each operand reads, if the conjunct is an equality.
    sides: Option<[Ids; 2]>,
}

impl Conjunct {
    /// The index of the equality's operand that reads only the table `id`, provided that the other operand
    /// does not read that table.
    fn key_side(&self, id: usize) -> Option<usize> {
        let sides = self.sides.as_ref()?;
        (0..2).find(|&side| sides[side].iter().eq([&id]) && !sides[1 - side].contains(&id))
    }

    fn is_local(&self, id: usize) -> bool {
        self.reads.iter().all(|read| *read == id)
    }
}

fn conjuncts(mut exprs: Vec<Expr>) -> Vec<Conjunct> {
    let mut found = Vec::new();
    while let Some(expr) = exprs.pop() {
        match (&expr.kind, &expr.args[..]) {
            (ExprKind::And, _) => exprs.extend(expr.args),
            (ExprKind::Compare([false, true, false]), [left, right]) => {
                found.push(Conjunct {
                    reads: expr.reads(),
                    sides: Some([left.reads(), right.reads()]),
                    expr,
                });
            }
            _ => found.push(Conjunct { reads: expr.reads(), sides: None, expr }),
        }
    }
    found.reverse();
    found
}

/// The priority of joining `item` next. `None` if it depends on a table that is not joined yet.
fn join_priority(
    item: &FromItem,
    on: Option<&Vec<Conjunct>>,
    pending: &[Conjunct],
    unjoined: &Ids,
) -> Option<u8> {
    let is_ready = |reads: &Ids| reads.iter().all(|id| *id == item.id || !unjoined.contains(id));
    if !is_ready(&item.dependencies) || !on.into_iter().flatten().all(|conjunct| is_ready(&conjunct.reads)) {
        return None;
    }

    let usable = pending.iter().filter(|conjunct| on.is_none() && is_ready(&conjunct.reads));
    let score = |conjunct: &Conjunct| match (conjunct.key_side(item.id), conjunct.is_local(item.id)) {
        (Some(_), false) => 4,
        (Some(_), true) => 3,
        (None, _) => 2,
    };
    Some(usable.map(score).max().unwrap_or(u8::from(on.is_none())))
}

/// Orders the joins. Returns the conditions that read no table, and the steps of the nested-loop join.
pub(super) fn plan(FromList { items, conditions }: FromList) -> (Vec<Expr>, Vec<JoinStep>) {
    let mut pending = conjuncts(conditions);
    let mut unjoined: Ids = items.iter().map(|item| item.id).collect();
    let with_conjuncts = |mut item: FromItem| (item.on.take().map(conjuncts), item);
    let mut items: Vec<_> = items.into_iter().map(with_conjuncts).collect();
    let guards = pending
        .extract_if(.., |conjunct| conjunct.reads.is_disjoint(&unjoined))
        .map(|conjunct| conjunct.expr)
        .collect();

    let mut steps = Vec::new();
    while !items.is_empty() {
        // Prefer a table that can be looked up by a join key, then one that a constant or a filter restricts.
        let priority = |(on, item): &(Option<Vec<Conjunct>>, FromItem)| {
            join_priority(item, on.as_ref(), &pending, &unjoined)
        };
        let best =
            (0..items.len()).rev().max_by_key(|&position| priority(&items[position])).unwrap_or_default();
        let (on, FromItem { id, source, dependencies, .. }) = items.remove(best);
        unjoined.remove(&id);

        let ready: Vec<_> =
            pending.extract_if(.., |conjunct| conjunct.reads.is_disjoint(&unjoined)).collect();
        let is_uncorrelated = dependencies.is_empty();
        let is_outer = on.is_some();
        let (join_conjuncts, post_join_conditions) = match on {
            Some(on) => (on, ready.into_iter().map(|conjunct| conjunct.expr).collect()),
            None => (ready, Vec::new()),
        };

        let mut filters = Vec::new();
        let mut keys = Vec::new();
        let mut conditions = Vec::new();
        for conjunct in join_conjuncts {
            match conjunct.key_side(id) {
                _ if is_uncorrelated && conjunct.is_local(id) => filters.push(conjunct.expr),
                Some(side) if is_uncorrelated => {
                    keys.push((conjunct.expr.args[side].clone(), conjunct.expr.args[1 - side].clone()))
                }
                _ => conditions.push(conjunct.expr),
            }
        }
        steps.push(JoinStep {
            id,
            source,
            is_uncorrelated,
            is_outer,
            filters,
            keys,
            conditions,
            post_join_conditions,
        });
    }
    (guards, steps)
}
