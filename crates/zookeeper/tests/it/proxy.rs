//! A proxy between a client and a server, which records the client's packets and injects faults.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use streamkeeper_test_rounds::Random;
use streamkeeper_zk_client::jute::{Reader, Write as _};
use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zk_client::proto::{ConnectRequest, RequestHeader};

/// An opcode that no server implements.
const UNKNOWN_OP: i32 = 999;

/// The faults to inject, and the packets seen so far.
#[derive(Default)]
pub(crate) struct ProxyState {
    /// Discards all packets, and leaves the connections open.
    pub(crate) is_silent: bool,
    /// Closes new connections immediately.
    pub(crate) refuses: bool,
    /// Makes the server respond to `addWatch` like one before ZooKeeper 3.6.
    pub(crate) lacks_add_watch: bool,
    /// Marks the server as read-only in its connect responses.
    pub(crate) claims_read_only: bool,
    /// Cuts connections at a random byte of a random packet.
    pub(crate) random_cuts: Option<Random>,
    /// The last seen zxid of each connect request.
    pub(crate) connect_zxids: Vec<i64>,
    pub(crate) requests: Vec<RequestHeader>,
    sockets: Vec<TcpStream>,
}

/// Forwards connections to a server until the test ends.
#[derive(Clone)]
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
}

#[derive(Clone, Copy)]
enum Sender {
    Client,
    Server,
}

impl Proxy {
    pub(crate) fn new(server: SocketAddr) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let proxy = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        let acceptor = proxy.clone();
        std::thread::spawn(move || {
            for client in listener.incoming() {
                if !acceptor.state().refuses
                    && let Ok(server) = TcpStream::connect(server)
                {
                    let client = client.unwrap();
                    acceptor.state().sockets.push(client.try_clone().unwrap());
                    acceptor.spawn_forwarder(Sender::Client, &client, &server);
                    acceptor.spawn_forwarder(Sender::Server, &server, &client);
                }
            }
        });
        proxy
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, ProxyState> {
        self.state.lock().unwrap()
    }

    /// Closes all open connections.
    pub(crate) fn cut(&self) {
        for socket in self.state().sockets.drain(..) {
            // The connection may be closed already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    fn spawn_forwarder(&self, sender: Sender, from: &TcpStream, to: &TcpStream) {
        let proxy = self.clone();
        let mut from = from.try_clone().unwrap();
        let mut to = to.try_clone().unwrap();
        to.set_nodelay(true).unwrap();
        std::thread::spawn(move || {
            // Forwarding ends with an error when either side closes. Closing both stops the other direction.
            let _ = proxy.forward(sender, &mut from, &mut to);
            let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
            proxy.state().sockets.retain(|socket| socket.peer_addr().is_ok());
        });
    }

    fn forward(&self, sender: Sender, from: &mut TcpStream, to: &mut TcpStream) -> io::Result<()> {
        let mut is_first = true;
        loop {
            let mut length = [0; 4];
            from.read_exact(&mut length)?;
            let mut frame = vec![0; u32::from_be_bytes(length) as usize];
            from.read_exact(&mut frame)?;

            let mut state = self.state();
            state.inspect(sender, std::mem::take(&mut is_first), &mut frame);
            if state.is_silent {
                continue;
            }
            let mut bytes = Vec::new();
            bytes.buffer(Some(&frame));
            let random = state.random_cuts.as_mut();
            let cut_at = random.and_then(|random| random.one_in(60).then(|| random.below(bytes.len() + 1)));
            drop(state);

            match cut_at {
                Some(cut_at) => return to.write_all(&bytes[..cut_at]),
                None => to.write_all(&bytes)?,
            }
        }
    }
}

impl ProxyState {
    /// Records a packet, and rewrites it as the faults require.
    fn inspect(&mut self, sender: Sender, is_first: bool, frame: &mut [u8]) {
        match (sender, is_first) {
            (Sender::Client, true) => {
                let request = ConnectRequest::read(&mut Reader::new(frame)).unwrap();
                assert_eq!(request.read_only, Some(false));
                self.connect_zxids.push(request.last_zxid_seen);
            }
            (Sender::Client, false) => {
                let header = RequestHeader::read(&mut Reader::new(frame)).unwrap();
                if header.op == op::ADD_WATCH && self.lacks_add_watch {
                    frame[4..8].copy_from_slice(&UNKNOWN_OP.to_be_bytes());
                }
                self.requests.push(header);
            }
            (Sender::Server, true) if self.claims_read_only => *frame.last_mut().unwrap() = 1,
            (Sender::Server, _) => {}
        }
    }
}
