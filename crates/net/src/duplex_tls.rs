//! A blocking TLS session that one thread reads while another writes.
//!
//! Invariant: no thread blocks on the network while it holds the session's lock, so a peer that does not read
//! cannot block this side's reader.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustls::Connection;

/// The size of one socket read, and the most plaintext that is encrypted at once: one TLS record.
const CHUNK_BYTES: usize = 16 << 10;

/// A handle to an established TLS session. A clone takes over the bytes that were received but not read, so
/// only one handle may read from then on.
#[derive(Debug, Clone)]
pub struct DuplexTls {
    connection: Arc<Mutex<Connection>>,
    /// The encrypted bytes for the socket. It is locked before `connection`, and until they are written, so that
    /// records are sent in encryption order.
    outgoing: Arc<Mutex<Vec<u8>>>,
    /// Encrypted bytes from the socket.
    incoming: Vec<u8>,
    /// The number of bytes in `incoming` that were passed to rustls.
    consumed: usize,
}

impl DuplexTls {
    /// Completes the handshake of a new connection.
    ///
    /// # Errors
    /// When the socket fails or times out, or either side rejects the other.
    pub fn handshake(mut socket: &TcpStream, mut connection: Connection) -> io::Result<Self> {
        while connection.is_handshaking() {
            connection.complete_io(&mut socket)?;
        }
        let connection = Arc::new(Mutex::new(connection));
        Ok(Self { connection, outgoing: Arc::default(), incoming: Vec::new(), consumed: 0 })
    }

    /// Locks the session, to inspect or close it.
    pub fn lock(&self) -> MutexGuard<'_, Connection> {
        self.connection.lock()
    }

    /// Reads plaintext, like [`Read::read`].
    ///
    /// # Errors
    /// When the socket fails, or with [`ErrorKind::InvalidData`] when the peer violates TLS.
    pub fn read(&mut self, mut socket: &TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.connection.lock().reader().read(bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            if self.consumed == self.incoming.len() {
                self.incoming.resize(CHUNK_BYTES, 0);
                let length = socket.read(&mut self.incoming);
                self.incoming.truncate(*length.as_ref().unwrap_or(&0));
                self.consumed = 0;
                if length? == 0 {
                    return Ok(0);
                }
            }
            // Return the plaintext before feeding more, because rustls limits the plaintext that it buffers.
            let mut connection = self.connection.lock();
            self.consumed += connection.read_tls(&mut &self.incoming[self.consumed..])?;
            connection
                .process_new_packets()
                .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        }
    }

    /// Encrypts and sends the first bytes, like [`Write::write`].
    ///
    /// # Errors
    /// When the socket fails.
    pub fn write(&self, mut socket: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let mut outgoing = self.outgoing.lock();
        outgoing.clear();

        let mut connection = self.connection.lock();
        connection.writer().write_all(chunk)?;
        while connection.wants_write() {
            connection.write_tls(&mut *outgoing)?;
        }
        drop(connection);

        socket.write_all(&outgoing)?;
        Ok(chunk.len())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rustls::pki_types::PrivatePkcs8KeyDer;
    use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};

    use super::*;

    fn client_and_server() -> (Connection, Connection) {
        let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let certificate = issued.cert.der().clone();
        let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();

        let provider = Arc::new(crate::crypto::provider());
        let client =
            ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
        let client = client.unwrap().with_root_certificates(roots).with_no_client_auth();
        let server = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let server = server.unwrap().with_no_client_auth().with_single_cert(vec![certificate], key.into());
        (
            ClientConnection::new(Arc::new(client), "localhost".try_into().unwrap()).unwrap().into(),
            ServerConnection::new(Arc::new(server.unwrap())).unwrap().into(),
        )
    }

    #[test]
    fn full_records_followed_by_small_ones_are_read_in_order() {
        let (client, server) = client_and_server();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client_socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server_socket, _) = listener.accept().unwrap();
        let record = |number: u8| vec![number; if number.is_multiple_of(2) { CHUNK_BYTES } else { 300 }];

        let mut received = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let tls = DuplexTls::handshake(&server_socket, server).unwrap();
                for record in (0..200).map(record) {
                    assert_eq!(tls.write(&server_socket, &record).unwrap(), record.len());
                }
                server_socket.shutdown(std::net::Shutdown::Write).unwrap();
            });

            let mut tls = DuplexTls::handshake(&client_socket, client).unwrap();
            let mut buffer = [0; 1000];
            while let length @ 1.. = tls.read(&client_socket, &mut buffer).unwrap() {
                received.extend_from_slice(&buffer[..length]);
            }
        });
        assert!(received.into_iter().eq((0..200).flat_map(record)));
    }
}
