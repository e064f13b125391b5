//! Sends four-letter words, the unauthenticated monitoring commands outside the client protocol.

use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use streamkeeper_net::stream::{Stream, connect};
use streamkeeper_zk_client::client::Tls;

/// Maximum size of a response that is read, in bytes.
const MAX_RESPONSE_BYTES: u64 = 256 << 10;

/// Sends a four-letter word such as `srvr` to the server at `host:port`, and blocks for the response. Each
/// step may take up to `timeout`. A word that is not whitelisted gets a response that says so.
///
/// # Errors
/// When no address of the server can be reached, it does not answer in time, or the TLS handshake fails.
pub fn four_letter_word(
    server: &str,
    word: &str,
    timeout: Duration,
    tls: Option<&Tls>,
) -> io::Result<String> {
    let socket = connect(server, timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    let mut stream = match tls {
        Some(tls) => tls.begin(socket, server)?,
        None => Stream::Plain(socket),
    };

    stream.write_all(word.as_bytes())?;
    stream.flush()?;

    let mut response = Vec::new();
    match stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response) {
        // Accept an unexpected EOF after a response, because Apache's server sends no TLS `close_notify`.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof && !response.is_empty() => {}
        read => drop(read?),
    }
    Ok(String::from_utf8_lossy(&response).into_owned())
}
