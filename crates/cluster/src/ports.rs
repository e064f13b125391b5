//! Listens on the first free port of a range.

use std::io::{self, ErrorKind};

use streamkeeper_dataflow::config::parse_ports;

/// Calls `listen` with each address of `HOST:PORTS` until a port is not in use.
pub(crate) fn listen_on_first_free<T>(bind: &str, listen: impl Fn(&str) -> io::Result<T>) -> io::Result<T> {
    let invalid = |reason: String| io::Error::new(ErrorKind::InvalidInput, reason);
    let (host, ports) = bind.rsplit_once(':').ok_or_else(|| invalid("expected HOST:PORT".into()))?;
    let mut outcome = Err(ErrorKind::AddrInUse.into());
    for port in parse_ports(ports).map_err(|error| invalid(error.into()))? {
        outcome = listen(&format!("{host}:{port}"));
        if !outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            break;
        }
    }
    outcome
}
