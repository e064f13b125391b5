//! A test server whose only table reads `things.csv`, and a minimal wire-protocol client.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_dataflow::job::JobHandle;
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_postgres::{
    AuthMethod, CertificateDer, Cluster, Engine, Error, Limits, Server, ServerConfig, StatementOutput,
    Tables, of_coded, of_sql,
};
use streamkeeper_queryable::TableName;
use streamkeeper_sql::session::{PlannedJob, Session};
use streamkeeper_sql_parser::parser::parse_statement;
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_start::launch::launch;

const THINGS_DDL: &str = concat!(
    "CREATE TABLE things (id INT, name STRING, n INT, big BIGINT, price DECIMAL(10, 2), x DOUBLE, ok BOOLEAN, `day` DATE, `at` TIMESTAMP(3), note STRING) ",
    "WITH ('connector' = 'filesystem', 'format' = 'csv', 'csv.null-literal' = '', 'path' = '",
    env!("CARGO_MANIFEST_DIR"),
    "/tests/it/things.csv')"
);

struct LocalCluster;

impl Cluster for LocalCluster {
    fn tls(&self) -> Option<Arc<ServerConfig>> {
        None
    }

    fn login(&self, user: &str, _: Option<&CertificateDer<'_>>) -> AuthMethod {
        AuthMethod::Trusted(user.to_owned())
    }

    fn refused(&self, _: &str, _: SocketAddr) {}

    fn open(&self, _: &str, _: SocketAddr) -> Result<Box<dyn Engine>, Error> {
        let mut engine = LocalEngine(Session::new(streamkeeper_sql::config::new()), None);
        engine.execute(THINGS_DDL, &|| Ok(()))?;
        Ok(Box::new(engine))
    }
}

struct LocalEngine(Session, Option<Arc<Tables>>);

impl Engine for LocalEngine {
    fn tables(&mut self) -> Result<Arc<Tables>, Error> {
        Ok(self.1.get_or_insert_with(|| Arc::new(Tables::of(&self.0))).clone())
    }

    fn session(&mut self) -> &mut Session {
        &mut self.0
    }

    fn with_tables(&mut self, work: &mut dyn FnMut(&mut Session)) -> Result<(), Error> {
        work(&mut self.0);
        Ok(())
    }

    fn start(&mut self, job: PlannedJob) -> Result<JobHandle, Error> {
        let mut settings = self.0.config().job();
        settings.restart = RestartStrategy::None;
        launch(job.graph, "query", &settings, None, Arc::default()).map_err(|error| of_coded("XX000", error))
    }

    fn execute(
        &mut self,
        statement: &str,
        _: &dyn Fn() -> Result<(), Error>,
    ) -> Result<StatementOutput, Error> {
        self.1 = None;
        let done = bounded(|| self.0.execute(&parse_statement(statement)?.node).map(drop));
        done.and_then(|done| done).map(|()| StatementOutput::default()).map_err(|refused| of_sql(&refused))
    }

    fn size(&self, _: &TableName) -> Option<(u64, u64)> {
        None
    }
}

pub(crate) fn server(connections: usize, queries: usize) -> Server {
    Server::start(
        TcpListener::bind("127.0.0.1:0").unwrap(),
        Arc::new(LocalCluster),
        Limits { connections, queries },
    )
    .unwrap()
}

pub(crate) struct Client {
    stream: TcpStream,
    /// The key for cancel requests.
    pub(crate) key: Vec<u8>,
}

fn read_integer(bytes: &mut &[u8], width: usize) -> usize {
    bytes.split_off(..width).unwrap().iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}

fn read_string(bytes: &mut &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap();
    String::from_utf8(bytes.split_off(..=end).unwrap()[..end].to_vec()).unwrap()
}

impl Client {
    /// Connects, and sends `packet` as the startup packet.
    pub(crate) fn with_startup_packet(server: &Server, packet: &[u8]) -> Self {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.write_all(&[&(packet.len() as u32 + 4).to_be_bytes(), packet].concat()).unwrap();
        Self { stream, key: Vec::new() }
    }

    pub(crate) fn connect(server: &Server) -> Self {
        Self::with_startup_packet(server, b"\0\x03\0\0user\0me\0TimeZone\0Europe/Berlin\0\0")
    }

    pub(crate) fn new(server: &Server) -> Self {
        let mut client = Self::connect(server);
        assert_eq!(client.read_responses(), [""; 0]);
        client
    }

    pub(crate) fn send(&mut self, kind: u8, body: &[u8]) {
        self.stream.write_all(&[&[kind][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()).unwrap();
    }

    /// Reads responses until the server is ready or disconnects. Returns a line for the column names, each
    /// row and each error. Binary values are in hexadecimal.
    pub(crate) fn read_responses(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut header = [0; 5];
        let mut is_binary = false;
        while self.stream.read_exact(&mut header).is_ok() {
            let mut body = vec![0; read_integer(&mut &header[1..], 4) - 4];
            self.stream.read_exact(&mut body).unwrap();
            let rest = &mut &body[..];
            let mut cells = |cell: &mut dyn FnMut(&mut &[u8]) -> String| {
                (0..read_integer(rest, 2)).map(|_| cell(rest)).collect::<Vec<_>>().join("|")
            };
            match header[0] {
                b'Z' => break,
                b'K' => self.key.clone_from(&body),
                b's' => lines.push("…".to_owned()),
                b't' => lines.push(cells(&mut |rest| read_integer(rest, 4).to_string())),
                b'T' => lines.push(cells(&mut |rest| {
                    let name = read_string(rest);
                    is_binary = rest.split_off(..18).unwrap()[17] == 1;
                    name
                })),
                b'D' => lines.push(cells(&mut |rest| match read_integer(rest, 4) {
                    0xffff_ffff => "∅".to_owned(),
                    length if is_binary => {
                        rest.split_off(..length).unwrap().iter().map(|byte| format!("{byte:02x}")).collect()
                    }
                    length => String::from_utf8(rest.split_off(..length).unwrap().to_vec()).unwrap(),
                })),
                b'E' => lines.push(format!(
                    "ERROR {}",
                    &[read_string(rest), read_string(rest), read_string(rest)][2][1..]
                )),
                _ => {}
            }
        }
        lines
    }

    pub(crate) fn query(&mut self, text: &str) -> Vec<String> {
        self.send(b'Q', format!("{text}\0").as_bytes());
        self.read_responses()
    }

    pub(crate) fn parse(&mut self, name: &str, text: &str) {
        self.send(b'P', format!("{name}\0{text}\0\0\0").as_bytes());
    }

    /// Sends Bind, Describe and Execute for a prepared statement. `is_binary` selects the format of all
    /// parameters and results.
    pub(crate) fn execute(&mut self, name: &str, values: &[Option<&[u8]>], is_binary: bool, max_rows: u32) {
        let mut body =
            [format!("\0{name}\0").as_bytes(), &[0, 1, 0, is_binary.into(), 0, values.len() as u8]].concat();
        for value in values {
            body.extend(
                value
                    .map_or(u32::MAX, |value| value.len() as u32)
                    .to_be_bytes()
                    .iter()
                    .chain(value.unwrap_or_default()),
            );
        }
        self.send(b'B', &[&body[..], &[0, 1, 0, is_binary.into()]].concat());
        self.send(b'D', b"P\0");
        self.send(b'E', &[&[0][..], &max_rows.to_be_bytes()].concat());
    }

    pub(crate) fn sync(&mut self) -> Vec<String> {
        self.send(b'S', b"");
        self.read_responses()
    }
}
