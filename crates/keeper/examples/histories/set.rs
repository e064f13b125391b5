//! A set, stored as the children of one znode. Clients add elements and later remove them.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Create, ResponseBody, create_request};
use streamkeeper_zk_client::proto::{Code, Request};

use super::visitor::Visitor;
use super::world::{Stop, violation};

/// The set's znode.
pub(crate) const BASE: &str = "/set";
/// The maximum number of elements per client.
const MAX_ELEMENTS_PER_CLIENT: usize = 20;

/// The state of a set element, according to the acknowledged writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ElementState {
    /// The element is in the set.
    Present,
    /// A write of the element is in flight, or its outcome is unknown.
    Unknown,
    /// The element was removed.
    Removed,
}

/// Every element of the run, with its state.
pub(crate) type Elements = BTreeMap<String, ElementState>;

/// Adds an element, removes one, or checks the whole set.
pub(crate) fn run_random_operation(visitor: &mut Visitor) -> Result<(), Stop> {
    let elements = &visitor.world.elements;
    let own_prefix = format!("{}-", visitor.number);
    let own_elements: Vec<String> = elements
        .lock()
        .range(own_prefix.clone()..)
        .take_while(|(name, _)| name.starts_with(&own_prefix))
        .filter(|(_, state)| **state == ElementState::Present)
        .map(|(name, _)| name.clone())
        .collect();
    if visitor.random.one_in(4) {
        return check_contents(visitor);
    }

    let (name, add) = match own_elements.len() < MAX_ELEMENTS_PER_CLIENT {
        true => (format!("{own_prefix}{}", visitor.unique()), true),
        false => (visitor.random.pick(&own_elements.iter().collect::<Vec<_>>()).clone(), false),
    };
    let path = format!("{BASE}/{name}");
    let request = match add {
        true => create_request(&path, None, OPEN_ACL_UNSAFE.clone(), Create::Persistent, false),
        false => Request::Delete { path: path.as_str().into(), version: 0 },
    };

    elements.lock().insert(name.clone(), ElementState::Unknown);
    let reply = visitor.write(&request)?;
    if reply.err != 0 {
        return violation(format!("{path}: adding ({add}) was answered {reply:?}"));
    }
    elements.lock().insert(name, if add { ElementState::Present } else { ElementState::Removed });
    Ok(())
}

fn check_contents(visitor: &mut Visitor) -> Result<(), Stop> {
    let elements = &visitor.world.elements;
    let before = elements.lock().clone();
    let list = Request::GetChildren { path: BASE.into(), watch: false, with_stat: false };
    let (reply, is_up_to_date) = visitor.read_newest(&list)?;
    let ResponseBody::Children(names) = reply.answer else {
        return violation(format!("{BASE} has no children: {reply:?}"));
    };
    if !is_up_to_date {
        return Ok(());
    }

    let names: BTreeSet<String> = names.into_iter().collect();
    let after = elements.lock();
    for (name, state) in &before {
        // Skip elements that changed concurrently with the read.
        let unchanged = after.get(name) == Some(state);
        if unchanged
            && (*state == ElementState::Present && !names.contains(name)
                || *state == ElementState::Removed && names.contains(name))
        {
            return violation(format!("{BASE}/{name} is {state:?}, but a read after sync says otherwise"));
        }
    }

    match names.iter().find(|name| !after.contains_key(*name)) {
        Some(name) => violation(format!("nobody added {BASE}/{name}")),
        None => Ok(()),
    }
}

/// Checks the final contents of the set.
pub(crate) fn verify(visitor: &mut Visitor) -> Result<String, Stop> {
    check_contents(visitor)?;
    let elements = visitor.world.elements.lock();
    let unknown_count = elements.values().filter(|state| **state == ElementState::Unknown).count();
    Ok(format!("a set of {} elements ever ({unknown_count} unanswered)", elements.len()))
}

/// Whether an error code is `NoNode`.
pub(crate) fn is_missing(err: i32) -> bool {
    err == Code::NoNode as i32
}
