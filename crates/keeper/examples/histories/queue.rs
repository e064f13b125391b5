//! A queue of sequential znodes. A client dequeues an item by deleting it.

use std::collections::BTreeMap;

use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Create, ResponseBody, create_request};
use streamkeeper_zk_client::proto::Request;

use super::set::is_missing;
use super::visitor::Visitor;
use super::world::{Stop, violation};

/// The queue's znode.
pub(crate) const BASE: &str = "/queue";

/// The known outcomes of an item's enqueue and dequeue.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Item {
    /// The item's sequence number and zxid, if the enqueue was acknowledged.
    enqueued: Option<(u32, i64)>,
    /// Whether a dequeue was acknowledged.
    is_dequeued: bool,
    /// Whether a dequeue got no response.
    may_be_dequeued: bool,
}

/// Every item of the run, keyed by its data.
pub(crate) type Items = BTreeMap<u32, Item>;

/// Randomly either enqueues an item or dequeues the first one.
pub(crate) fn enqueue_or_dequeue(visitor: &mut Visitor) -> Result<(), Stop> {
    match visitor.random.one_in(2) {
        true => enqueue(visitor),
        false => dequeue(visitor),
    }
}

fn enqueue(visitor: &mut Visitor) -> Result<(), Stop> {
    let items = &visitor.world.items;
    let item = visitor.unique();
    items.lock().insert(item, Item::default());

    let prefix = format!("{BASE}/i-");
    let data = item.to_string();
    let acl = OPEN_ACL_UNSAFE.clone();
    let request = create_request(&prefix, Some(data.as_bytes()), acl, Create::PersistentSequential, false);
    let reply = visitor.write(&request)?;

    let number = match &reply.answer {
        ResponseBody::Path(path) => path.strip_prefix(&prefix).and_then(|number| number.parse().ok()),
        _ => None,
    };
    let Some(number) = number else { return violation(format!("{prefix} was answered {reply:?}")) };
    items.lock().entry(item).or_default().enqueued = Some((number, reply.zxid));
    Ok(())
}

fn read_head(visitor: &mut Visitor) -> Result<Option<(String, u32)>, Stop> {
    let list = Request::GetChildren { path: BASE.into(), watch: false, with_stat: false };
    let ResponseBody::Children(names) = visitor.read(&list)?.answer else {
        return violation(format!("{BASE} is not there"));
    };
    let Some(path) = names.iter().min().map(|name| format!("{BASE}/{name}")) else { return Ok(None) };
    let reply = visitor.read(&Request::GetData { path: path.as_str().into(), watch: false })?;
    match &reply.answer {
        ResponseBody::Data(Some(data), _) => match std::str::from_utf8(data).map(str::parse) {
            Ok(Ok(item)) => Ok(Some((path, item))),
            _ => violation(format!("nobody put {data:?} into {path}")),
        },
        _ if is_missing(reply.err) => Ok(None),
        _ => violation(format!("{path} was answered {reply:?}")),
    }
}

fn dequeue(visitor: &mut Visitor) -> Result<(), Stop> {
    let items = &visitor.world.items;
    let Some((path, item)) = read_head(visitor)? else { return Ok(()) };
    if !items.lock().contains_key(&item) {
        return violation(format!("nobody put {item} into {path}"));
    }
    let taken = visitor.write(&Request::Delete { path: path.as_str().into(), version: 0 });
    let mut items = items.lock();
    let outcomes = items.entry(item).or_default();
    match taken {
        Ok(reply) if reply.err == 0 && outcomes.is_dequeued => {
            violation(format!("{path} ({item}) was taken twice"))
        }
        Ok(reply) if reply.err == 0 => {
            outcomes.is_dequeued = true;
            Ok(())
        }
        Ok(reply) if is_missing(reply.err) => Ok(()),
        Ok(reply) => violation(format!("taking {path} was answered {reply:?}")),
        Err(stop) => {
            outcomes.may_be_dequeued = true;
            Err(stop)
        }
    }
}

/// Checks that each item was dequeued once or is still queued, and that the items are in zxid order.
pub(crate) fn verify(visitor: &mut Visitor) -> Result<String, Stop> {
    let mut remaining = 0;
    while let Some((path, item)) = read_head(visitor)? {
        if visitor.world.items.lock().get(&item).is_none_or(|item| item.is_dequeued) {
            return violation(format!("{path} ({item}) was taken, and is still there"));
        }
        dequeue(visitor)?;
        remaining += 1;
    }
    let items = visitor.world.items.lock();
    let mut numbers: Vec<(u32, i64)> = Vec::new();
    for (item, outcomes) in &*items {
        if outcomes.enqueued.is_some() && !outcomes.is_dequeued && !outcomes.may_be_dequeued {
            return violation(format!("item {item} is lost: {outcomes:?}"));
        }
        numbers.extend(outcomes.enqueued);
    }
    numbers.sort_unstable();
    match numbers.windows(2).find(|pair| pair[0].0 == pair[1].0 || pair[0].1 >= pair[1].1) {
        Some(pair) => violation(format!("items of {BASE} are out of order: {pair:x?}")),
        None => Ok(format!("a queue of {} items ({remaining} left)", items.len())),
    }
}
