//! Sends four-letter words, the unauthenticated monitoring commands outside the client protocol.

use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use streamkeeper_net::stream::{Stream, connect};
use streamkeeper_zk_client::client::Tls;

/// Maximum size of a response that is read, in bytes.
const MAX_RESPONSE_BYTES: u64 = 256 << 10;

/// The answer to a word such as `srvr` of the server at `host:port`, each step of which may take `patience`. Blocks. A word that is not on the
/// server's list is answered by a sentence that says so.
///
/// # Errors
/// When no address of the server can be reached, or it does not answer in time.
pub fn four_letter_word(server: &str, word: &str, patience: Duration) -> io::Result<String> {
    four_letter_word_by(server, word, patience, None)
}

/// The same from a port with TLS, if there is one.
///
/// # Errors
/// As [`four_letter_word`], and when the two do not come to terms.
pub fn four_letter_word_by(
    server: &str,
    word: &str,
    patience: Duration,
    tls: Option<&Tls>,
) -> io::Result<String> {
    let socket = connect(server, patience)?;
    socket.set_read_timeout(Some(patience))?;
    socket.set_write_timeout(Some(patience))?;
    let mut stream = match tls {
        Some(tls) => tls.begin(socket, server)?,
        None => Stream::Plain(socket),
    };
    stream.write_all(word.as_bytes())?;
    stream.flush()?;
    let mut answer = Vec::new();
    match stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut answer) {
        // Apache's server ends the connection without a goodbye of TLS.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof && !answer.is_empty() => {}
        read => drop(read?),
    }
    Ok(String::from_utf8_lossy(&answer).into_owned())
}
