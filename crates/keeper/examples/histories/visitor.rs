//! A client whose session goes from member to member, and sees to it that time only goes forward there.

use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Client, Create, Error, Options, Reply, Session, create_request};
use streamkeeper_zk_client::proto::{Code, Request};

use super::random::Random;
use super::world::{Stop, World, wrong};

/// Longer than any fault lasts: no session may expire while its client is there.
const TIMEOUT: Duration = Duration::from_secs(40);
/// After this a member is given up.
const PATIENCE: Duration = Duration::from_secs(3);
/// An ensemble that has a quorum must serve again in this time.
pub(crate) const BACK_WITHIN: Duration = Duration::from_secs(60);

/// See the module's page.
pub(crate) struct Visitor<'a> {
    pub(crate) world: &'a World,
    pub(crate) number: u32,
    pub(crate) random: Random,
    /// A number that was never used before.
    unique: u32,
    client: Client,
    /// When a quorum last answered.
    heard: Instant,
}

impl<'a> Visitor<'a> {
    /// With a new session.
    pub(crate) fn connect(world: &'a World, number: u32) -> Result<Self, Stop> {
        let mut random = Random::of_parts(world.seed, 1000 + u64::from(number));
        let (client, _) = connect(world, &mut random, None, 0, Instant::now())?;
        let mut visitor =
            Visitor { world, number, random, unique: number << 22, client, heard: Instant::now() };
        if visitor.settle().is_err() {
            visitor.recover()?;
        }
        Ok(visitor)
    }

    pub(crate) fn unique(&mut self) -> u32 {
        self.unique += 1;
        self.unique
    }

    pub(crate) fn session(&self) -> i64 {
        self.client.session().id
    }

    /// Goes on with the session at whatever member serves. When this returns, a request that was not answered has taken effect or never will.
    pub(crate) fn recover(&mut self) -> Result<(), Stop> {
        self.world.counts.losses.fetch_add(1, Relaxed);
        loop {
            let (session, zxid) = (self.client.session().clone(), self.client.last_zxid());
            let (client, expired) = connect(self.world, &mut self.random, Some(session), zxid, self.heard)?;
            self.client = client;
            if expired {
                self.world.counts.expired.fetch_add(1, Relaxed);
            }
            match self.settle() {
                Err(Stop::Lost) => {}
                settled => return settled,
            }
        }
    }

    /// Does something until it is done, however often the connection is lost.
    pub(crate) fn patiently<T>(&mut self, work: fn(&mut Self) -> Result<T, Stop>) -> Result<T, Stop> {
        loop {
            match work(self) {
                Err(Stop::Lost) => self.recover()?,
                done => return done,
            }
        }
    }

    /// Leaves a member that serves for another.
    pub(crate) fn move_on(&mut self) -> Result<(), Stop> {
        self.world.counts.moves.fetch_add(1, Relaxed);
        let (session, zxid) = (self.client.session().clone(), self.client.last_zxid());
        self.client = connect(self.world, &mut self.random, Some(session), zxid, self.heard)?.0;
        Ok(())
    }

    /// Has a quorum agree on something that changes nothing. All that the session asked before is behind it then.
    fn settle(&mut self) -> Result<(), Stop> {
        let path = "/there-is-no-such-znode".into();
        match self.write(&Request::Delete { path, version: -1 })? {
            Reply { err, .. } if err == Code::NoNode as i32 => Ok(()),
            reply => wrong(format!("deleting nothing was answered {reply:?}")),
        }
    }

    /// A write, on which a quorum agrees.
    pub(crate) fn write(&mut self, request: &Request) -> Result<Reply, Stop> {
        let newest_before = self.world.newest_zxid();
        self.client.send(request)?;
        let reply = self.receive()?;
        self.world.wrote(reply.zxid, newest_before)?;
        self.heard = Instant::now();
        Ok(reply)
    }

    /// A read of what the member has.
    pub(crate) fn read(&mut self, request: &Request) -> Result<Reply, Stop> {
        self.client.send(request)?;
        self.receive()
    }

    /// A read after `sync`: `true` if it tells of all that was acknowledged before. A leader that is cut off does not know for a while that it
    /// is none any more, and `sync` asks nobody else; its zxids are of an older epoch.
    pub(crate) fn read_newest(&mut self, request: &Request) -> Result<(Reply, bool), Stop> {
        let newest_before = self.world.newest_zxid();
        if !self.world.stale {
            self.client.send(&Request::Sync { path: "/".into() })?;
            self.client.send(request)?;
            self.receive()?;
        } else {
            self.client.send(request)?;
        }
        let reply = self.receive()?;
        if reply.zxid >= newest_before {
            return Ok((reply, true));
        }
        let member = self.client.peer().map(|peer| peer.to_string()).unwrap_or_default();
        if reply.zxid >> 32 == newest_before >> 32 && !self.world.apache.contains(&member) {
            return wrong(format!(
                "a read after sync at {member} saw 0x{:x}, when 0x{newest_before:x} was known",
                reply.zxid
            ));
        }
        self.world.counts.deposed.fetch_add(1, Relaxed);
        Ok((reply, false))
    }

    fn receive(&mut self) -> Result<Reply, Stop> {
        let before = self.client.last_zxid();
        let reply = self.client.receive()?;
        if matches!(
            Code::from_int(reply.err),
            Some(Code::SessionMoved | Code::SessionExpired | Code::ConnectionLoss)
        ) {
            return Err(Stop::Lost);
        }
        if reply.zxid < before {
            return wrong(format!(
                "session 0x{:x} saw 0x{before:x}, and now 0x{:x} at {:?}: time goes back",
                self.session(),
                reply.zxid,
                self.client.peer()
            ));
        }
        self.world.saw_zxid(reply.zxid);
        self.world.counts.operations.fetch_add(1, Relaxed);
        Ok(reply)
    }

    /// Creates a znode unless it is there.
    pub(crate) fn make_sure_of(&mut self, path: &str) -> Result<(), Stop> {
        let request = create_request(path, Some(b"0"), OPEN_ACL_UNSAFE.clone(), Create::Persistent, false);
        loop {
            match self.write(&request) {
                Err(Stop::Lost) => self.recover()?,
                Ok(reply) if [0, Code::NodeExists as i32].contains(&reply.err) => return Ok(()),
                Ok(reply) => return wrong(format!("{path} is not there, and cannot be: {reply:?}")),
                Err(stop) => return Err(stop),
            }
        }
    }

    /// Ends the session.
    pub(crate) fn leave(mut self) -> Result<(), Stop> {
        while let Err(stop) = self.write(&Request::CloseSession) {
            let Stop::Lost = stop else { return Err(stop) };
            let (session, zxid) = (self.client.session().clone(), self.client.last_zxid());
            let (client, expired) = connect(self.world, &mut self.random, Some(session), zxid, self.heard)?;
            self.client = client;
            if expired {
                break;
            }
        }
        Ok(())
    }
}

/// Connects to any member; `true`: the session had ended, and there is a new one.
fn connect(
    world: &World,
    random: &mut Random,
    mut session: Option<Session>,
    last_zxid_seen: i64,
    heard: Instant,
) -> Result<(Client, bool), Stop> {
    let until = Instant::now() + BACK_WITHIN;
    let mut expired = false;
    loop {
        let options = Options {
            timeout: TIMEOUT,
            connect_timeout: PATIENCE,
            request_timeout: PATIENCE,
            session: session.clone(),
            last_zxid_seen,
            keep_alive: false,
            ..Options::default()
        };
        let member = &world.members[random.below(world.members.len())];
        match Client::connect_with(member, options) {
            Ok(client) => {
                if let Some(Session { id, passwd }) = &session
                    && (client.session().id != *id || client.session().passwd != *passwd)
                {
                    return wrong(format!("session 0x{id:x} came back as another at {member}"));
                }
                return Ok((client, expired));
            }
            Err(Error::SessionExpired) => {
                let (silent, id) = (heard.elapsed(), session.map_or(0, |session| session.id));
                if silent < TIMEOUT / 2 {
                    return wrong(format!(
                        "{member} does not know session 0x{id:x}, which was silent for {silent:?} of {TIMEOUT:?}"
                    ));
                }
                (session, expired) = (None, true);
            }
            Err(error) if Instant::now() > until => {
                return wrong(format!("cannot connect for {BACK_WITHIN:?}, last to {member}: {error}"));
            }
            Err(_) => thread::sleep(Duration::from_millis(20)),
        }
    }
}
