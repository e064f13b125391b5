//! `streamkeeper keeper`: runs a ZooKeeper-compatible server.

use std::io::{ErrorKind, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use streamkeeper_diagnostics::{Limit, OptIn, Warning, WarningKind, relay_warning};
use streamkeeper_files::private;
use streamkeeper_keeper::config::{Config, Ensemble};
use streamkeeper_keeper::server::Keeper;

use crate::Failure;

/// The arguments of `streamkeeper keeper`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  streamkeeper keeper --data-dir data --client-port 2181
  streamkeeper keeper --config /etc/zookeeper/conf/zoo.cfg
  streamkeeper keeper --config zoo.cfg --set tickTime=500 --set 4lw.commands.whitelist=*

All keys in the ZooKeeper Administrator's Guide are recognized, in zoo.cfg and with --set. Keys that do \
not apply cause one warning. Run `streamkeeper config keys` to list them with their defaults.

Data directories are compatible with Apache ZooKeeper 3.5 to 3.9, in both directions. Logs go to standard \
error; STREAMKEEPER_LOG sets the level (info). SIGTERM and SIGINT shut the server down gracefully.")]
pub(crate) struct KeeperArgs {
    /// The zoo.cfg file to read.
    #[arg(short, long, value_name = "FILE", required_unless_present = "data_dir")]
    config: Option<PathBuf>,
    /// The directory for snapshots and transaction logs. Short for --set dataDir=DIR.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// This server's ID among the server.N lines, if the data directory has no myid file yet.
    #[arg(long, value_name = "N", requires = "data_dir")]
    my_id: Option<u8>,
    /// The client port; 2181 without --config. Short for --set clientPort=PORT.
    #[arg(long, value_name = "PORT")]
    client_port: Option<u16>,
    /// The address to listen on for clients; 127.0.0.1 without --config. Short for --set
    /// clientPortAddress=HOST.
    #[arg(long, value_name = "HOST")]
    listen: Option<String>,
    /// The AdminServer's port. Without --config, the AdminServer runs only if this is given. Short for --set
    /// admin.serverPort=PORT.
    #[arg(long, value_name = "PORT")]
    admin_port: Option<u16>,
    /// Set a configuration key, overriding the file. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// Runs the server until a termination signal arrives.
pub(crate) fn run(args: &KeeperArgs) -> Result<(), Failure> {
    let pairs = config_entries(args)?;
    if let (Some(id), Some(directory)) = (args.my_id, &args.data_dir) {
        write_server_id(id, directory)?;
    }
    let (mut config, warnings) =
        Config::from_sources(args.config.as_deref(), pairs).map_err(Failure::usage)?;
    if args.config.is_none() {
        default_to_loopback(&mut config);
    }
    if let Some(path) = config.written.get("java.security.krb5.conf") {
        crate::krb5_conf::apply(path)?;
    }
    for warning in &warnings {
        relay_warning!("{warning}");
    }

    // Ignore a read error: the file was just parsed, and only the admin server needs its raw text.
    let text = args
        .config
        .as_ref()
        .and_then(|path| streamkeeper_text::read_file(path, u64::MAX).ok())
        .unwrap_or_default();
    let keeper = Keeper::from_config(&config, &text).map_err(Failure::job)?;
    exposure_warnings(&keeper, &config).iter().for_each(|warning| relay_warning!("{warning}"));

    let core = keeper.core().clone();
    streamkeeper_node::signals::on_end(move || core.stop())
        .map_err(|error| Failure::job(format!("cannot install signal handlers: {error}")))?;

    let mut out = std::io::stdout();
    // Ignore a closed standard output.
    let _ = writeln!(out, "{}", banner(&keeper, &config));
    let _ = out.flush();
    keeper.wait().map_err(Failure::job)
}

/// Restricts each listener without a configured address to loopback. Only a `zoo.cfg` gets Apache's default
/// of all addresses.
fn default_to_loopback(config: &mut Config) {
    let (http_metrics, https_metrics) = match &mut config.metrics {
        Some(metrics) => (metrics.listen.as_mut(), metrics.https.as_mut().map(|(listen, _)| listen)),
        None => (None, None),
    };
    let listeners = [
        ("clientPortAddress", config.client.as_mut()),
        ("secureClientPortAddress", config.secure_client.as_mut()),
        ("metricsProvider.httpHost", http_metrics),
        ("metricsProvider.httpHost", https_metrics),
    ];
    for (host_key, listener) in listeners {
        let is_configured = config.written.keys().any(|key| key.trim_start_matches("zookeeper.") == host_key);
        if !is_configured && let Some(listener) = listener {
            listener.host = Some("127.0.0.1".to_owned());
        }
    }
}

/// Writes `myid` unless it exists. The id must not change, because the directory's data belongs to that
/// server.
fn write_server_id(id: u8, directory: &Path) -> Result<(), Failure> {
    let path = directory.join("myid");
    let stored_id = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(read.map_err(|e| Failure::usage(format!("cannot read {}: {e}", path.display())))?),
    };
    match stored_id {
        Some(stored_id) if stored_id.trim() == id.to_string() => Ok(()),
        Some(stored_id) => Err(Failure::usage(format!(
            "--my-id {id}: {} belongs to server {}; use that id, or another directory",
            directory.display(),
            stored_id.trim()
        ))),
        None => private::create_dir_all(directory)
            .and_then(|()| private::write(&path, format!("{id}\n").as_bytes()))
            .map_err(|e| Failure::job(format!("cannot write {}: {e}", path.display()))),
    }
}

/// One warning for each unprotected port that other machines can reach.
fn exposure_warnings(keeper: &Keeper, config: &Config) -> Vec<Warning> {
    let exposed = |address: Option<SocketAddr>| address.filter(|address| !address.ip().is_loopback());
    let metrics = exposed(keeper.metrics_address().or(keeper.secure_metrics_address())).map(|address| {
        WarningKind::Chosen(OptIn::MetricsProvider).warning(format_args!(
            "the metrics on {address} require no authentication: anyone who can reach the port sees the \
             server's status and client names"
        ))
    });
    let admin = exposed(keeper.admin_address()).map(|address| {
        WarningKind::Chosen(OptIn::AdminServerAddress).warning(format_args!(
            "the admin server on {address} exposes the server's status, configuration and clients to \
             anyone who can reach it; set admin.serverAddress=127.0.0.1 to restrict it to this \
             machine"
        ))
    });

    let authenticates_peers = |ensemble: &Ensemble| {
        ensemble.tls.as_ref().is_some_and(|tls| tls.dials && !tls.port_unification)
            || ensemble.sasl.as_ref().is_some_and(|sasl| sasl.required)
    };
    let is_local = |ensemble: &Ensemble| {
        let member = ensemble.members.get(ensemble.id);
        let is_loopback =
            |host: &str| host.parse().map_or(host == "localhost", |ip: IpAddr| ip.is_loopback());
        member.is_some_and(|member| member.addresses.iter().all(|address| is_loopback(&address.host)))
    };
    let exposed_ensemble =
        config.ensemble.as_ref().filter(|ensemble| !authenticates_peers(ensemble) && !is_local(ensemble));
    let quorum = exposed_ensemble.map(|_| {
        WarningKind::Limit(Limit::ZooKeeperAccess).warning(
            "the quorum and election ports accept any peer as a server: let only the other servers reach \
             them, or set sslQuorum or quorum.auth.enableSasl",
        )
    });

    let clients = keeper.client_address().and_then(|address| client_port_warning(address, config));
    clients.into_iter().chain(admin).chain(metrics).chain(quorum).collect()
}

/// The warning for a client port that is exposed without authentication.
fn client_port_warning(address: SocketAddr, config: &Config) -> Option<Warning> {
    let is_open = !address.ip().is_loopback() && config.security.enforced_schemes.is_empty();
    if !is_open {
        return None;
    }

    Some(WarningKind::Limit(Limit::ZooKeeperAccess).warning(format_args!(
        "clients on {address} need no authentication: anyone who can reach the port can read and \
         change all znodes without ACLs. Restrict access to the port, or set \
         enforce.auth.enabled and enforce.auth.schemes"
    )))
}

fn banner(keeper: &Keeper, config: &Config) -> String {
    let mut banner = format!("keeper: data in {}", config.data_dir.display());
    if let Some(address) = keeper.client_address() {
        banner += &format!("; clients on {address}");
    }
    if let Some(address) = keeper.secure_client_address() {
        banner += &format!("; clients over TLS on {address}");
    }
    if let Some(address) = keeper.admin_address() {
        let https = config.admin.as_ref().is_some_and(|admin| admin.https.is_some());
        banner += &format!("; admin on {}://{address}/commands", if https { "https" } else { "http" });
    }
    if let Some(address) = keeper.metrics_address() {
        banner += &format!("; metrics on http://{address}/metrics");
    }
    if let Some(address) = keeper.secure_metrics_address() {
        banner += &format!("; metrics on https://{address}/metrics");
    }
    banner
}

/// Converts the command-line flags to configuration entries.
fn config_entries(args: &KeeperArgs) -> Result<Vec<(String, String)>, Failure> {
    let mut pairs = Vec::new();
    let mut set = |key: &str, value: String| pairs.push((key.to_owned(), value));
    if args.config.is_none() {
        set("clientPort", args.client_port.unwrap_or(2181).to_string());
        set("admin.enableServer", args.admin_port.is_some().to_string());
    } else if let Some(port) = args.client_port {
        set("clientPort", port.to_string());
    }
    if let Some(directory) = &args.data_dir {
        set("dataDir", directory.display().to_string());
    }
    if let Some(host) = &args.listen {
        set("clientPortAddress", host.clone());
    }
    if let Some(port) = args.admin_port {
        set("admin.serverPort", port.to_string());
    }

    for pair in &args.set {
        let (key, value) = pair
            .split_once('=')
            .ok_or_else(|| Failure::usage(format!("--set {pair}: expected --set KEY=VALUE")))?;
        set(key, value.to_owned());
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listeners_without_an_address_default_to_loopback() {
        let hosts = |pairs: &[(&str, &str)]| {
            let provider = ("metricsProvider.className", "org.apache.zookeeper.PrometheusMetricsProvider");
            let common = [("dataDir", "data"), ("clientPort", "2181"), provider];
            let (mut config, _) = Config::from_pairs([&common, pairs].concat()).unwrap();
            default_to_loopback(&mut config);
            let listeners = [
                config.client.unwrap(),
                config.admin.unwrap().listen,
                config.metrics.unwrap().listen.unwrap(),
            ];
            listeners.map(|listener| listener.host.unwrap())
        };
        assert_eq!(hosts(&[]), ["127.0.0.1"; 3]);
        let configured = [("clientPortAddress", "a"), ("zookeeper.admin.serverAddress", "0.0.0.0")];
        assert_eq!(hosts(&configured), ["a", "0.0.0.0", "127.0.0.1"]);
    }
}
