//! Znodes that many clients write, with compare-and-set by version: each is a register with a history.

use std::collections::BTreeMap;

use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Create, Reply, ResponseBody, create_request};
use streamkeeper_zk_client::proto::{Code, Request, Stat};

use super::register::{Ask, Event, Told, check_register};
use super::visitor::Visitor;
use super::wgl::{Operation, Stuck};
use super::world::{Stop, wrong};

/// The registers are below this one.
pub(crate) const BASE: &str = "/registers";
/// Registers in use at once.
const REGISTERS: u64 = 2;
/// After so many answers others are in use: a history of any length could not be checked.
const ANSWERS: u64 = 4000;

/// What clients saw of registers.
#[derive(Default)]
pub(crate) struct Records {
    /// Writes, and reads after `sync`.
    histories: BTreeMap<u64, Vec<Operation<Event>>>,
    /// The zxids of acknowledged writes.
    written: BTreeMap<u64, Vec<i64>>,
    /// Reads of any kind: the zxid of the write that it saw, and that of the state.
    read: Vec<(u64, i64, i64)>,
}

/// Asks for one thing of a register.
pub(crate) fn race(visitor: &mut Visitor, records: &mut Records) -> Result<(), Stop> {
    let world = visitor.world;
    let round = world.counts.operations.load(std::sync::atomic::Ordering::Relaxed) / ANSWERS;
    let number = round * REGISTERS + visitor.random.next() % REGISTERS;
    let path = format!("{BASE}/{number}");
    let data = visitor.unique();
    let get = Request::GetData { path: path.as_str().into(), watch: false };
    // Half of the writes compare the version, with what this member knows of it.
    let mut version = -1;
    let choice = visitor.random.below(20);
    if choice < 12 {
        let reply = visitor.read(&get)?;
        if let ResponseBody::Data(_, stat) = &reply.answer {
            records.read.push((number, stat.mzxid, reply.zxid));
            version = if visitor.random.one_in(4) { -1 } else { stat.version };
        }
    }
    let ask = match choice {
        0..8 => Ask::Set(data, version),
        8..10 => Ask::Create(data),
        10 => Ask::Delete(version),
        11 => return Ok(()),
        _ => Ask::Get,
    };
    let text = data.to_string();
    let request = match ask {
        Ask::Create(_) => {
            let acl = OPEN_ACL_UNSAFE.clone();
            create_request(&path, Some(text.as_bytes()), acl, Create::Persistent, false)
        }
        Ask::Set(_, version) => {
            Request::SetData { path: path.as_str().into(), data: Some(text.as_bytes()), version }
        }
        Ask::Delete(version) => Request::Delete { path: path.as_str().into(), version },
        Ask::Get => get,
    };
    let called = world.now();
    let answered = match ask {
        Ask::Get => visitor.read_newest(&request),
        _ => visitor.write(&request).map(|reply| (reply, true)),
    };
    let told = match answered {
        Ok((reply, newest)) => {
            let told = told(ask, &reply)?;
            match (&told, &reply.answer) {
                (Told::Saw(_), ResponseBody::Data(_, Stat { mzxid, .. })) => {
                    records.read.push((number, *mzxid, reply.zxid));
                }
                (Told::Done(_), _) => records.written.entry(number).or_default().push(reply.zxid),
                _ => {}
            }
            if !newest {
                return Ok(());
            }
            told
        }
        Err(Stop::Lost) if ask == Ask::Get => return Err(Stop::Lost),
        Err(Stop::Lost) => {
            visitor.recover()?;
            Told::Nothing
        }
        Err(stop) => return Err(stop),
    };
    let operation = Operation { called, returned: world.now(), what: (ask, told) };
    records.histories.entry(number).or_default().push(operation);
    Ok(())
}

fn told(ask: Ask, reply: &Reply) -> Result<Told, Stop> {
    Ok(match (Code::from_int(reply.err), &reply.answer, ask) {
        (Some(Code::Ok), ResponseBody::Stat(stat), Ask::Set(..)) => Told::Done(stat.version),
        (Some(Code::Ok), ResponseBody::Path(_), Ask::Create(_))
        | (Some(Code::Ok), ResponseBody::None, Ask::Delete(_)) => Told::Done(0),
        (Some(Code::Ok), ResponseBody::Data(data, stat), Ask::Get) => {
            let text = std::str::from_utf8(data.as_deref().unwrap_or_default());
            match text.map(str::parse) {
                Ok(Ok(number)) => Told::Saw(Some((number, stat.version))),
                _ => return wrong(format!("nobody wrote {data:?}")),
            }
        }
        (Some(Code::NoNode), _, Ask::Get) => Told::Saw(None),
        (Some(Code::NoNode), _, Ask::Set(..) | Ask::Delete(_)) => Told::Missing,
        (Some(Code::NodeExists), _, Ask::Create(_)) => Told::Exists,
        (Some(Code::BadVersion), _, Ask::Set(..) | Ask::Delete(_)) => Told::OtherVersion,
        _ => return wrong(format!("{ask:?} was answered {reply:?}")),
    })
}

impl Records {
    pub(crate) fn add(&mut self, other: Records) {
        for (number, mut history) in other.histories {
            self.histories.entry(number).or_default().append(&mut history);
        }
        for (number, mut zxids) in other.written {
            self.written.entry(number).or_default().append(&mut zxids);
        }
        self.read.extend(other.read);
    }

    /// Judges all histories, and says how many there were.
    pub(crate) fn judge(mut self) -> Result<String, Stop> {
        self.written.values_mut().for_each(|zxids| zxids.sort_unstable());
        for (number, saw, at) in &self.read {
            let written = self.written.get(number).map_or(&[][..], Vec::as_slice);
            if let Some(missed) =
                written.get(written.partition_point(|zxid| zxid <= saw)).filter(|next| *next <= at)
            {
                return wrong(format!(
                    "a read of {BASE}/{number} at 0x{at:x} saw the write of 0x{saw:x}, and not that of 0x{missed:x}"
                ));
            }
        }
        let (mut operations, mut unanswered) = (0, 0);
        for (number, history) in &mut self.histories {
            history.sort_by_key(|operation| operation.called);
            operations += history.len();
            unanswered += history.iter().filter(|operation| operation.what.1 == Told::Nothing).count();
            match check_register(history) {
                Ok(()) => {}
                Err(Stuck::TooLong(steps)) => {
                    return wrong(format!(
                        "the history of {BASE}/{number} is still open after {steps} steps"
                    ));
                }
                Err(Stuck::NotLinearizable { ordered, at }) => {
                    let around = &history[at.saturating_sub(20)..history.len().min(at + 10)];
                    let around: Vec<String> = around.iter().map(|one| format!("  {one:?}\n")).collect();
                    return wrong(format!(
                        "the history of {BASE}/{number} is not linearizable: {ordered} of {} operations in order; then there is no \
                         place for {:?}\n{}",
                        history.len(),
                        history[at],
                        around.concat()
                    ));
                }
            }
        }
        Ok(format!(
            "{} registers with {operations} operations ({unanswered} unanswered) are linearizable, {} reads in order",
            self.histories.len(),
            self.read.len()
        ))
    }
}
