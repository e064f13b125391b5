//! A set: the children of one znode, to which clients add what they later remove.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Create, ResponseBody, create_request};
use streamkeeper_zk_client::proto::{Code, Request};

use super::visitor::Visitor;
use super::world::{Stop, lock, wrong};

/// The set's znode.
pub(crate) const BASE: &str = "/set";
/// So many elements are kept of each client.
const KEPT: usize = 20;

/// What is known of an element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Known {
    /// It is there.
    There,
    /// It was there, or is to come, and somebody is at it; or nobody knows what became of that.
    Open,
    /// It is gone.
    Gone,
}

/// All elements there ever were.
pub(crate) type Elements = BTreeMap<String, Known>;

/// Adds an element, removes one, or looks at all.
pub(crate) fn change(visitor: &mut Visitor) -> Result<(), Stop> {
    let elements = &visitor.world.elements;
    let of_mine = format!("{}-", visitor.number);
    let mine: Vec<String> = lock(elements)
        .range(of_mine.clone()..)
        .take_while(|(name, _)| name.starts_with(&of_mine))
        .filter(|(_, known)| **known == Known::There)
        .map(|(name, _)| name.clone())
        .collect();
    if visitor.random.one_in(4) {
        return look(visitor);
    }
    let (name, add) = match mine.len() < KEPT {
        true => (format!("{of_mine}{}", visitor.unique()), true),
        false => (visitor.random.of(&mine.iter().collect::<Vec<_>>()).clone(), false),
    };
    let path = format!("{BASE}/{name}");
    let request = match add {
        true => create_request(&path, None, OPEN_ACL_UNSAFE.clone(), Create::Persistent, false),
        false => Request::Delete { path: path.as_str().into(), version: 0 },
    };
    lock(elements).insert(name.clone(), Known::Open);
    let reply = visitor.write(&request)?;
    if reply.err != 0 {
        return wrong(format!("{path}: adding ({add}) was answered {reply:?}"));
    }
    lock(elements).insert(name, if add { Known::There } else { Known::Gone });
    Ok(())
}

fn look(visitor: &mut Visitor) -> Result<(), Stop> {
    let elements = &visitor.world.elements;
    let before = lock(elements).clone();
    let list = Request::GetChildren { path: BASE.into(), watch: false, with_stat: false };
    let (reply, newest) = visitor.read_newest(&list)?;
    let ResponseBody::Children(names) = reply.answer else {
        return wrong(format!("{BASE} has no children: {reply:?}"));
    };
    if !newest {
        return Ok(());
    }
    let names: BTreeSet<String> = names.into_iter().collect();
    let after = lock(elements);
    for (name, known) in &before {
        // Who is at it now may have been at it then.
        let unchanged = after.get(name) == Some(known);
        if unchanged
            && (*known == Known::There && !names.contains(name)
                || *known == Known::Gone && names.contains(name))
        {
            return wrong(format!("{BASE}/{name} is {known:?}, but a read after sync says otherwise"));
        }
    }
    match names.iter().find(|name| !after.contains_key(*name)) {
        Some(name) => wrong(format!("nobody added {BASE}/{name}")),
        None => Ok(()),
    }
}

/// Whether all is there that must be.
pub(crate) fn judge(visitor: &mut Visitor) -> Result<String, Stop> {
    look(visitor)?;
    let elements = lock(&visitor.world.elements);
    let open = elements.values().filter(|known| **known == Known::Open).count();
    Ok(format!("a set of {} elements ever ({open} unanswered)", elements.len()))
}

/// Whether the server says that there is no such znode.
pub(crate) fn is_missing(err: i32) -> bool {
    err == Code::NoNode as i32
}
