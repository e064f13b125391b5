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
    /// What the two sides read, if it is an equation.
    sides: Option<[Ids; 2]>,
}

impl Conjunct {
    /// The side of the equation that reads this table alone, while the other does not read it.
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

/// The conditions that read no table, and the steps of the nested loop.
pub(super) fn plan(FromList { items, conditions }: FromList) -> (Vec<Expr>, Vec<JoinStep>) {
    let mut open = conjuncts(conditions);
    let mut waiting: Ids = items.iter().map(|item| item.id).collect();
    let with_conjuncts = |mut item: FromItem| (item.on.take().map(conjuncts), item);
    let mut items: Vec<_> = items.into_iter().map(with_conjuncts).collect();
    let guards = open.extract_if(.., |it| it.reads.is_disjoint(&waiting)).map(|it| it.expr).collect();
    let mut steps = Vec::new();
    while !items.is_empty() {
        // Best is a table that is looked up by a key, then one that a constant or a filter makes small.
        let merit = |(on, item): &(Option<Vec<Conjunct>>, FromItem)| {
            let is_ready = |reads: &Ids| reads.iter().all(|id| *id == item.id || !waiting.contains(id));
            let can_come = is_ready(&item.needs) && on.iter().flatten().all(|it| is_ready(&it.reads));
            let usable = open.iter().filter(|it| on.is_none() && is_ready(&it.reads));
            let worth = |it: &Conjunct| match (it.key_side(item.id), it.is_local(item.id)) {
                (Some(_), false) => 4,
                (Some(_), true) => 3,
                (None, _) => 2,
            };
            can_come.then(|| usable.map(worth).max().unwrap_or(u8::from(on.is_none())))
        };
        let best = (0..items.len()).rev().max_by_key(|&place| merit(&items[place])).unwrap_or_default();
        let (on, FromItem { id, source, needs, .. }) = items.remove(best);
        waiting.remove(&id);
        let ready: Vec<_> = open.extract_if(.., |it| it.reads.is_disjoint(&waiting)).collect();
        let (is_stable, is_outer) = (needs.is_empty(), on.is_some());
        let (own, afterwards) = match on {
            Some(on) => (on, ready.into_iter().map(|it| it.expr).collect()),
            None => (ready, Vec::new()),
        };
        let (mut filters, mut keys, mut conditions) = (Vec::new(), Vec::new(), Vec::new());
        for it in own {
            match it.key_side(id) {
                _ if is_stable && it.is_local(id) => filters.push(it.expr),
                Some(side) if is_stable => {
                    keys.push((it.expr.args[side].clone(), it.expr.args[1 - side].clone()))
                }
                _ => conditions.push(it.expr),
            }
        }
        steps.push(JoinStep { id, source, is_stable, is_outer, filters, keys, conditions, afterwards });
    }
    (guards, steps)
}
