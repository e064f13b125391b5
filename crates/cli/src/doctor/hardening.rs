//! `streamkeeper doctor --security`: evaluates the checklist in docs/security.md (Hardening). Its only I/O is
//! reading the permissions of local directories.

use std::path::Path;

use serde_json::json;
use streamkeeper_cluster::has_plain_passwords;
use streamkeeper_cluster_common::process_warning::ProcessRisk;
use streamkeeper_dataflow::checkpoint::location::without_scheme;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::private::is_open_to_others;

use super::facts::{ClusterFacts, Facts, JobManagerFacts, ServerFacts, host};
use crate::output::numbers::count_with_noun;

/// The result of one checklist item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CheckStatus {
    Ok,
    NotOk,
    Unknown,
}

impl CheckStatus {
    fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::NotOk => "not ok",
            Self::Unknown => "unknown",
        }
    }

    /// The value of `state` in the JSON output. It must not change, because scripts depend on it.
    fn json_value(self) -> &'static str {
        if self == Self::Unknown { "cannot be told" } else { self.name() }
    }
}

/// One item of the hardening checklist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChecklistItem {
    state: CheckStatus,
    /// The item's name in the manual.
    check: &'static str,
    observation: String,
    /// How to fix the problem. Empty if the check passed.
    remedy: String,
}

fn passed_item(check: &'static str, observation: impl Into<String>) -> ChecklistItem {
    ChecklistItem { state: CheckStatus::Ok, check, observation: observation.into(), remedy: String::new() }
}

fn failed_item(check: &'static str, observation: impl Into<String>, remedy: &str) -> ChecklistItem {
    ChecklistItem {
        state: CheckStatus::NotOk,
        check,
        observation: observation.into(),
        remedy: remedy.to_owned(),
    }
}

fn unknown_item(check: &'static str, observation: impl Into<String>, remedy: &str) -> ChecklistItem {
    ChecklistItem { state: CheckStatus::Unknown, ..failed_item(check, observation, remedy) }
}

const LOGIN_REMEDY: &str =
    "set security.rest.users to a file that `streamkeeper user add` writes, or set security.rest.oidc.*";
const REST_TLS_REMEDY: &str = "set security.ssl.rest.enabled, with security.ssl.rest.cert and .key";
const INTERNAL_TLS_REMEDY: &str =
    "set security.ssl.internal.enabled, with security.ssl.internal.cert, .key and .ca, on all hosts";
const ZNODES_REMEDY: &str = "`standalone` with users protects its znodes at its next start; with --hosts, set \
 security.hosts.secret; for other clusters, set high-availability.zookeeper.client.digest and .acl: \
 creator";
const PORTS_REMEDY: &str = "use a firewall that lets only the cluster's hosts reach ZooKeeper's client port (2181) and its \
 quorum and election ports (2888, 3888)";
const PASSWORDS_REMEDY: &str = "set STREAMKEEPER_SECRET_KEY_FILE for all JobManagers and TaskManagers, or security.hosts.secret; \
 then create the tables and submit the jobs again";
const FILES_REMEDY: &str = "chmod 700, and UMask=0077 for the service";
const AUDIT_REMEDY: &str = "set env.log.dir, or security.rest.audit-log: PATH";

/// Evaluates the checklist in the manual's order.
pub(super) fn evaluate_checklist(facts: &Facts) -> Vec<ChecklistItem> {
    let mut items = match &facts.cluster {
        Ok(cluster) => check_configuration(cluster, facts),
        Err(reason) => {
            let checks = [
                ("login", LOGIN_REMEDY),
                ("rest", REST_TLS_REMEDY),
                ("processes", INTERNAL_TLS_REMEDY),
                ("audit", AUDIT_REMEDY),
            ];
            let observation = format!("the JobManager's configuration is unknown: {reason}");
            checks.map(|(check, remedy)| unknown_item(check, observation.as_str(), remedy)).into()
        }
    };
    items.insert(items.len().min(3), check_znodes(facts));
    items.insert(items.len().min(4), check_keepers(facts));
    items.insert(items.len().min(5), check_passwords(facts));
    items.insert(items.len().min(6), check_files(facts));
    items
}

fn check_configuration(cluster: &ClusterFacts, facts: &Facts) -> Vec<ChecklistItem> {
    let get = |key: &str| cluster.configuration.get(key).map(String::as_str);
    let is_true = |key| get(key).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let is_local =
        |key| get(key).is_none_or(|host| matches!(host, "localhost" | "::1") || host.starts_with("127."));
    let rest_tls = is_true("security.ssl.rest.enabled");
    let derives_credentials = get("security.hosts.secret").is_some() && !is_true("security.trusted-network");
    let has_auth = derives_credentials
        || get("security.rest.users").or(get("security.rest.oidc.issuer")).is_some()
        || rest_tls && is_true("security.ssl.rest.authentication-enabled");
    let are_workers_local = facts
        .task_managers
        .iter()
        .all(|worker| matches!(host(&worker.address), "localhost" | "127.0.0.1" | "[::1]"));
    let has_log = get("env.log.dir").is_none_or(|directory| !directory.eq_ignore_ascii_case("none"));
    let has_audit_log =
        get("security.rest.audit-log").map_or(has_log, |path| !path.eq_ignore_ascii_case("none"));

    vec![
        match has_auth {
            true => passed_item("login", "the REST API requires authentication"),
            false => failed_item(
                "login",
                "anyone who can reach the REST API can run jobs with the privileges of the cluster's \
                 processes",
                LOGIN_REMEDY,
            ),
        },
        match (rest_tls, is_local("rest.bind-address")) {
            (true, _) => passed_item("rest", "the REST API uses TLS"),
            (false, true) => passed_item("rest", "the REST API is reachable from localhost only"),
            (false, false) => {
                failed_item("rest", "REST API passwords cross the network unencrypted", REST_TLS_REMEDY)
            }
        },
        match (
            derives_credentials || is_true("security.ssl.internal.enabled"),
            is_local("jobmanager.bind-host") && are_workers_local,
        ) {
            (true, _) => passed_item("processes", "JobManagers and TaskManagers use mutual TLS"),
            (false, true) => {
                passed_item("processes", "JobManagers and TaskManagers are reachable from localhost only")
            }
            (false, false) => failed_item(
                "processes",
                "anyone who can reach the JobManager and TaskManager ports can join the cluster",
                INTERNAL_TLS_REMEDY,
            ),
        },
        match (has_auth, has_audit_log) {
            (true, true) => passed_item("audit", "changes are in the audit log, with their users"),
            (false, true) => {
                failed_item("audit", "without authentication, the audit log records no users", LOGIN_REMEDY)
            }
            (_, false) => failed_item("audit", "there is no audit log", AUDIT_REMEDY),
        },
    ]
}

fn check_znodes(facts: &Facts) -> ChecklistItem {
    let znodes = &facts.znodes;
    match (znodes.world_writable.as_slice(), &facts.session) {
        ([first, ..], _) => failed_item(
            "znodes",
            format!(
                "anyone can write to {}, such as {first}",
                count_with_noun(znodes.world_writable.len(), "znode")
            ),
            ZNODES_REMEDY,
        ),
        ([], Some(Ok(_))) if znodes.root_exists => {
            passed_item("znodes", "the cluster's znodes are restricted to the cluster")
        }
        _ if !znodes.unreadable.is_empty() => {
            passed_item("znodes", "unauthenticated clients cannot read the cluster's znodes")
        }
        _ => unknown_item("znodes", "ZooKeeper, or the cluster's znodes, could not be found", ZNODES_REMEDY),
    }
}

fn check_keepers(facts: &Facts) -> ChecklistItem {
    let is_configured =
        |key| facts.cluster.as_ref().is_ok_and(|cluster| cluster.configuration.contains_key(key));
    let is_local = |address: &str| matches!(host(address), "localhost" | "127.0.0.1" | "[::1]");
    match facts.servers.as_slice() {
        [] => unknown_item("keepers", "no ZooKeeper server is known", PORTS_REMEDY),
        servers if servers.iter().all(|server| is_local(&server.address)) && facts.ensemble.len() < 2 => {
            passed_item("keepers", "ZooKeeper is used on localhost")
        }
        servers
            if is_configured("security.hosts.secret")
                && servers.iter().all(|server| is_embedded_keeper(facts, server)) =>
        {
            passed_item("keepers", "only hosts with the shared secret can join the ensemble")
        }
        _ => unknown_item(
            "keepers",
            "cannot determine from here who can reach ZooKeeper's ports",
            PORTS_REMEDY,
        ),
    }
}

/// Whether this server is a keeper on a JobManager's host. Such a keeper may have been started by `standalone
/// --hosts`.
fn is_embedded_keeper(facts: &Facts, server: &ServerFacts) -> bool {
    let is_on_same_host = |manager: &JobManagerFacts| host(&manager.rpc_address) == host(&server.address);
    server.version().is_some_and(|version| version.contains("-streamkeeper-"))
        && facts.job_managers.iter().any(is_on_same_host)
}

fn check_passwords(facts: &Facts) -> ChecklistItem {
    let plaintext_count = facts.table_ddl.iter().filter(|statement| has_plain_passwords(statement)).count();
    let managers = facts.job_managers.iter().map(|manager| &manager.warnings);
    let mut warnings = managers.chain(facts.task_managers.iter().map(|worker| &worker.warnings)).flatten();
    match plaintext_count {
        0 if warnings.any(|warning| warning.risk == ProcessRisk::NoSecretKey) => failed_item(
            "passwords",
            "the processes have no key to encrypt passwords in SQL",
            PASSWORDS_REMEDY,
        ),
        0 if facts.znodes.root_exists => {
            passed_item("passwords", "ZooKeeper holds no plaintext passwords in SQL")
        }
        0 => unknown_item("passwords", "no statements were found", PASSWORDS_REMEDY),
        1 => failed_item("passwords", "1 statement in ZooKeeper has a plaintext password", PASSWORDS_REMEDY),
        plaintext_count => failed_item(
            "passwords",
            format!("{plaintext_count} statements in ZooKeeper have plaintext passwords"),
            PASSWORDS_REMEDY,
        ),
    }
}

fn check_files(facts: &Facts) -> ChecklistItem {
    const DIRECTORY_KEYS: [&str; 4] = [
        "execution.checkpointing.dir",
        "execution.checkpointing.savepoint-dir",
        "high-availability.storageDir",
        "env.log.dir",
    ];
    let configured = facts
        .cluster
        .iter()
        .flat_map(|cluster| DIRECTORY_KEYS.iter().filter_map(|key| cluster.configuration.get(*key)));
    let local = configured
        .map(|path| without_scheme(path))
        .filter(|path| !is_remote(path) && Path::new(path).is_dir());
    let (readable, private): (Vec<&str>, Vec<&str>) =
        local.partition(|path| is_open_to_others(Path::new(path)));

    let mut warnings = facts.task_managers.iter().flat_map(|worker| &worker.warnings);
    if let Some(warning) = warnings.find(|warning| warning.risk == ProcessRisk::OpenDirectories) {
        return failed_item("files", &warning.text, FILES_REMEDY);
    }

    match readable.first() {
        Some(readable) => {
            failed_item("files", format!("other users of this machine can read {readable}"), FILES_REMEDY)
        }
        None if !facts.task_managers.is_empty() || !private.is_empty() => {
            passed_item("files", "no TaskManager has data that other users can read")
        }
        None => unknown_item(
            "files",
            "no TaskManager was found, and the directories are not on this machine",
            FILES_REMEDY,
        ),
    }
}

/// The number of failed items.
pub(super) fn failed_count(items: &[ChecklistItem]) -> usize {
    items.iter().filter(|item| item.state == CheckStatus::NotOk).count()
}

/// The checklist as a human-readable table.
pub(super) fn as_text(items: &[ChecklistItem]) -> String {
    let line = |item: &ChecklistItem| {
        let remedy = if item.remedy.is_empty() {
            String::new()
        } else {
            format!("{:20}change: {}\n", "", item.remedy)
        };
        format!("{:7}  {:9}  {}\n{remedy}", item.state.name(), item.check, item.observation)
    };
    items.iter().map(line).collect()
}

/// The checklist as JSON.
pub(super) fn as_json(items: &[ChecklistItem]) -> String {
    let to_json = |item: &ChecklistItem| json!({ "state": item.state.json_value(), "check": item.check, "seen": item.observation, "change": item.remedy });
    format!("{}\n", json!({ "security": items.iter().map(to_json).collect::<Vec<_>>() }))
}

#[cfg(test)]
mod tests {
    use streamkeeper_diagnostics::WarningKind::NoEffect;

    use super::super::facts::{TaskManagerFacts, ZnodeFacts};
    use super::*;

    const CHECKS: [&str; 8] =
        ["login", "rest", "processes", "znodes", "keepers", "passwords", "files", "audit"];

    fn check_statuses(facts: &Facts) -> Vec<CheckStatus> {
        let items = evaluate_checklist(facts);
        assert_eq!(items.iter().map(|item| item.check).collect::<Vec<_>>(), CHECKS);
        assert!(
            items.iter().all(|item| (item.state == CheckStatus::Ok) == item.remedy.is_empty()),
            "{items:?}"
        );
        items.into_iter().map(|item| item.state).collect()
    }

    fn facts(configuration: &[(&str, &str)]) -> Facts {
        let configuration =
            configuration.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Facts {
            cluster: Ok(ClusterFacts { configuration, ..ClusterFacts::default() }),
            servers: vec![ServerFacts { address: "a:2181".into(), ..ServerFacts::default() }],
            task_managers: vec![TaskManagerFacts { address: "a:1".into(), ..TaskManagerFacts::default() }],
            znodes: ZnodeFacts {
                root_exists: true,
                world_writable: vec!["/x".into()],
                ..ZnodeFacts::default()
            },
            ..Facts::new("1")
        }
    }

    #[test]
    fn checklist_matches_the_manual() {
        let manual = include_str!("../../../../docs/security.md");
        let listed: Vec<&str> =
            manual.lines().filter_map(|line| line.strip_prefix("- [ ] **")?.split("**").next()).collect();
        assert_eq!(listed, CHECKS);
    }

    #[test]
    fn open_cluster_fails_the_checklist_and_hardened_cluster_passes() {
        use CheckStatus::{NotOk, Ok as Fine, Unknown};
        let mut open = facts(&[("rest.bind-address", "0.0.0.0"), ("jobmanager.bind-host", "0.0.0.0")]);
        open.table_ddl = vec!["CREATE TABLE t WITH ('password' = 'x')".into()];
        assert_eq!(check_statuses(&open), [NotOk, NotOk, NotOk, NotOk, Unknown, NotOk, Fine, NotOk]);

        open.task_managers[0].warnings = vec![
            ProcessRisk::OpenDirectories
                .warning(NoEffect, "Other users can look into /x: chmod 700 /x".into()),
        ];
        assert_eq!(check_statuses(&open)[6], NotOk);

        let mut hardened = facts(&[
            ("security.rest.users", "users"),
            ("security.ssl.rest.enabled", "true"),
            ("security.ssl.internal.enabled", "true"),
            ("security.hosts.secret", "******"),
        ]);
        hardened.znodes.world_writable.clear();
        hardened.session = Some(Err("refused".into()));
        hardened.znodes.unreadable = vec!["/x".into()];
        hardened.job_managers =
            vec![JobManagerFacts { rpc_address: "a:6123".into(), ..JobManagerFacts::default() }];
        assert_eq!(
            check_statuses(&hardened)[4],
            Unknown,
            "the secret of an external ensemble cannot be checked"
        );

        let version = "Zookeeper version: 3.9.4-streamkeeper-1, built on a day\n";
        hardened.servers[0].four_letter_responses.insert("srvr", Some(version.into()));
        assert_eq!(check_statuses(&hardened), [Fine; 8]);

        hardened.job_managers[0].warnings = vec![ProcessRisk::NoSecretKey.warning(NoEffect, "no key".into())];
        assert_eq!((check_statuses(&hardened)[5], failed_count(&evaluate_checklist(&hardened))), (NotOk, 1));

        assert_eq!(check_statuses(&Facts::new("1")), [Unknown; 8]);
    }
}
