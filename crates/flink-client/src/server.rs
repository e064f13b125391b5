//! Accepts the program's connections on a loopback port, and passes their requests to one thread.
//!
//! Invariant: no request is read before the peer has sent the token, which only the program's environment
//! contains. Other local users therefore cannot use this process's credentials.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use streamkeeper_diagnostics::warn;

use crate::protocol::{Request, RequestError, Response};

/// Maximum size of a request.
const MAX_REQUEST_BYTES: usize = 64 << 20;

/// Maximum number of open connections. A JVM needs one.
const MAX_CONNECTIONS: usize = 64;

/// How long a peer may take to send the token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before retrying a failed `accept`, for example when the process has run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The listening socket. It stays open until the process exits.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    pub(crate) token: Arc<str>,
    calls: Receiver<Call>,
}

/// A request that waits for its response.
pub(crate) struct Call {
    request: Request,
    reply: Sender<Response>,
}

impl Call {
    pub(crate) fn respond(self, execute: impl FnOnce(Request) -> Result<Response, RequestError>) {
        // Ignore a send error, which occurs only if the program has exited.
        let _ = self.reply.send(execute(self.request).unwrap_or_else(Response::from));
    }
}

impl Server {
    pub(crate) fn start() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let mut random = [0; 16];
        File::open("/dev/urandom")?.read_exact(&mut random)?;
        let token: Arc<str> = format!("{:032x}", u128::from_be_bytes(random)).into();
        let (sender, calls) = channel();
        let server = Self { address: listener.local_addr()?, token: Arc::clone(&token), calls };
        let accept = move || accept_connections(&listener, &token, &sender);
        std::thread::Builder::new().name("program-accept".into()).spawn(accept)?;
        Ok(server)
    }

    pub(crate) fn next_call(&self, timeout: Duration) -> Option<Call> {
        self.calls.recv_timeout(timeout).ok()
    }
}

fn accept_connections(listener: &TcpListener, token: &Arc<str>, calls: &Sender<Call>) {
    loop {
        let accepted = listener.accept().and_then(|(stream, _)| {
            // Count the connections by the token's references: each connection's thread holds one.
            if Arc::strong_count(token) > MAX_CONNECTIONS {
                return Err(io::Error::other("too many connections"));
            }
            let token = Arc::clone(token);
            let calls = calls.clone();
            let serve = move || {
                if let Err(error) = serve(&stream, &token, &calls) {
                    tracing::debug!("a connection of the program has ended: {error}");
                }
            };
            std::thread::Builder::new().name("program-requests".into()).spawn(serve)
        });
        if let Err(error) = accepted {
            warn!(Retry, "cannot accept a connection from the program: {error}");
            std::thread::sleep(ACCEPT_RETRY_DELAY);
        }
    }
}

fn serve(stream: &TcpStream, token: &str, calls: &Sender<Call>) -> io::Result<()> {
    let mut input = BufReader::new(stream);
    let mut output = BufWriter::new(stream);
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TOKEN_TIMEOUT))?;
    if !is_token(&read_frame(&mut input, token.len())?, token) {
        return Err(io::Error::other("the token is wrong"));
    }
    stream.set_read_timeout(None)?;
    loop {
        let response = match serde_json::from_slice(&read_frame(&mut input, MAX_REQUEST_BYTES)?) {
            Ok(request) => {
                let (reply, replied) = channel();
                calls.send(Call { request, reply }).map_err(|_| io::ErrorKind::BrokenPipe)?;
                replied.recv().map_err(io::Error::other)?
            }
            Err(error) => RequestError::from(format!(
                "cannot parse the program's request; check that streamkeeper-planner.jar belongs to this \
                 release: {error}"
            ))
            .into(),
        };
        write_frame(&mut output, response.json.to_string().as_bytes())?;
        write_frame(&mut output, &response.data)?;
        output.flush()?;
    }
}

/// Compares the received bytes with the token in constant time.
fn is_token(received: &[u8], token: &str) -> bool {
    received.len() == token.len() && received.iter().zip(token.bytes()).fold(0, |d, (a, b)| d | (a ^ b)) == 0
}

fn read_frame(input: &mut impl Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > max_bytes {
        return Err(io::Error::other(format!("a frame of {length} bytes exceeds the limit of {max_bytes}")));
    }
    let mut frame = vec![0; length];
    input.read_exact(&mut frame)?;
    Ok(frame)
}

fn write_frame(output: &mut impl Write, frame: &[u8]) -> io::Result<()> {
    output.write_all(&i32::try_from(frame.len()).map_err(io::Error::other)?.to_be_bytes())?;
    output.write_all(frame)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn send(server: &Server, token: &str, request: &str) -> TcpStream {
        let mut frames = Vec::new();
        write_frame(&mut frames, token.as_bytes()).unwrap();
        write_frame(&mut frames, request.as_bytes()).unwrap();
        let mut stream = TcpStream::connect(server.address).unwrap();
        stream.write_all(&frames).unwrap();
        stream
    }

    #[test]
    fn connection_without_the_token_is_rejected() {
        let server = Server::start().unwrap();
        for token in ["", &"0".repeat(32), &format!("{}0", server.token)] {
            assert!(read_frame(&mut send(&server, token, r#"{"op":"open"}"#), 100).is_err(), "{token}");
        }
        assert!(server.next_call(Duration::ZERO).is_none());

        let mut stream = send(&server, &server.token, r#"{"op":"open"}"#);
        server.next_call(Duration::from_secs(60)).unwrap().respond(|_| Ok(json!(7).into()));
        assert_eq!(read_frame(&mut stream, 100).unwrap(), b"7");

        let response = read_frame(&mut send(&server, &server.token, r#"{"op":"later"}"#), 1000).unwrap();
        assert!(String::from_utf8(response).unwrap().contains("belongs to this release"));
    }
}
