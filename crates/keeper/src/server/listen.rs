//! Binds the client ports, and sets the socket options of client connections.

use std::net::SocketAddr;

use mio::net::TcpListener;
use mio::{Interest, Registry, Token};
use streamkeeper_diagnostics::warn;

use super::ServerError;
use crate::config::ListenAddress;

/// Listens on the first of `addresses` that can be bound. Returns `None` if the list is empty.
pub(super) fn listen(
    addresses: &[SocketAddr],
    backlog: Option<u32>,
) -> Result<Option<TcpListener>, ServerError> {
    let mut failure = None;
    for &address in addresses {
        match TcpListener::bind(address)
            .and_then(|listener| set_backlog(&listener, backlog).map(|()| listener))
        {
            Ok(listener) => return Ok(Some(listener)),
            Err(source) => failure = Some(ServerError::Listen { address, source }),
        }
    }
    failure.map_or(Ok(None), Err)
}

/// Moves a listener to a new address, or leaves it on the old one if that fails. Existing connections stay
/// open.
pub(super) fn rebind(
    listener: &mut Option<TcpListener>,
    new_address: &ListenAddress,
    backlog: Option<u32>,
    registry: &Registry,
    token: Token,
) -> Result<(), ServerError> {
    let resolve =
        |source| ServerError::Resolve { host: new_address.host.clone().unwrap_or_default(), source };
    let addresses = new_address.resolve().map_err(resolve)?;
    let old_address = listener.as_ref().and_then(|listener| listener.local_addr().ok());

    // Close the old listener first, because the addresses may overlap.
    *listener = None;
    let result = listen(&addresses, backlog);
    let (bound, result) = match result {
        Ok(bound) => (bound, Ok(())),
        Err(error) => (listen(old_address.as_slice(), backlog)?, Err(error)),
    };

    *listener = bound;
    if let Some(listener) = listener {
        registry
            .register(listener, token, Interest::READABLE)
            .map_err(|source| ServerError::System { doing: "wait for clients", source })?;
    }
    result
}

/// Sets the accept backlog, by calling `listen` again on the listening socket.
#[cfg(unix)]
fn set_backlog(listener: &TcpListener, backlog: Option<u32>) -> std::io::Result<()> {
    let Some(backlog) = backlog else { return Ok(()) };
    Ok(rustix::net::listen(listener, i32::try_from(backlog).unwrap_or(i32::MAX))?)
}

#[cfg(not(unix))]
fn set_backlog(_: &TcpListener, _: Option<u32>) -> std::io::Result<()> {
    Ok(())
}

/// Enables TCP keep-alive.
pub(super) fn keep_alive(stream: &mio::net::TcpStream) {
    #[cfg(unix)]
    if let Err(error) = rustix::net::sockopt::set_socket_keepalive(stream, true) {
        warn!(NoEffect, %error, "cannot set clientTcpKeepAlive on a client's socket");
    }
    #[cfg(not(unix))]
    let _ = stream;
}
