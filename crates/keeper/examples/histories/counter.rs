//! A number that all clients add one to, each by reading it and writing it at its version.

use std::sync::atomic::Ordering::Relaxed;

use streamkeeper_zk_client::client::ResponseBody;
use streamkeeper_zk_client::proto::{Code, Request};

use super::visitor::Visitor;
use super::world::{Stop, wrong};

/// The counter's znode.
pub(crate) const PATH: &str = "/counter";

/// The number and version that a `getData` told of.
pub(crate) fn number(answer: &ResponseBody) -> Result<(i32, i32), Stop> {
    let ResponseBody::Data(Some(data), stat) = answer else {
        return wrong(format!("there is no number: {answer:?}"));
    };
    match std::str::from_utf8(data).map(str::parse) {
        Ok(Ok(number)) => Ok((number, stat.version)),
        _ => wrong(format!("{data:?} is no number")),
    }
}

/// Adds one. Every version must have its own number.
pub(crate) fn count(visitor: &mut Visitor) -> Result<(), Stop> {
    let counts = &visitor.world.counts;
    let reply = visitor.read(&Request::GetData { path: PATH.into(), watch: false })?;
    let (number, version) = number(&reply.answer)?;
    if number != version {
        return wrong(format!(
            "{PATH} is {number} at version {version}: an addition is lost or was done twice"
        ));
    }
    let data = (number + 1).to_string();
    let set = visitor.write(&Request::SetData { path: PATH.into(), data: Some(data.as_bytes()), version });
    match set {
        Ok(reply) if reply.err == 0 => counts.increments.fetch_add(1, Relaxed),
        Ok(reply) if reply.err == Code::BadVersion as i32 => 0,
        Ok(reply) => return wrong(format!("{PATH}: adding was answered {reply:?}")),
        Err(Stop::Lost) => {
            counts.increments_unanswered.fetch_add(1, Relaxed);
            return Err(Stop::Lost);
        }
        Err(stop) => return Err(stop),
    };
    Ok(())
}

/// Whether as many were added as was acknowledged, but for those without an answer.
pub(crate) fn judge(visitor: &mut Visitor) -> Result<String, Stop> {
    let (reply, _) = visitor.read_newest(&Request::GetData { path: PATH.into(), watch: false })?;
    let (number, version) = number(&reply.answer)?;
    let counts = &visitor.world.counts;
    let least = i64::try_from(counts.increments.load(Relaxed)).unwrap_or(i64::MAX);
    let most = least + i64::try_from(counts.increments_unanswered.load(Relaxed)).unwrap_or(0);
    if number != version || !(least..=most).contains(&number.into()) {
        return wrong(format!("{PATH} is {number} at version {version}, and {least} to {most} were added"));
    }
    Ok(format!("a counter at {number} ({} unanswered)", most - least))
}
