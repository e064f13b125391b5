//! TCP connections to databases, and their upgrade to TLS.

use std::io::{self, ErrorKind};
use std::net::{Shutdown, TcpStream};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::api::interrupt::{self, AbortHook};
use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_net::liveness::{ACK_TIMEOUT, set_ack_timeout};
use streamkeeper_net::stream::{self, Stream};

use super::DatabaseError;
use streamkeeper_tls::client_settings::TlsClientSettings;

/// Connects with `timeout` as the connect, read and write timeout.
pub(crate) fn connect(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let socket = stream::connect(&format!("{host}:{port}"), timeout)
        .map_err(|e| io::Error::new(e.kind(), format!("cannot connect to {host}:{port}: {e}")))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    Ok(socket)
}

/// How long the server may take to accept the cancellation of a statement.
pub(crate) const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// Closes the connection if the current task is cancelled while it hangs in a statement. `cancel_statement` runs
/// first, because a server that waits for a lock would execute the statement later, over newer rows.
pub(crate) fn abort_on_cancellation(
    socket: &TcpStream,
    cancel_statement: impl Fn() -> Result<(), DatabaseError> + Send + Sync + 'static,
) -> io::Result<Option<(AbortHandle, AbortHook)>> {
    let socket = socket.try_clone()?;
    let handle = AbortHandle(AssertUnwindSafe(Arc::new(move || {
        if let Err(error) = cancel_statement() {
            notice::warn(
                WarningKind::Retry,
                format_args!("cannot cancel the statement of a cancelled task: {}", error.message),
            );
            if error.code.is_some() {
                // The server has refused, so the statement still runs. The task must wait for it.
                return;
            }
        }
        // The shutdown fails only if the connection is closed already.
        let _ = socket.shutdown(Shutdown::Both);
    })));
    Ok(handle.register().map(|hook| (handle, hook)))
}

/// Aborts the current statement of a connection, and closes the connection.
pub struct AbortHandle(AssertUnwindSafe<Arc<dyn Fn() + Send + Sync>>);

impl AbortHandle {
    /// Aborts the connection if the current task is cancelled while the result exists.
    #[must_use]
    pub fn register(&self) -> Option<AbortHook> {
        let abort = Arc::clone(&self.0);
        interrupt::abort_on_cancellation(move || abort())
    }
}

/// The largest request that is assumed to fit into the server's socket receive buffer.
const MAX_BUFFERED_REQUEST_BYTES: usize = 48 << 10;

/// Counts the bytes of the current request, and disables the socket's [`ACK_TIMEOUT`] during a large request.
/// PostgreSQL stops reading while it waits for a lock, and the timeout cannot distinguish that from a dropped
/// connection.
#[derive(Default)]
pub(crate) struct RequestSize(usize);

impl RequestSize {
    /// Counts bytes that are about to be sent.
    pub(crate) fn add(&mut self, bytes: usize, socket: &TcpStream) {
        let was_small = self.0 <= MAX_BUFFERED_REQUEST_BYTES;
        self.0 = self.0.saturating_add(bytes);
        if was_small && self.0 > MAX_BUFFERED_REQUEST_BYTES {
            set_ack_timeout(socket, None);
        }
    }

    /// Resets the count and restores the timeout, once the server has read the request.
    #[inline]
    pub(crate) fn reset(&mut self, socket: &TcpStream) {
        if std::mem::take(&mut self.0) > MAX_BUFFERED_REQUEST_BYTES {
            set_ack_timeout(socket, Some(ACK_TIMEOUT));
        }
    }
}

/// Performs the TLS handshake on a TCP connection.
pub(crate) fn upgrade_to_tls(
    socket: TcpStream,
    host: &str,
    tls_settings: &TlsClientSettings,
) -> Result<Stream, DatabaseError> {
    let config = tls_settings.config().map_err(DatabaseError::settings)?;
    Stream::secure(socket, host, Arc::new(config)).map_err(|e| match e.kind() {
        ErrorKind::InvalidData | ErrorKind::InvalidInput => {
            DatabaseError::settings(format!("TLS handshake with {host} failed: {e}"))
        }
        _ => DatabaseError::lost(&e),
    })
}
