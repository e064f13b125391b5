//! A lock of ephemeral sequential znodes, and a number that only its holder changes, without looking at versions.

use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Create, ResponseBody, check_request, create_request};
use streamkeeper_zk_client::proto::Request;

use super::counter::number;
use super::set::is_missing;
use super::visitor::Visitor;
use super::world::{Stop, wrong};

/// The lock's znode.
pub(crate) const BASE: &str = "/lock";
/// What it guards.
pub(crate) const GUARDED: &str = "/guarded";
/// How often somebody looks whether it is his turn.
const LOOKS: usize = 40;

/// Takes the lock, adds one to the guarded number and gives the lock back. Whoever has to wait for long goes away.
pub(crate) fn hold(visitor: &mut Visitor) -> Result<(), Stop> {
    loop {
        let held = try_hold(visitor);
        let Err(Stop::Lost) = held else { return held };
        visitor.recover()?;
        // The session may have a place in the line that it does not know of.
        match clear(visitor) {
            Err(Stop::Lost) => {}
            cleared => return cleared,
        }
    }
}

fn mine(visitor: &Visitor) -> String {
    format!("c{}-", visitor.number)
}

/// The names in the line, by their turn.
fn line(visitor: &mut Visitor) -> Result<Vec<String>, Stop> {
    let list = Request::GetChildren { path: BASE.into(), watch: false, with_stat: false };
    let ResponseBody::Children(mut names) = visitor.read(&list)?.answer else {
        return wrong(format!("{BASE} is not there"));
    };
    names.sort_by(|one, other| {
        one[one.len().saturating_sub(10)..].cmp(&other[other.len().saturating_sub(10)..])
    });
    Ok(names)
}

/// Takes the client out of the line. It sees its own writes without a `sync`.
fn clear(visitor: &mut Visitor) -> Result<(), Stop> {
    let mine = mine(visitor);
    for name in line(visitor)?.into_iter().filter(|name| name.starts_with(&mine)) {
        let path = format!("{BASE}/{name}");
        let reply = visitor.write(&Request::Delete { path: path.as_str().into(), version: -1 })?;
        // One of a session that has expired meanwhile.
        if reply.err != 0 && !is_missing(reply.err) {
            return wrong(format!("{path}: going away was answered {reply:?}"));
        }
    }
    Ok(())
}

fn try_hold(visitor: &mut Visitor) -> Result<(), Stop> {
    let prefix = format!("{BASE}/{}", mine(visitor));
    let acl = OPEN_ACL_UNSAFE.clone();
    let reply = visitor.write(&create_request(&prefix, None, acl, Create::EphemeralSequential, false))?;
    let ResponseBody::Path(own) = reply.answer else {
        return wrong(format!("{prefix} was answered {reply:?}"));
    };
    for _ in 0..LOOKS {
        let line = line(visitor)?;
        if !line.iter().any(|name| own.ends_with(name.as_str())) {
            return wrong(format!("{own} is gone, and session 0x{:x} lives", visitor.session()));
        }
        if own.ends_with(line[0].as_str()) {
            add(visitor, &own)?;
            break;
        }
        thread::sleep(Duration::from_millis(20));
    }
    clear(visitor)
}

/// Adds one, as long as the client holds the lock.
fn add(visitor: &mut Visitor, own: &str) -> Result<(), Stop> {
    let reply = visitor.read(&Request::GetData { path: GUARDED.into(), watch: false })?;
    let data = (number(&reply.answer)?.0 + 1).to_string();
    let set = Request::SetData { path: GUARDED.into(), data: Some(data.as_bytes()), version: -1 };
    let reply = visitor.write(&Request::Multi(vec![check_request(own, 0), set]))?;
    let ResponseBody::Parts(parts) = &reply.answer else {
        return wrong(format!("{GUARDED} was answered {reply:?}"));
    };
    match parts.get(1).map(|part| &part.answer) {
        Some(ResponseBody::Stat(stat)) if stat.version.to_string() == data => {
            visitor.world.counts.lock_holders.fetch_add(1, Relaxed);
            Ok(())
        }
        Some(ResponseBody::Stat(stat)) => {
            wrong(format!("{GUARDED} is {data} at version {}: two had the lock at once", stat.version))
        }
        _ => wrong(format!("{own} holds the lock, and may not write: {reply:?}")),
    }
}

/// Whether the guarded number is as its version says.
pub(crate) fn judge(visitor: &mut Visitor) -> Result<String, Stop> {
    let (reply, _) = visitor.read_newest(&Request::GetData { path: GUARDED.into(), watch: false })?;
    let (number, version) = number(&reply.answer)?;
    if number != version {
        return wrong(format!("{GUARDED} is {number} at version {version}: two had the lock at once"));
    }
    let holders = visitor.world.counts.lock_holders.load(Relaxed);
    Ok(format!("a lock held {holders} times"))
}
