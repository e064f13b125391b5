//! The commands with which a test injects faults. It writes each one to [`CONTROL_DESCRIPTOR`]:
//!
//! | command | effect |
//! |---|---|
//! | `cut HOST HOST` | no packet passes between the hosts |
//! | `break HOST DIRECTORY` | the host cannot open files by a path in that directory |
//! | `repair` | ends these faults |
//! | `delay HOST HOST MS` | sets how much longer each packet between the hosts takes |
//! | `skew HOST MS` | sets how far the host's wall clock is ahead |

use std::io;
use std::time::Duration;

use super::{Outcome, value};
use crate::kernel::seccomp::Call;
use crate::world::World;

/// No process has a real descriptor with this number.
pub(super) const CONTROL_DESCRIPTOR: libc::c_int = 1_000_000_000;

fn parse<T: std::str::FromStr>(word: &str) -> io::Result<T> {
    word.parse().map_err(|_| io::Error::other(format!("`{word}` is invalid in a command")))
}

impl World {
    pub(super) fn control(&mut self, call: &Call) -> io::Result<Outcome> {
        let bytes =
            self.member(call.thread).process.read_bytes(call.arguments[1], call.arguments[2] as usize)?;
        let command = String::from_utf8(bytes).map_err(io::Error::other)?;
        match Vec::from_iter(command.split_whitespace())[..] {
            ["cut", one, other] => self.network.cut(parse(one)?, parse(other)?, self.scheduler.now),
            ["delay", one, other, ms] => {
                self.network.delay(parse(one)?, parse(other)?, Duration::from_millis(parse(ms)?))
            }
            ["break", host, directory] => self.broken_directories.push((parse(host)?, directory.into())),
            ["repair"] => {
                self.network.repair();
                self.broken_directories.clear();
            }
            ["skew", host, ms] => drop(self.skews.insert(parse(host)?, parse(ms)?)),
            _ => return Err(io::Error::other(format!("`{command}` is no command"))),
        }
        Ok(value(command.len() as i64))
    }
}
