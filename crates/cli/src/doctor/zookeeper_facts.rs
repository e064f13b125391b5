//! Collects `doctor` facts from the ZooKeeper servers and the cluster's znodes. Every step is bounded in time
//! and size.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde_json::Value;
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

/// The znode size from which a warning is reported.
const LARGE_ZNODE_BYTES: i32 = 64 << 10;

/// A znode with more children is slow to list, and the response approaches the maximum packet size.
const MANY_CHILDREN: usize = 10_000;

/// The default port of the admin server, which is assumed unless the configuration gives another.
const ADMIN_PORT: u16 = 8080;

const FOUR_LETTER_WORDS: [&str; 3] = ["srvr", "mntr", "conf"];

/// Collects all facts from ZooKeeper.
pub(super) fn zookeeper(facts: &mut Facts, options: &Options, layout: &Layout) {
    let (quorum, asked) = (options.quorum.as_str(), options.session_timeout);
    let (servers, chroot) = quorum.split_at(quorum.find('/').unwrap_or(quorum.len()));
    let addresses = servers.split(',').map(str::trim).filter(|server| !server.is_empty());
    facts.servers = addresses.take(MAX_SERVERS).map(|address| server(address, options)).collect();
    let Some(reachable) = facts.servers.iter().find(|server| server.unreachable.is_none()) else { return };
    let login = |mut client: Client| {
        if let Some((user, password)) = &options.digest {
            client.auth("digest", format!("{user}:{password}").as_bytes())?;
        }
        Ok(client)
    };
    let mut client = match connect_by(&format!("{}{chroot}", reachable.address), asked, &options.security)
        .and_then(login)
    {
        Ok(client) => client,
        Err(error) => {
            facts.session = Some(Err(error.to_string()));
            return;
        }
    };
    facts.ensemble = ensemble(&mut client);
    facts.znodes = znodes(&mut client, layout);
    facts.session = Some(session(&mut client, asked, layout, facts.znodes.there).map_err(|e| e.to_string()));
    facts.job_managers = job_managers(&mut client, layout).unwrap_or_default();
    facts.task_managers = task_managers(&mut client, layout).unwrap_or_default();
    facts.statements = statements(&mut client, layout).unwrap_or_default();
    // If closing fails, the session expires.
    let _ = client.close();
}

fn server(address: &str, options: &Options) -> ServerFacts {
    let unreachable = match connect_by(address, options.session_timeout, &options.security) {
        Ok(client) => {
            let _ = client.close();
            None
        }
        Err(error) => Some(error.to_string()),
    };
    let ask = |word| {
        let answer = four_letter_word(address, word, options.security.tls.as_ref()).ok()?;
        let known = answer.contains('\n') && !answer.contains("is not executed because");
        known.then_some(answer)
    };
    let words = match unreachable {
        None => FOUR_LETTER_WORDS.iter().map(|word| (*word, ask(word))).collect(),
        // A member without a leader accepts no sessions, but `srvr` reports why.
        Some(_) => [("srvr", ask("srvr"))].into(),
    };
    ServerFacts { address: address.to_owned(), unreachable, words, purge_interval: purge_interval(address) }
}

/// Reads `autopurge.purgeInterval` from the admin server. Apache ZooKeeper's default of 0 disables purging.
fn purge_interval(address: &str) -> Option<i64> {
    let client = blocking::Client::new(ClientSettings::new(Duration::from_secs(2), trusting(None)), 1 << 20);
    let url = format!("http://{}:{ADMIN_PORT}/commands/initial_configuration", host(address));
    let answer = client.ask(Request::get(url).body(Body::empty()).ok()?).ok()?;
    let answer: Value = serde_json::from_slice(&answer.body).ok()?;
    let written = answer["initial_configuration"].as_str()?;
    let port = |line: &str| Some(line.strip_prefix("clientPort=")?.trim() == address.rsplit(':').next()?);
    // The admin server may belong to another ZooKeeper on the same host.
    if written.lines().find_map(port) == Some(false) {
        return None;
    }
    let said =
        written.lines().find_map(|line| line.strip_prefix("autopurge.purgeInterval=")?.trim().parse().ok());
    Some(said.unwrap_or(0))
}

/// The servers of `/zookeeper/config`, as dynamic configuration writes them: `server.1=host:2888:3888:participant;2181`.
fn ensemble(client: &mut Client) -> Vec<EnsembleMember> {
    let Ok((Some(text), _)) = client.get_data("/zookeeper/config", false) else { return Vec::new() };
    let text = String::from_utf8_lossy(&text).into_owned();
    members(&text)
}

fn members(text: &str) -> Vec<EnsembleMember> {
    let servers = text.lines().filter_map(|line| line.strip_prefix("server.")?.split_once('='));
    servers
        .map(|(id, spec)| EnsembleMember { id: id.to_owned(), observer: spec.contains(":observer") })
        .collect()
}

fn session(
    client: &mut Client,
    asked: Duration,
    layout: &Layout,
    there: bool,
) -> Result<SessionFacts, Error> {
    let parent = if there { layout.base() } else { "/" };
    let reads = read_latencies(client, "/")?;
    let writes = write_latencies(client, parent).map_err(|error| format!("below {parent}: {error}"));
    Ok(SessionFacts { asked, granted: client.session_timeout(), clock: clock(client, parent), reads, writes })
}

/// Measures the server's clock minus the local clock from a znode's timestamp. Also returns the error bound.
fn clock(client: &mut Client, parent: &str) -> Option<(i64, i64)> {
    let (before, began) = (chrono::Utc::now().timestamp_millis(), Instant::now());
    let path = scratch(client, parent).ok()?;
    let took = i64::try_from(began.elapsed().as_millis()).ok()?;
    let stat = client.exists(&path, false).ok()??;
    let _ = client.delete(&path, -1);
    Some((stat.ctime - (before + took / 2), took / 2 + 1))
}

/// Every znode of the cluster, breadth first.
fn znodes(client: &mut Client, layout: &Layout) -> ZnodeFacts {
    let root = layout.base().to_owned();
    let mut facts = ZnodeFacts { root: root.clone(), ..ZnodeFacts::default() };
    let mut waiting = VecDeque::from([root.clone()]);
    let secrets = format!("{root}/secrets/");
    // A client that cannot read the parent cannot create the cluster's root either.
    let above = root.rsplit_once('/').map_or("", |(above, _)| above);
    if !above.is_empty()
        && client.get_children2(above, false).is_err_and(|error| error.code() == Some(Code::NoAuth))
    {
        facts.refused.push(above.to_owned());
    }
    while let Some(path) = waiting.pop_front() {
        if facts.count >= MAX_ZNODES {
            facts.more = true;
            break;
        }
        let (children, stat) = match client.get_children2(&path, false) {
            Ok(found) => found,
            Err(error) if error.code() == Some(Code::NoAuth) => {
                facts.refused.push(path);
                continue;
            }
            // The znode was deleted during the scan, or never existed.
            Err(Error::Refused { .. }) => continue,
            Err(error) => {
                facts.unread = Some(format!("{path}: {error}"));
                break;
            }
        };
        facts.there = true;
        facts.count += 1;
        if stat.data_length > LARGE_ZNODE_BYTES {
            facts.large.push((path.clone(), stat.data_length));
        }
        if children.len() > MANY_CHILDREN {
            facts.wide.push((path.clone(), children.len()));
        }
        if let Ok((acls, _)) = client.get_acl(&path) {
            let anyone = acls.iter().filter(|acl| &*acl.id.scheme == "world" && &*acl.id.id == "anyone");
            let may = anyone.fold(0, |all, acl| all | acl.perms);
            if may & !perms::READ != 0 {
                facts.open.push(path.clone());
            }
            if may & perms::READ != 0 && path.starts_with(&secrets) {
                facts.readable_secrets.push(path.clone());
            }
        }
        waiting.extend(children.into_iter().map(|child| format!("{path}/{child}")));
    }
    facts
}

/// The JSON documents of a znode's children, with their creation times.
fn documents(client: &mut Client, parent: &str) -> Result<Vec<(Value, i64)>, Error> {
    let mut documents = Vec::new();
    for child in client.get_children(parent, false)?.iter().take(MAX_ZNODES) {
        let Ok((Some(text), stat)) = client.get_data(&format!("{parent}/{child}"), false) else { continue };
        if let Ok(document) = serde_json::from_slice(&text) {
            documents.push((document, stat.ctime));
        }
    }
    Ok(documents)
}

fn text(document: &Value, key: &str) -> String {
    document[key].as_str().unwrap_or_default().to_owned()
}

fn job_managers(client: &mut Client, layout: &Layout) -> Result<Vec<JobManagerFacts>, Error> {
    let of = |(document, _): &(Value, i64)| JobManagerFacts {
        id: text(document, "id"),
        rpc_address: text(document, "rpc_address"),
        rest_address: text(document, "rest_address"),
        ..JobManagerFacts::default()
    };
    Ok(documents(client, &layout.latches())?.iter().map(of).collect())
}

fn task_managers(client: &mut Client, layout: &Layout) -> Result<Vec<TaskManagerFacts>, Error> {
    let of = |(document, made): &(Value, i64)| TaskManagerFacts {
        id: text(document, "id"),
        address: text(document, "data_address"),
        zone: document["details"]["zone"].as_str().map(str::to_owned),
        slots: document["slots"].as_i64().unwrap_or_default(),
        version: streamkeeper_cluster::describe_release(&document["details"]).unwrap_or_default(),
        rejection: document["details"]["rejected"].as_str().map(str::to_owned),
        ahead_ms: document["started_ms"].as_i64().unwrap_or_default() - made,
        warning: document["details"]["warning"].as_str().map(str::to_owned),
        left_behind: super::stuck_tasks::of(&document["details"]),
    };
    Ok(documents(client, &layout.task_managers())?.iter().map(of).collect())
}

/// The statements of the catalog and of the jobs that have not ended.
fn statements(client: &mut Client, layout: &Layout) -> Result<Vec<String>, Error> {
    let mut statements = Vec::new();
    for database in client.get_children(&layout.catalog(), false)? {
        let objects = documents(client, &layout.database(&database))?;
        statements.extend(objects.iter().map(|(object, _)| text(object, "statement")));
    }
    for job in client.get_children(&layout.jobs(), false)?.iter().take(MAX_ZNODES) {
        let Ok((Some(spec), _)) = client.get_data(&layout.job_document(job, JobPart::Spec), false) else {
            continue;
        };
        let Ok(spec) = serde_json::from_slice::<Value>(&spec) else { continue };
        let of_job = spec["statements"].as_array().into_iter().flatten();
        statements.extend(of_job.filter_map(|statement| Some(statement.as_str()?.to_owned())));
    }
    Ok(statements)
}

/// The median and the maximum of sorted samples.
pub(super) fn middle_and_worst(sorted: &[f64]) -> (f64, f64) {
    (median(sorted), sorted.last().copied().unwrap_or(0.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::zookeeper_probe::connect;

    #[test]
    fn a_dynamic_configuration_is_read() {
        let text =
            "server.1=a:2888:3888:participant;0.0.0.0:2181\nserver.2=b:2888:3888:observer;2181\nversion=0";
        let expected = [("1", false), ("2", true)];
        let expected = expected.map(|(id, observer)| EnsembleMember { id: id.into(), observer });
        assert_eq!(members(text), expected);
        assert!(members("").is_empty());
    }

    #[test]
    fn inspecting_a_keeper_leaves_it_unchanged() {
        use streamkeeper_keeper::server::{Keeper, ServerOptions};
        let keeper = Keeper::start(ServerOptions::default()).expect("a keeper");
        let address = keeper.client_address().expect("an address").to_string();
        let (mut facts, layout) = (Facts::new("0"), Layout::default());
        let asked = Duration::from_secs(10);
        let options = Options { session_timeout: asked, ..Options::new(format!("{address},127.0.0.1:1")) };
        zookeeper(&mut facts, &options, &layout);
        let server = &facts.servers[0];
        assert_eq!((server.unreachable.as_deref(), server.mode()), (None, Some("standalone")));
        assert!(server.version().is_some_and(|version| version.starts_with("3.9")));
        assert!(facts.servers[1].unreachable.is_some());
        let session = facts.session.expect("one").expect("a session");
        assert_eq!((session.granted, session.writes.map(|writes| writes.len())), (asked, Ok(20)));
        assert!(session.clock.is_some_and(|(off, within)| off.abs() <= within + 1_000));
        assert!(!facts.znodes.there && facts.job_managers.is_empty());
        let mut client = connect(&address, asked).expect("a session");
        assert_eq!(client.get_children("/", false).expect("children"), ["zookeeper"]);
    }
}
