//! REST handlers that browse znodes and report the status of the ZooKeeper servers.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use streamkeeper_coordination::tree::look;
use streamkeeper_zookeeper::{Options, block_on, compare_digests, four_letter_word, read_digests};

use super::api::{ApiState, Reply, RestError, RestRequest};
use crate::sealed;

/// Timeout of a request to a server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of servers that are queried.
const MAX_SERVERS: usize = 16;

/// `GET /v1/streamkeeper/zookeeper?path=/jobs`: a znode of the cluster, its text without secrets, and its
/// children.
pub(super) fn znode(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let path = request.query("path").unwrap_or("/");
    let found = block_on(look(api.handle.cluster(), path))?;
    let text = found.data.and_then(|data| String::from_utf8(data).ok()).map(sealed::redact_document);
    Ok(json!({
        "path": found.path,
        "text": text,
        "bytes": found.bytes,
        "version": found.version,
        "czxid": found.czxid,
        "mzxid": found.mzxid,
        "mtime_ms": found.mtime_ms,
        "ephemeral_owner": found.ephemeral_owner,
        "children": found.children,
        "num_children": found.num_children,
    })
    .into())
}

/// `GET /v1/streamkeeper/zookeeper/ensemble`: each server's `srvr` status.
pub(super) fn ensemble(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let zookeeper = api.handle.cluster().zookeeper();
    let options = zookeeper.options();
    let addresses = options.addresses(MAX_SERVERS);
    let servers: Vec<Value> = addresses.iter().map(|address| server_status(address, options)).collect();
    let status = zookeeper.status();
    let session = format!("{:#x}", status.session_id);
    Ok(json!({
        "connected": status.state == streamkeeper_zookeeper::State::Connected,
        "session": session,
        "servers": servers,
        "replicas": replica_consistency(&addresses, options),
    })
    .into())
}

/// Checks replica consistency: counts the transactions whose digests match, among those that several servers
/// report.
fn replica_consistency(addresses: &[String], options: &Options) -> Value {
    let comparable = if addresses.len() > 1 { addresses } else { &[] };
    let digests = comparable.iter().filter_map(|address| {
        // Skip servers that are unreachable or do not support this command.
        read_digests(&send_command(address, "hash", options).ok()?)
    });
    let digests: Vec<_> = digests.collect();
    let compared = compare_digests(&digests);
    json!({ "servers": digests.len(), "compared": compared.zxids, "equal": compared.equal })
}

fn send_command(address: &str, word: &str, options: &Options) -> std::io::Result<String> {
    four_letter_word(address, word, REQUEST_TIMEOUT, options.security.tls.as_ref())
}

fn server_status(address: &str, options: &Options) -> Value {
    let start = Instant::now();
    let (response, error) = match send_command(address, "srvr", options) {
        Ok(response) if response.contains("Mode: ") => (response, None),
        Ok(_) => (
            String::new(),
            Some("the server does not respond to `srvr`: check 4lw.commands.whitelist".to_owned()),
        ),
        Err(error) => (String::new(), Some(error.to_string())),
    };

    let fields = parse_srvr(&response);
    json!({
        "address": address,
        "mode": fields.get("Mode"),
        "version": fields.get("Zookeeper version"),
        "zxid": fields.get("Zxid"),
        "connections": fields.get("Connections"),
        "znodes": fields.get("Node count"),
        "latency_ms": fields.get("Latency min/avg/max"),
        "took_ms": u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX),
        "error": error,
    })
}

/// Parses the `key: value` lines of a `srvr` response.
fn parse_srvr(response: &str) -> serde_json::Map<String, Value> {
    let lines = response.lines().filter_map(|line| line.split_once(": "));
    lines.map(|(name, value)| (name.to_owned(), Value::from(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn srvr_response_is_parsed_into_named_fields() {
        let fields = parse_srvr(
            "Zookeeper version: 3.8.0-1, built on x\nLatency min/avg/max: 0/0.5/3\nMode: leader\nNode count: 5\n",
        );
        assert_eq!((fields["Mode"].as_str(), fields["Node count"].as_str()), (Some("leader"), Some("5")));
        assert_eq!(fields["Latency min/avg/max"], "0/0.5/3");
    }
}
