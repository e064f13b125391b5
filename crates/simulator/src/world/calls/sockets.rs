//! Translates the calls on TCP sockets for the [network](crate::network). It has only IPv4.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsFd;
use std::time::Duration;

use libc::c_int;

use super::io::wait_for;
use super::{EXECUTE, Outcome, SUCCESS, fail, value};
use crate::kernel::descriptors::{has_events, set_blocking};
use crate::kernel::seccomp::Call;
use crate::network::{SocketId, SocketResult};
use crate::scheduler::Wakeup;
use crate::world::World;

const ADDRESS_BYTES: usize = size_of::<libc::sockaddr_in>();

const SOCKET_FLAGS: c_int = libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;

fn outcome_of(result: SocketResult<()>) -> Outcome {
    result.map_or_else(fail, |()| SUCCESS)
}

impl World {
    pub(super) fn create_socket(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        match (call.int(0), call.int(1) & !SOCKET_FLAGS) {
            (libc::AF_INET, libc::SOCK_STREAM) => {
                let (_, end) = self.network.create(self.member(call.thread).host)?;
                self.install(call, &end, call.int(1))
            }
            // Nothing leaves the simulation, not even a query for a host's name.
            (libc::AF_INET | libc::AF_INET6, _) => Ok(fail(libc::EAFNOSUPPORT)),
            _ => Ok(EXECUTE),
        }
    }

    /// Returns a new socket to the caller.
    fn install(&self, call: &Call, end: &File, flags: c_int) -> io::Result<Outcome> {
        set_blocking(end.as_fd(), flags & libc::SOCK_NONBLOCK == 0)?;
        self.listener.add_descriptor(call, end.as_fd(), flags & libc::SOCK_CLOEXEC != 0).map(value)
    }

    pub(super) fn use_socket(&mut self, call: &Call, _: Wakeup) -> io::Result<Outcome> {
        let Some(file) = self.file_of(call)? else { return Ok(EXECUTE) };
        let Some(id) = self.network.find(&file)? else { return Ok(EXECUTE) };
        let result = match call.number {
            libc::SYS_bind => self.network.bind(id, self.read_address(call)?),
            libc::SYS_listen => self.network.listen(id),
            libc::SYS_connect => self.network.connect(id, self.read_address(call)?)?,
            libc::SYS_setsockopt => return self.set_option(call, id),
            libc::SYS_getsockname => self.write_address(call, self.network.local_address(id))?,
            _ => self.write_address(call, self.network.peer_address(id))?,
        };
        Ok(outcome_of(result))
    }

    fn set_option(&mut self, call: &Call, id: SocketId) -> io::Result<Outcome> {
        match (call.int(1), call.int(2)) {
            (libc::SOL_SOCKET, libc::SO_RCVTIMEO | libc::SO_SNDTIMEO) => Ok(EXECUTE),
            (libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT) => {
                let timeout_ms =
                    u32::from_ne_bytes(self.member(call.thread).process.read(call.arguments[3])?);
                self.network.set_user_timeout(id, Duration::from_millis(timeout_ms.into()));
                Ok(SUCCESS)
            }
            _ => Ok(SUCCESS),
        }
    }

    pub(super) fn accept(&mut self, call: &Call, wakeup: Wakeup) -> io::Result<Outcome> {
        let Some(file) = self.file_of(call)? else { return Ok(EXECUTE) };
        if !has_events(file.as_fd(), libc::POLLIN)? {
            return wait_for(file, libc::POLLIN, call, wakeup);
        }
        let Some(listener) = self.network.find(&file)? else { return Ok(EXECUTE) };
        let (id, end) = match self.network.accept(listener, &file)? {
            Ok(accepted) => accepted,
            Err(errno) => return Ok(fail(errno)),
        };

        if call.arguments[1] != 0 && self.write_address(call, self.network.peer_address(id))?.is_err() {
            return Ok(fail(libc::ECONNABORTED));
        }
        self.install(call, &end, if call.number == libc::SYS_accept4 { call.int(3) } else { 0 })
    }

    /// Reads the `sockaddr_in` in a call's second argument.
    fn read_address(&self, call: &Call) -> io::Result<SocketAddrV4> {
        let [_, _, port_high, port_low, ip @ ..] =
            self.member(call.thread).process.read::<8>(call.arguments[1])?;
        Ok(SocketAddrV4::new(Ipv4Addr::from(ip), u16::from_be_bytes([port_high, port_low])))
    }

    /// Writes a `sockaddr_in` and its length to a call's second and third arguments.
    fn write_address(
        &self,
        call: &Call,
        address: SocketResult<SocketAddrV4>,
    ) -> io::Result<SocketResult<()>> {
        let address = match address {
            Ok(address) => address,
            Err(errno) => return Ok(Err(errno)),
        };
        let family = (libc::AF_INET as u16).to_ne_bytes();
        let mut bytes = [&family[..], &address.port().to_be_bytes(), &address.ip().octets()].concat();
        bytes.resize(ADDRESS_BYTES, 0);

        let process = &self.member(call.thread).process;
        process.write(call.arguments[1], &bytes)?;
        process.write(call.arguments[2], &(ADDRESS_BYTES as u32).to_ne_bytes())?;
        Ok(Ok(()))
    }
}
