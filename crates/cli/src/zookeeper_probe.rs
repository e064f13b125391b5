//! Probes a ZooKeeper server for benchmarks and diagnostics: four-letter words and request latencies. The
//! znodes that it creates are ephemeral, and are deleted afterwards.

use std::io;
use std::time::{Duration, Instant};

use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Client, Create, Error, Options, Security, Tls};

/// Timeout of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of requests from which a latency is measured.
pub const SAMPLES: usize = 20;

/// The data that [`write_latencies`] writes.
const PAYLOAD: [u8; 16] = [b'x'; 16];

/// Opens a short-lived session on one of the servers.
pub fn connect(servers: &str, session_timeout: Duration) -> Result<Client, Error> {
    connect_by(servers, session_timeout, &Security::default())
}

/// Opens a short-lived session like [`connect`], with the TLS and authentication settings in `security`.
pub(crate) fn connect_by(
    servers: &str,
    session_timeout: Duration,
    security: &Security,
) -> Result<Client, Error> {
    let options = Options {
        timeout: session_timeout,
        connect_timeout: REQUEST_TIMEOUT,
        request_timeout: REQUEST_TIMEOUT,
        security: security.clone(),
        ..Options::default()
    };
    Client::connect_with(servers, options)
}

/// Sends a four-letter word and returns the server's response.
pub(crate) fn four_letter_word(server: &str, word: &str, tls: Option<&Tls>) -> io::Result<String> {
    streamkeeper_zookeeper::four_letter_word(server, word, REQUEST_TIMEOUT, tls)
}

/// The sorted latencies, in milliseconds, of [`SAMPLES`] sequential `setData` calls on an ephemeral znode
/// under `parent`.
pub fn write_latencies(client: &mut Client, parent: &str) -> Result<Vec<f64>, Error> {
    let path = scratch(client, parent)?;
    let measured = sample_latencies(|| client.set_data(&path, Some(&PAYLOAD), -1).map(drop));
    client.delete(&path, -1)?;
    measured
}

/// Measures sorted read latencies in milliseconds. Reads are served from memory, so the latency is the
/// network round trip.
pub fn read_latencies(client: &mut Client, path: &str) -> Result<Vec<f64>, Error> {
    sample_latencies(|| client.exists(path, false).map(drop))
}

/// Creates an ephemeral sequential znode and returns its path.
pub fn scratch(client: &mut Client, parent: &str) -> Result<String, Error> {
    let parent = if parent == "/" { "" } else { parent };
    let path = format!("{parent}/streamkeeper-probe-");
    client.create(&path, Some(&PAYLOAD), OPEN_ACL_UNSAFE.clone(), Create::EphemeralSequential)
}

fn sample_latencies(mut request: impl FnMut() -> Result<(), Error>) -> Result<Vec<f64>, Error> {
    let mut latencies = Vec::with_capacity(SAMPLES);
    for _ in 0..SAMPLES {
        let started_at = Instant::now();
        request()?;
        latencies.push(started_at.elapsed().as_secs_f64() * 1000.0);
    }
    latencies.sort_by(f64::total_cmp);
    Ok(latencies)
}

/// The median of sorted values, or 0 if there are none.
pub fn median(sorted: &[f64]) -> f64 {
    match (sorted.len() / 2, sorted.len() % 2) {
        (0, 0) => 0.0,
        (middle, 0) => f64::midpoint(sorted[middle - 1], sorted[middle]),
        (middle, _) => sorted[middle],
    }
}

/// The session timeout that a server grants: between 2 and 20 ticks, unless `minSessionTimeout` and
/// `maxSessionTimeout` override that.
pub fn negotiated(requested: Duration, tick: Duration) -> Duration {
    requested.clamp(tick * 2, tick * 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_empty_odd_and_even_lengths() {
        assert_eq!((median(&[]), median(&[3.0]), median(&[1.0, 2.0, 9.0])), (0.0, 3.0, 2.0));
        assert_eq!(median(&[1.0, 2.0, 4.0, 9.0]), 3.0);
    }

    #[test]
    fn session_timeouts_are_between_2_and_20_ticks() {
        let granted_ms =
            |requested| negotiated(Duration::from_millis(requested), Duration::from_secs(2)).as_millis();
        assert_eq!((granted_ms(100), granted_ms(10_000), granted_ms(60_000)), (4_000, 10_000, 40_000));
    }

    #[test]
    fn probing_a_server_leaves_it_unchanged() {
        use streamkeeper_keeper::server::{Keeper, ServerOptions};
        let keeper = Keeper::start(ServerOptions::default()).expect("keeper should start");
        let server = keeper.client_address().expect("keeper should have a client address").to_string();
        let mut client = connect(&server, Duration::from_secs(4)).expect("session should open");
        let writes = write_latencies(&mut client, "/").expect("write latencies should be measured");
        assert!(writes.len() == SAMPLES && writes.is_sorted());
        assert_eq!(
            read_latencies(&mut client, "/").expect("read latencies should be measured").len(),
            SAMPLES
        );
        assert_eq!(client.get_children("/", false).expect("znode children should be listed"), ["zookeeper"]);
        assert!(
            four_letter_word(&server, "srvr", None)
                .expect("server should respond")
                .starts_with("Zookeeper version:")
        );
    }
}
