//! Collects `doctor` facts from the ZooKeeper servers and the cluster's znodes. Every step is bounded in time
//! and size.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde_json::Value;
use streamkeeper_coordination::document;
use streamkeeper_coordination::layout::{JobPart, Layout};
use streamkeeper_net::blocking::{self, Body, Request};
use streamkeeper_net::client::{ClientSettings, trusting};
use streamkeeper_zk_client::acl::perms;
use streamkeeper_zk_client::client::{Client, Error};
use streamkeeper_zk_client::proto::Code;
use streamkeeper_zookeeper::Options;

use super::facts::{
    EnsembleMember, Facts, JobManagerFacts, ServerFacts, SessionFacts, TaskManagerFacts, ZnodeFacts, host,
};
use crate::zookeeper_probe::{
    connect_by, four_letter_word, median, read_latencies, scratch, write_latencies,
};

/// Maximum number of servers that are inspected.
const MAX_SERVERS: usize = 50;

/// Maximum number of znodes that are inspected.
const MAX_ZNODES: usize = 5_000;

/// The znode size above which a warning is reported.
const LARGE_ZNODE_BYTES: i32 = 64 << 10;

/// The child count above which a znode is reported. Listing so many children is slow, and the response
/// approaches the maximum packet size.
const CHILD_COUNT_THRESHOLD: usize = 10_000;

/// The default port of ZooKeeper's admin server.
const ADMIN_PORT: u16 = 8080;

const FOUR_LETTER_WORDS: [&str; 3] = ["srvr", "mntr", "conf"];

/// Collects all facts from ZooKeeper.
pub(super) fn collect(facts: &mut Facts, options: &Options, layout: &Layout) {
    let quorum = options.quorum.as_str();
    let requested_timeout = options.session_timeout;
    let (servers, chroot) = quorum.split_at(quorum.find('/').unwrap_or(quorum.len()));
    let addresses = servers.split(',').map(str::trim).filter(|server| !server.is_empty());
    facts.servers = addresses.take(MAX_SERVERS).map(|address| probe_server(address, options)).collect();
    let Some(reachable) = facts.servers.iter().find(|server| server.connect_error.is_none()) else { return };

    let authenticate = |mut client: Client| {
        if let Some((user, password)) = &options.digest {
            client.auth("digest", format!("{user}:{password}").as_bytes())?;
        }
        Ok(client)
    };
    let mut client =
        match connect_by(&format!("{}{chroot}", reachable.address), requested_timeout, &options.security)
            .and_then(authenticate)
        {
            Ok(client) => client,
            Err(error) => {
                facts.session = Some(Err(error.to_string()));
                return;
            }
        };

    facts.ensemble = read_ensemble(&mut client);
    facts.znodes = scan_znodes(&mut client, layout);
    facts.session = Some(
        probe_session(&mut client, requested_timeout, layout, facts.znodes.root_exists)
            .map_err(|e| e.to_string()),
    );
    facts.job_managers = read_job_managers(&mut client, layout).unwrap_or_default();
    facts.task_managers = read_task_managers(&mut client, layout).unwrap_or_default();
    facts.table_ddl = read_statements(&mut client, layout).unwrap_or_default();
    // Ignore a failure to close: the session expires anyway.
    let _ = client.close();
}

fn probe_server(address: &str, options: &Options) -> ServerFacts {
    let connect_error = match connect_by(address, options.session_timeout, &options.security) {
        Ok(client) => {
            let _ = client.close();
            None
        }
        Err(error) => Some(error.to_string()),
    };

    let send_word = |word| {
        let response = four_letter_word(address, word, options.security.tls.as_ref()).ok()?;
        let is_valid = response.contains('\n') && !response.contains("is not executed because");
        is_valid.then_some(response)
    };
    let four_letter_responses = match connect_error {
        None => FOUR_LETTER_WORDS.iter().map(|word| (*word, send_word(word))).collect(),
        // Still send `srvr`: a member without a leader accepts no sessions, but reports why.
        Some(_) => [("srvr", send_word("srvr"))].into(),
    };
    ServerFacts {
        address: address.to_owned(),
        connect_error,
        four_letter_responses,
        purge_interval: purge_interval(address),
    }
}

/// Reads `autopurge.purgeInterval` from the admin server. Apache ZooKeeper's default of 0 disables purging.
fn purge_interval(address: &str) -> Option<i64> {
    let client = blocking::Client::new(ClientSettings::new(Duration::from_secs(2), trusting(None)), 1 << 20);
    let url = format!("http://{}:{ADMIN_PORT}/commands/initial_configuration", host(address));
    let response = client.ask(Request::get(url).body(Body::empty()).ok()?).ok()?;
    let response: Value = serde_json::from_slice(&response.body).ok()?;
    let configuration = response["initial_configuration"].as_str()?;

    let has_same_port =
        |line: &str| Some(line.strip_prefix("clientPort=")?.trim() == address.rsplit(':').next()?);
    // Ignore an admin server that belongs to another ZooKeeper on the same host.
    if configuration.lines().find_map(has_same_port) == Some(false) {
        return None;
    }
    let interval = configuration
        .lines()
        .find_map(|line| line.strip_prefix("autopurge.purgeInterval=")?.trim().parse().ok());
    Some(interval.unwrap_or(0))
}

/// Reads the members from `/zookeeper/config`, whose lines are like
/// `server.1=host:2888:3888:participant;2181`.
fn read_ensemble(client: &mut Client) -> Vec<EnsembleMember> {
    let Ok((Some(text), _)) = client.get_data("/zookeeper/config", false) else { return Vec::new() };
    let text = String::from_utf8_lossy(&text).into_owned();
    parse_members(&text)
}

fn parse_members(text: &str) -> Vec<EnsembleMember> {
    let servers = text.lines().filter_map(|line| line.strip_prefix("server.")?.split_once('='));
    servers
        .map(|(id, spec)| EnsembleMember { id: id.to_owned(), observer: spec.contains(":observer") })
        .collect()
}

fn probe_session(
    client: &mut Client,
    requested: Duration,
    layout: &Layout,
    root_exists: bool,
) -> Result<SessionFacts, Error> {
    let parent = if root_exists { layout.base() } else { "/" };
    let reads = read_latencies(client, "/")?;
    let writes = write_latencies(client, parent).map_err(|error| format!("below {parent}: {error}"));
    Ok(SessionFacts {
        requested_timeout: requested,
        granted_timeout: client.session_timeout(),
        clock_skew_ms: measure_clock_skew(client, parent),
        read_latencies_ms: reads,
        write_latencies_ms: writes,
    })
}

/// Returns the clock skew (server minus local) and its error bound, both in milliseconds. The server's time
/// is the creation time of a scratch znode.
fn measure_clock_skew(client: &mut Client, parent: &str) -> Option<(i64, i64)> {
    let before = chrono::Utc::now().timestamp_millis();
    let started_at = Instant::now();
    let path = scratch(client, parent).ok()?;
    let elapsed = i64::try_from(started_at.elapsed().as_millis()).ok()?;
    let stat = client.exists(&path, false).ok()??;
    let _ = client.delete(&path, -1);
    Some((stat.ctime - (before + elapsed / 2), elapsed / 2 + 1))
}

/// Scans the cluster's znodes, breadth first.
fn scan_znodes(client: &mut Client, layout: &Layout) -> ZnodeFacts {
    let root = layout.base().to_owned();
    let mut facts = ZnodeFacts { root: root.clone(), ..ZnodeFacts::default() };
    let mut queue = VecDeque::from([root.clone()]);
    let secrets = format!("{root}/secrets/");

    // A client that cannot read the parent cannot create the cluster's root either.
    let parent = root.rsplit_once('/').map_or("", |(parent, _)| parent);
    if !parent.is_empty()
        && client.get_children2(parent, false).is_err_and(|error| error.code() == Some(Code::NoAuth))
    {
        facts.unreadable.push(parent.to_owned());
    }

    while let Some(path) = queue.pop_front() {
        if facts.count >= MAX_ZNODES {
            facts.is_truncated = true;
            break;
        }
        let (children, stat) = match client.get_children2(&path, false) {
            Ok(found) => found,
            Err(error) if error.code() == Some(Code::NoAuth) => {
                facts.unreadable.push(path);
                continue;
            }
            // Skip a znode that was deleted during the scan, or never existed.
            Err(Error::Refused { .. }) => continue,
            Err(error) => {
                facts.scan_error = Some(format!("{path}: {error}"));
                break;
            }
        };

        facts.root_exists = true;
        facts.count += 1;
        if stat.data_length > LARGE_ZNODE_BYTES {
            facts.large_znodes.push((path.clone(), stat.data_length));
        }
        if children.len() > CHILD_COUNT_THRESHOLD {
            facts.with_many_children.push((path.clone(), children.len()));
        }

        if let Ok((acls, _)) = client.get_acl(&path) {
            let world_acls = acls.iter().filter(|acl| &*acl.id.scheme == "world" && &*acl.id.id == "anyone");
            let permissions = world_acls.fold(0, |all, acl| all | acl.perms);
            if permissions & !perms::READ != 0 {
                facts.world_writable.push(path.clone());
            }
            if permissions & perms::READ != 0 && path.starts_with(&secrets) {
                facts.readable_secrets.push(path.clone());
            }
        }
        queue.extend(children.into_iter().map(|child| format!("{path}/{child}")));
    }
    facts
}

/// The JSON documents of a znode's children, with their creation times.
fn read_child_documents(client: &mut Client, parent: &str) -> Result<Vec<(Value, i64)>, Error> {
    let mut documents = Vec::new();
    for child in client.get_children(parent, false)?.iter().take(MAX_ZNODES) {
        let Ok((Some(text), stat)) = client.get_data(&format!("{parent}/{child}"), false) else { continue };
        if let Ok(document) = serde_json::from_slice(&text) {
            documents.push((document, stat.ctime));
        }
    }
    Ok(documents)
}

fn string_field(document: &Value, key: &str) -> String {
    document[key].as_str().unwrap_or_default().to_owned()
}

fn read_job_managers(client: &mut Client, layout: &Layout) -> Result<Vec<JobManagerFacts>, Error> {
    let to_facts = |(document, _): &(Value, i64)| JobManagerFacts {
        id: string_field(document, "id"),
        rpc_address: string_field(document, "rpc_address"),
        rest_address: string_field(document, "rest_address"),
        ..JobManagerFacts::default()
    };
    Ok(read_child_documents(client, &layout.latches())?.iter().map(to_facts).collect())
}

fn read_task_managers(client: &mut Client, layout: &Layout) -> Result<Vec<TaskManagerFacts>, Error> {
    let to_facts = |(document, created_ms): &(Value, i64)| TaskManagerFacts {
        id: string_field(document, "id"),
        address: string_field(document, "data_address"),
        zone: document["details"]["zone"].as_str().map(str::to_owned),
        slots: document["slots"].as_i64().unwrap_or_default(),
        version: streamkeeper_cluster::describe_release(&document["details"]).unwrap_or_default(),
        rejection: document["details"]["rejected"].as_str().map(str::to_owned),
        clock_ahead_ms: document["started_ms"].as_i64().unwrap_or_default() - created_ms,
        warnings: serde_json::from_value(document["details"]["warnings"].clone()).unwrap_or_default(),
        stuck_tasks: super::stuck_tasks::describe_stuck_tasks(&document["details"]),
    };
    Ok(read_child_documents(client, &layout.task_managers())?.iter().map(to_facts).collect())
}

/// Reads the SQL statements of the catalog objects and of the jobs that have not ended.
fn read_statements(client: &mut Client, layout: &Layout) -> Result<Vec<String>, Error> {
    let mut statements = Vec::new();
    for database in client.get_children(&layout.catalog(), false)? {
        let objects = read_child_documents(client, &layout.database(&database))?;
        statements.extend(objects.iter().map(|(object, _)| string_field(object, "statement")));
    }
    for job in client.get_children(&layout.jobs(), false)?.iter().take(MAX_ZNODES) {
        let Ok((Some(spec), _)) = client.get_data(&layout.job_document(job, JobPart::Spec), false) else {
            continue;
        };
        let Ok(spec) = document::decode::<Value>(&spec) else { continue };
        let job_statements = spec["statements"].as_array().into_iter().flatten();
        statements.extend(job_statements.filter_map(|statement| Some(statement.as_str()?.to_owned())));
    }
    Ok(statements)
}

/// The median and the maximum of sorted samples.
pub(super) fn median_and_max(sorted: &[f64]) -> (f64, f64) {
    (median(sorted), sorted.last().copied().unwrap_or(0.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::zookeeper_probe::connect;

    #[test]
    fn ensemble_members_are_parsed_from_the_dynamic_config() {
        let text =
            "server.1=a:2888:3888:participant;0.0.0.0:2181\nserver.2=b:2888:3888:observer;2181\nversion=0";
        let expected = [("1", false), ("2", true)];
        let expected = expected.map(|(id, observer)| EnsembleMember { id: id.into(), observer });
        assert_eq!(parse_members(text), expected);
        assert!(parse_members("").is_empty());
    }

    #[test]
    fn inspecting_a_keeper_leaves_it_unchanged() {
        use streamkeeper_keeper::server::{Keeper, ServerOptions};
        let keeper = Keeper::start(ServerOptions::default()).expect("keeper should start");
        let address = keeper.client_address().expect("keeper should have a client address").to_string();

        let mut facts = Facts::new("0");
        let layout = Layout::default();
        let requested = Duration::from_secs(10);
        let options =
            Options { session_timeout: requested, ..Options::new(format!("{address},127.0.0.1:1")) };

        collect(&mut facts, &options, &layout);
        let server = &facts.servers[0];
        assert_eq!((server.connect_error.as_deref(), server.mode()), (None, Some("standalone")));
        assert!(server.version().is_some_and(|version| version.starts_with("3.9")));
        assert!(facts.servers[1].connect_error.is_some());

        let session = facts.session.expect("session facts should be collected").expect("session should open");
        assert_eq!(
            (session.granted_timeout, session.write_latencies_ms.map(|writes| writes.len())),
            (requested, Ok(20))
        );
        assert!(session.clock_skew_ms.is_some_and(|(skew, error_bound)| skew.abs() <= error_bound + 1_000));
        assert!(!facts.znodes.root_exists && facts.job_managers.is_empty());

        let mut client = connect(&address, requested).expect("session should open");
        assert_eq!(client.get_children("/", false).expect("znode children should be listed"), ["zookeeper"]);
    }
}
