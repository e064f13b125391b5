//! Warnings about ports that other machines can reach without TLS, or without credentials in a trusted network.
//! The process that opens a port logs the warning, and reports it on request.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use streamkeeper_cluster::config::HOSTS_SECRET;
use streamkeeper_cluster_common::process_warning::{ProcessRisk, ProcessWarning};
use streamkeeper_dataflow::config::{ZOOKEEPER_ACL, ZOOKEEPER_DIGEST};
use streamkeeper_diagnostics::{KnownFault, Limit, OptIn, WarningKind, relay_warning};
use streamkeeper_files::private::is_open_to_others;

/// Logs the warnings and returns them.
pub(crate) fn log_all(warnings: impl IntoIterator<Item = ProcessWarning>) -> Vec<ProcessWarning> {
    let warnings = Vec::from_iter(warnings);
    warnings.iter().for_each(|warning| relay_warning!("{}", warning.text));
    warnings
}

/// Whether the host name resolves only to loopback addresses.
pub(crate) fn is_loopback_host(host: &str) -> bool {
    (host.trim_matches(['[', ']']), 0)
        .to_socket_addrs()
        .is_ok_and(|mut addresses| addresses.all(|address| address.ip().is_loopback()))
}

/// The warning for a REST API that is exposed without TLS or authentication.
pub(crate) fn for_rest_api(address: SocketAddr, has_tls: bool, has_auth: bool) -> Option<ProcessWarning> {
    if address.ip().is_loopback() || has_tls && has_auth {
        return None;
    }
    let kind = if has_auth {
        WarningKind::Fault(KnownFault::UnencryptedLogin)
    } else {
        WarningKind::Chosen(OptIn::TrustedNetwork)
    };
    Some(ProcessRisk::Exposure.warning(
        kind,
        match has_auth {
            false => format!(
                "The REST API listens on {address} without authentication: anyone who can reach it can \
             run jobs with this process's privileges. See docs/security.md (Authentication) to set up \
             authentication."
            ),
            true => format!(
                "The REST API listens on {address} without TLS: anyone on the network path can read \
             passwords. See docs/security.md (TLS) to set up TLS."
            ),
        },
    ))
}

/// The warning for an internal port that is exposed without TLS.
pub(crate) fn for_internal_port(port: InternalPort, host: &str, has_tls: bool) -> Option<ProcessWarning> {
    if has_tls || is_loopback_host(host) {
        return None;
    }
    let (port_name, danger) = match port {
        InternalPort::Rpc => (
            "The JobManager's RPC port",
            "anyone who can reach it can obtain the jobs, including their passwords",
        ),
        InternalPort::Exchange => {
            ("The TaskManager's data port", "anyone who can reach it can read and inject the rows of jobs")
        }
    };
    Some(ProcessRisk::Exposure.warning(WarningKind::Chosen(OptIn::TrustedNetwork), format!(
        "{port_name} listens on {host} without TLS: {danger}. Set security.ssl.internal.enabled, and certificates (docs/security.md, Mutual TLS between processes)."
    )))
}

/// The warning for unprotected znodes in an external ZooKeeper, in a cluster that otherwise requires
/// authentication.
pub(crate) fn for_open_znodes(quorum: &str, is_open: bool) -> Option<ProcessWarning> {
    is_open.then(|| {
        ProcessRisk::Exposure.warning(
            WarningKind::Chosen(OptIn::ZnodeAcl),
            format!(
                "Users are configured, but anyone who can reach ZooKeeper at {quorum} can read and \
             change the cluster's znodes, including its jobs, without authentication. Set \
             {ZOOKEEPER_ACL}: creator, and {ZOOKEEPER_DIGEST} (docs/security.md, ZooKeeper authentication)."
            ),
        )
    })
}

/// A port for communication between the cluster's processes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum InternalPort {
    /// `jobmanager.rpc.port`.
    Rpc,
    /// `taskmanager.data.port`.
    Exchange,
}

/// The warning for data directories that other users can access. The process creates private directories, but
/// an existing directory keeps its permissions.
pub(crate) fn for_directories(paths: &[&Path]) -> Option<ProcessWarning> {
    let accessible = paths.iter().filter(|path| is_open_to_others(path));
    // Use absolute paths, so that the suggested command works from any directory.
    let mut accessible: Vec<PathBuf> = accessible.filter_map(|path| path.canonicalize().ok()).collect();
    accessible.sort_unstable();
    // Omit a directory if one of its ancestors is listed.
    accessible.dedup_by(|inner, outer| inner.starts_with(outer));

    let names: Vec<String> = accessible.iter().map(|path| path.display().to_string()).collect();
    (!names.is_empty()).then(|| {
        let names = names.join(" ");
        ProcessRisk::OpenDirectories.warning(
            WarningKind::Limit(Limit::ExternalChange),
            format!(
                "Other users of this machine can read this process's data: run chmod 700 {names} to \
             prevent that."
            ),
        )
    })
}

/// The warning for a keeper ensemble without a shared secret. `host` is this keeper's bind address.
pub(crate) fn for_ensemble(host: &str, has_secret: bool) -> Option<ProcessWarning> {
    (!has_secret && !is_loopback_host(host)).then(|| {
        ProcessRisk::Exposure.warning(
            WarningKind::Chosen(OptIn::TrustedNetwork),
            format!(
                "The keeper listens on {host} without authentication: other hosts can join the ensemble, \
             and change the cluster's znodes. Set {HOSTS_SECRET} to a file with the same secret on \
             all hosts (docs/security.md, Shared secret)."
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_externally_reachable_ports_cause_warnings() {
        let warning_for = |address: &str, has_tls, has_auth| {
            for_rest_api(address.parse().expect("address should be valid"), has_tls, has_auth)
        };
        assert_eq!(warning_for("127.0.0.1:8081", false, false), None);
        assert_eq!(warning_for("[::1]:8081", false, false), None);
        assert_eq!(warning_for("0.0.0.0:8081", true, true), None);
        assert!(
            warning_for("0.0.0.0:8081", true, false)
                .is_some_and(|warning| warning.text.contains("without authentication"))
        );
        assert!(
            warning_for("10.0.0.1:8081", false, true)
                .is_some_and(|warning| warning.text.contains("without TLS"))
        );

        for port in [InternalPort::Rpc, InternalPort::Exchange] {
            assert!(
                for_internal_port(port, "0.0.0.0", false)
                    .is_some_and(|warning| warning.text.contains("without TLS"))
            );
            assert_eq!(
                (for_internal_port(port, "::1", false), for_internal_port(port, "0.0.0.0", true)),
                (None, None)
            );
        }

        assert!(
            for_open_znodes("zk:2181", true)
                .is_some_and(|warning| warning.text.contains("client.acl: creator"))
        );
        assert!(
            for_ensemble("0.0.0.0", false).is_some()
                && for_ensemble("0.0.0.0", true).or(for_ensemble("127.0.0.3", false)).is_none()
        );
    }

    #[test]
    fn permissions_warning_lists_each_directory_once() {
        let usr = Path::new("/usr");
        assert_eq!(
            for_directories(&[Path::new("/usr/bin"), usr, Path::new("/none")]),
            for_directories(&[usr])
        );
        assert!(
            for_directories(&[usr]).is_some_and(|warning| warning.text.contains("chmod 700 /usr to prevent"))
        );
        let parent = tempfile::tempdir().expect("temp dir should be created");
        let private_dir = parent.path().join("closed");
        streamkeeper_files::private::create_dir_all(&private_dir).expect("directory should be created");
        assert_eq!(for_directories(&[&private_dir]), None);
    }
}
