//! `doctor` checks of JobManagers and TaskManagers. Performs no I/O.

use std::collections::BTreeSet;

use streamkeeper_cluster::alerts::rules::{
    INCOMPATIBLE_RELEASE, NO_LEADER, NO_STANDBY, SLOTS, ZOOKEEPER_REFUSES,
};

use super::facts::{ClusterFacts, Facts, JobManagerFacts, TaskManagerFacts, host};
use super::finding::{Finding, counted};

/// A larger clock skew makes logs and events misleading. JobManagers report their time in whole seconds.
const MAX_CLOCK_SKEW_MS: i64 = 2_000;

/// Stands for S3, which counts as a file system that all hosts share.
pub(super) const S3: &str = "s3";

/// File systems that several hosts can share.
const SHARED_FILE_SYSTEMS: [&str; 12] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "glusterfs",
    "fuse.glusterfs",
    "lustre",
    "gpfs",
    "9p",
    "fuse.s3fs",
    "fuse.sshfs",
];

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let cluster = match &facts.cluster {
        Ok(cluster) => {
            findings.push(Finding::ok(
                "jobmanager",
                format!(
                    "the cluster responds at {}, with {}",
                    cluster.address,
                    counted(cluster.running_jobs, "running job")
                ),
            ));
            Some(cluster)
        }
        Err(reason)
            if facts.job_managers.is_empty() && !facts.znodes.there && facts.znodes.refused.is_empty() =>
        {
            findings.push(Finding::ok("jobmanager", format!("none was queried: {reason}")));
            None
        }
        Err(reason) => {
            findings.push(Finding::error("jobmanager", reason.clone(), NO_LEADER.means, NO_LEADER.change));
            None
        }
    };
    if cluster.is_some() || !facts.job_managers.is_empty() {
        findings.push(standby(&facts.job_managers));
    }
    findings.extend(problems(&facts.job_managers));
    findings.extend(open_doors(facts));
    findings.extend(versions(facts));
    findings.extend(clocks(facts));
    if let Some(cluster) = cluster {
        findings.push(slots(cluster, &facts.task_managers));
        findings.extend(checkpoints(facts, cluster));
    }
    findings
}

fn standby(managers: &[JobManagerFacts]) -> Finding {
    let hosts: BTreeSet<&str> = managers.iter().map(|manager| host(&manager.rpc_address)).collect();
    match (managers.len(), hosts.len()) {
        (0 | 1, _) => {
            Finding::warn("standby", "1 JobManager and no standby", NO_STANDBY.means, NO_STANDBY.change)
        }
        (count, 1) => {
            let seen =
                format!("{count} JobManagers, all on {}", hosts.into_iter().next().unwrap_or_default());
            Finding::ok("standby", seen)
        }
        (count, hosts) => Finding::ok("standby", format!("{count} JobManagers on {hosts} hosts")),
    }
}

fn problems(managers: &[JobManagerFacts]) -> Vec<Finding> {
    let told = managers.iter().filter_map(|manager| Some((&manager.id, manager.problem.as_ref()?)));
    let of = |(id, problem): (&String, &String)| {
        let (why, change) = (ZOOKEEPER_REFUSES.means, ZOOKEEPER_REFUSES.change);
        Finding::error("jobmanager", format!("{id} {problem}"), why, change)
    };
    told.map(of).collect()
}

/// Converts the warnings that processes publish to findings, one per line.
fn open_doors(facts: &Facts) -> Vec<Finding> {
    let managers = facts.job_managers.iter().map(|manager| (&manager.id, &manager.warning));
    let workers = facts.task_managers.iter().map(|worker| (&worker.id, &worker.warning));
    let told = managers
        .chain(workers)
        .flat_map(|(id, told)| told.iter().flat_map(|told| told.lines()).map(move |line| (id, line)));
    let of = |(id, warning): (&String, &str)| {
        let why = "anyone who submits a job can read and write whatever the cluster's processes can";
        let change = "follow the warning (streamkeeper doctor --security lists all checks), or restrict who can \
         reach the port";
        Finding::warn("open", format!("{id}: {warning}"), why, change)
    };
    told.map(of).collect()
}

fn versions(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut versions: BTreeSet<&str> = BTreeSet::new();
    for manager in &facts.job_managers {
        match &manager.version {
            Some(Ok(version)) => drop(versions.insert(version)),
            Some(Err(reason)) => {
                let seen = format!("{} at {}: {reason}", manager.id, manager.rest_address);
                let why = "it takes part in the election, but clients that are sent to it get no response";
                findings.push(Finding::warn(
                    "jobmanager",
                    seen,
                    why,
                    "set rest.address and rest.port to values that clients can reach; if its process is \
                 gone, its session will expire",
                ));
            }
            None => {}
        }
    }
    for worker in &facts.task_managers {
        let Some(rejection) = &worker.rejection else { continue };
        let (why, change) = (INCOMPATIBLE_RELEASE.means, INCOMPATIBLE_RELEASE.change);
        findings.push(Finding::error("version", format!("{}: {rejection}", worker.id), why, change));
    }
    let of_workers = facts.task_managers.iter().map(|worker| match worker.version.as_str() {
        "" => "an older version",
        version => version,
    });
    versions.extend(of_workers);
    if versions.iter().any(|version| *version != facts.version) {
        let seen = format!(
            "the processes run {}; this command is {}",
            versions.into_iter().collect::<Vec<_>>().join(", "),
            facts.version
        );
        let why =
            "two consecutive releases work together, but new features may need the newer one everywhere";
        findings.push(Finding::warn("version", seen, why, "complete the rolling upgrade"));
    } else if !versions.is_empty() {
        findings.push(Finding::ok(
            "version",
            format!("all processes run {}, the same as this command", facts.version),
        ));
    }
    findings
}

fn clocks(facts: &Facts) -> Vec<Finding> {
    let (why, change) = (
        "processing time and the timestamps of logs and events differ between hosts",
        "synchronize all clocks with NTP",
    );
    // The reported time is truncated to seconds, so add half a second to center the error.
    let managers =
        facts.job_managers.iter().filter_map(|manager| Some((&manager.id, manager.clock_ms? + 500)));
    let off = managers.filter(|(_, off)| off.abs() > MAX_CLOCK_SKEW_MS);
    let mut findings: Vec<Finding> = off
        .map(|(id, off)| {
            Finding::warn(
                "clock",
                format!(
                    "{id}: {} ms {} this machine",
                    off.abs(),
                    if off < 0 { "behind" } else { "ahead of" }
                ),
                why,
                change,
            )
        })
        .collect();
    let ahead = facts.task_managers.iter().filter(|worker| worker.ahead_ms > MAX_CLOCK_SKEW_MS);
    findings.extend(ahead.map(|worker| {
        Finding::warn(
            "clock",
            format!("{}: {} ms ahead of ZooKeeper", worker.id, worker.ahead_ms),
            why,
            change,
        )
    }));
    findings
}

fn slots(cluster: &ClusterFacts, workers: &[TaskManagerFacts]) -> Finding {
    let used = cluster.slots - cluster.free_slots;
    let largest = workers.iter().map(|worker| worker.slots).max().unwrap_or(0);
    let seen = format!(
        "{used} of {} in use, on {}",
        counted(cluster.slots, "slot"),
        counted(workers.len(), "TaskManager")
    );
    let change = SLOTS.change;
    if cluster.slots == 0 {
        return Finding::error(
            "slots",
            "no TaskManager has registered",
            "no job can run",
            "start TaskManagers with the same cluster-id and quorum",
        );
    }
    if used > cluster.slots - largest {
        let why = format!(
            "if the largest TaskManager dies, the cluster is {} short, and jobs wait",
            counted(used - (cluster.slots - largest), "slot")
        );
        return Finding::warn("slots", seen, &why, change);
    }
    Finding::ok("slots", seen)
}

fn checkpoints(facts: &Facts, cluster: &ClusterFacts) -> Option<Finding> {
    let managers = facts.job_managers.iter().map(|manager| host(&manager.rpc_address));
    let hosts: BTreeSet<&str> =
        managers.chain(facts.task_managers.iter().map(|worker| host(&worker.address))).collect();
    let Some(directory) = cluster.checkpoint_directory() else {
        return Some(Finding::ok("checkpoints", "in the data directory of the process"));
    };
    let seen = |kind: &str| {
        format!(
            "{directory} ({kind}), used by {}: {}",
            counted(hosts.len(), "host"),
            hosts.iter().copied().collect::<Vec<_>>().join(", ")
        )
    };
    let (why, change) = (
        "a TaskManager on another host cannot find the state to restore, so jobs fail at their first \
         restart",
        "use a directory that all hosts share (NFS, …), mounted at the same path everywhere",
    );
    if let Some(problem) = &cluster.checkpoint_problem {
        return Some(Finding::warn(
            "checkpoints",
            format!("{directory} cannot be reached from here: {problem}"),
            "if the cluster's processes cannot either, checkpoints fail, and jobs cannot be restored",
            "check s3.endpoint, s3.access-key and s3.secret-key, here and in the processes' configuration",
        ));
    }
    Some(match cluster.checkpoint_file_system.as_deref() {
        Some(S3) => Finding::ok("checkpoints", format!("{directory}, which all hosts share")),
        _ if hosts.len() < 2 => Finding::ok("checkpoints", format!("{directory}, used on one host")),
        Some(kind) if SHARED_FILE_SYSTEMS.contains(&kind) => Finding::ok("checkpoints", seen(kind)),
        Some(kind) => Finding::warn("checkpoints", seen(kind), why, change),
        None => Finding::warn("checkpoints", seen("not on this machine"), why, change),
    })
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    fn manager(id: &str, host: &str) -> JobManagerFacts {
        JobManagerFacts {
            id: id.into(),
            rpc_address: format!("{host}:6123"),
            rest_address: format!("{host}:8081"),
            version: Some(Ok("1".into())),
            clock_ms: Some(-400),
            problem: None,
            warning: None,
            zone: None,
        }
    }

    fn worker(id: &str, host: &str) -> TaskManagerFacts {
        TaskManagerFacts {
            id: id.into(),
            address: format!("{host}:1"),
            slots: 2,
            version: "1".into(),
            rejection: None,
            zone: None,
            ahead_ms: -30,
            warning: None,
            left_behind: Vec::new(),
        }
    }

    fn facts() -> Facts {
        let configuration = [("execution.checkpointing.dir".to_owned(), "/shared/c".to_owned())].into();
        let cluster = ClusterFacts {
            tables: Vec::new(),
            address: "a:8081".into(),
            configuration,
            slots: 4,
            free_slots: 2,
            running_jobs: 1,
            checkpoint_file_system: Some("nfs4".into()),
            checkpoint_problem: None,
            alerts: None,
        };
        Facts {
            job_managers: vec![manager("j1", "a"), manager("j2", "b")],
            task_managers: vec![worker("t1", "a"), worker("t2", "b")],
            cluster: Ok(cluster),
            ..Facts::new("1")
        }
    }

    fn told(facts: &Facts, check: &str) -> (Severity, String) {
        let of = judge(facts).into_iter().filter(|finding| finding.check == check);
        let worst = of.max_by_key(|finding| finding.severity).unwrap_or_else(|| panic!("no {check}"));
        (worst.severity, format!("{}; {}", worst.seen, worst.why))
    }

    #[test]
    fn healthy_cluster_passes_the_checks() {
        assert!(
            judge(&facts()).iter().all(|finding| finding.severity == Severity::Ok),
            "{:?}",
            judge(&facts())
        );
    }

    #[test]
    fn single_points_of_failure_are_reported() {
        let mut full = facts();
        full.job_managers.truncate(1);
        if let Ok(cluster) = &mut full.cluster {
            cluster.free_slots = 0;
            cluster.checkpoint_file_system = Some("ext4".into());
        }
        assert_eq!(told(&full, "standby").0, Severity::Warn);
        let (severity, slots) = told(&full, "slots");
        assert!(severity == Severity::Warn && slots.contains("2 slots short"), "{slots}");
        assert_eq!(told(&full, "checkpoints").0, Severity::Warn);
        let mut away = facts();
        if let Ok(cluster) = &mut away.cluster {
            cluster.checkpoint_file_system = Some(S3.into());
        }
        assert_eq!(told(&away, "checkpoints").0, Severity::Ok);
        if let Ok(cluster) = &mut away.cluster {
            cluster.checkpoint_problem = Some("no such bucket".into());
        }
        assert!(told(&away, "checkpoints").1.contains("no such bucket"));
    }

    #[test]
    fn versions_and_clocks_are_compared() {
        let mut mixed = facts();
        mixed.task_managers[0].version.clear();
        mixed.task_managers[1].ahead_ms = 5_000;
        mixed.job_managers[0].clock_ms = Some(-9_000);
        mixed.job_managers[1].version = Some(Err("refused".into()));
        assert!(told(&mixed, "version").1.contains("1, an older version"));
        let clocks = judge(&mixed).iter().filter(|finding| finding.check == "clock").count();
        assert_eq!((clocks, told(&mixed, "jobmanager").0), (2, Severity::Warn));
        mixed.task_managers[1].rejection = Some("no common protocol".into());
        assert_eq!(told(&mixed, "version").0, Severity::Error);
        mixed.cluster = Err("nobody leads".into());
        assert_eq!(told(&mixed, "jobmanager").0, Severity::Error);
    }
}
