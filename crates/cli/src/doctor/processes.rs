//! `doctor` checks of JobManagers and TaskManagers. Performs no I/O.

use std::collections::BTreeSet;

use streamkeeper_cluster_alerts::rules::{
    INCOMPATIBLE_RELEASE, NO_LEADER, NO_STANDBY, SLOTS, ZOOKEEPER_REFUSES,
};

use super::facts::{ClusterFacts, Facts, JobManagerFacts, TaskManagerFacts, host};
use super::finding::Finding;
use crate::output::numbers::count_with_noun;

/// The tolerated clock skew; more skew makes the timestamps of logs and events misleading. The limit allows
/// for JobManagers reporting their time in whole seconds.
const MAX_CLOCK_SKEW_MS: i64 = 2_000;

/// The file system name for S3, which counts as shared by all hosts.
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

pub(super) fn run_checks(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let cluster = match &facts.cluster {
        Ok(cluster) => {
            findings.push(Finding::ok(
                "jobmanager",
                format!(
                    "the cluster responds at {}, with {}",
                    cluster.address,
                    count_with_noun(cluster.running_jobs, "running job")
                ),
            ));
            Some(cluster)
        }
        Err(reason)
            if facts.job_managers.is_empty()
                && !facts.znodes.root_exists
                && facts.znodes.unreadable.is_empty() =>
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
        findings.push(check_standby(&facts.job_managers));
    }
    findings.extend(check_reported_problems(&facts.job_managers));
    findings.extend(check_exposure(facts));
    findings.extend(check_versions(facts));
    findings.extend(check_clocks(facts));
    if let Some(cluster) = cluster {
        findings.push(check_slots(cluster, &facts.task_managers));
        findings.extend(check_checkpoint_directory(facts, cluster));
    }
    findings
}

fn check_standby(managers: &[JobManagerFacts]) -> Finding {
    let hosts: BTreeSet<&str> = managers.iter().map(|manager| host(&manager.rpc_address)).collect();
    match (managers.len(), hosts.len()) {
        (0 | 1, _) => {
            Finding::warn("standby", "1 JobManager and no standby", NO_STANDBY.means, NO_STANDBY.change)
        }
        (count, 1) => {
            let observation =
                format!("{count} JobManagers, all on {}", hosts.into_iter().next().unwrap_or_default());
            Finding::ok("standby", observation)
        }
        (count, hosts) => Finding::ok("standby", format!("{count} JobManagers on {hosts} hosts")),
    }
}

fn check_reported_problems(managers: &[JobManagerFacts]) -> Vec<Finding> {
    let problems = managers.iter().filter_map(|manager| Some((&manager.id, manager.problem.as_ref()?)));
    let to_finding = |(id, problem): (&String, &String)| {
        let impact = ZOOKEEPER_REFUSES.means;
        let remedy = ZOOKEEPER_REFUSES.change;
        Finding::error("jobmanager", format!("{id} {problem}"), impact, remedy)
    };
    problems.map(to_finding).collect()
}

/// Converts the warnings that processes publish to findings, one per line.
fn check_exposure(facts: &Facts) -> Vec<Finding> {
    let managers = facts.job_managers.iter().map(|manager| (&manager.id, &manager.warnings));
    let workers = facts.task_managers.iter().map(|worker| (&worker.id, &worker.warnings));
    let warnings = managers
        .chain(workers)
        .flat_map(|(id, warnings)| warnings.iter().map(move |warning| (id, warning.text.as_str())));
    let to_finding = |(id, warning): (&String, &str)| {
        let impact = "anyone who submits a job can read and write whatever the cluster's processes can";
        let remedy = "follow the warning (streamkeeper doctor --security lists all checks), or restrict who can \
         reach the port";
        Finding::warn("open", format!("{id}: {warning}"), impact, remedy)
    };
    warnings.map(to_finding).collect()
}

fn check_versions(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut versions: BTreeSet<&str> = BTreeSet::new();
    for manager in &facts.job_managers {
        match &manager.version {
            Some(Ok(version)) => drop(versions.insert(version)),
            Some(Err(reason)) => {
                let observation = format!("{} at {}: {reason}", manager.id, manager.rest_address);
                let impact = "it takes part in the election, but clients that are sent to it get no response";
                findings.push(Finding::warn(
                    "jobmanager",
                    observation,
                    impact,
                    "set rest.address and rest.port to values that clients can reach; if its process is \
                 gone, its session will expire",
                ));
            }
            None => {}
        }
    }

    for worker in &facts.task_managers {
        let Some(rejection) = &worker.rejection else { continue };
        let impact = INCOMPATIBLE_RELEASE.means;
        let remedy = INCOMPATIBLE_RELEASE.change;
        findings.push(Finding::error("version", format!("{}: {rejection}", worker.id), impact, remedy));
    }

    let worker_versions = facts.task_managers.iter().map(|worker| match worker.version.as_str() {
        "" => "an unknown version",
        version => version,
    });
    versions.extend(worker_versions);
    if versions.iter().any(|version| *version != facts.version) {
        let observation = format!(
            "the processes run {}; this command is {}",
            versions.into_iter().collect::<Vec<_>>().join(", "),
            facts.version
        );
        let impact = "mixed versions are meant only for the duration of an upgrade";
        findings.push(Finding::warn("version", observation, impact, "complete the upgrade"));
    } else if !versions.is_empty() {
        findings.push(Finding::ok(
            "version",
            format!("all processes run {}, the same as this command", facts.version),
        ));
    }
    findings
}

fn check_clocks(facts: &Facts) -> Vec<Finding> {
    let impact = "processing time and the timestamps of logs and events differ between hosts";
    let remedy = "synchronize all clocks with NTP";
    // The reported time is truncated to seconds, so add half a second to center the error.
    let managers =
        facts.job_managers.iter().filter_map(|manager| Some((&manager.id, manager.clock_skew_ms? + 500)));
    let skewed = managers.filter(|(_, skew)| skew.abs() > MAX_CLOCK_SKEW_MS);
    let mut findings: Vec<Finding> = skewed
        .map(|(id, skew)| {
            Finding::warn(
                "clock",
                format!(
                    "{id}: {} ms {} this machine",
                    skew.abs(),
                    if skew < 0 { "behind" } else { "ahead of" }
                ),
                impact,
                remedy,
            )
        })
        .collect();

    let ahead = facts.task_managers.iter().filter(|worker| worker.clock_ahead_ms > MAX_CLOCK_SKEW_MS);
    findings.extend(ahead.map(|worker| {
        Finding::warn(
            "clock",
            format!("{}: {} ms ahead of ZooKeeper", worker.id, worker.clock_ahead_ms),
            impact,
            remedy,
        )
    }));
    findings
}

fn check_slots(cluster: &ClusterFacts, workers: &[TaskManagerFacts]) -> Finding {
    let used = cluster.slots - cluster.free_slots;
    let largest_worker_slots = workers.iter().map(|worker| worker.slots).max().unwrap_or(0);
    let observation = format!(
        "{used} of {} in use, on {}",
        count_with_noun(cluster.slots, "slot"),
        count_with_noun(workers.len(), "TaskManager")
    );
    let remedy = SLOTS.change;
    if cluster.slots == 0 {
        return Finding::error(
            "slots",
            "no TaskManager has registered",
            "no job can run",
            "start TaskManagers with the same cluster-id and quorum",
        );
    }
    if used > cluster.slots - largest_worker_slots {
        let impact = format!(
            "if the largest TaskManager dies, the cluster is {} short, and jobs wait",
            count_with_noun(used - (cluster.slots - largest_worker_slots), "slot")
        );
        return Finding::warn("slots", observation, &impact, remedy);
    }
    Finding::ok("slots", observation)
}

fn check_checkpoint_directory(facts: &Facts, cluster: &ClusterFacts) -> Option<Finding> {
    let managers = facts.job_managers.iter().map(|manager| host(&manager.rpc_address));
    let hosts: BTreeSet<&str> =
        managers.chain(facts.task_managers.iter().map(|worker| host(&worker.address))).collect();
    let Some(directory) = cluster.checkpoint_directory() else {
        return Some(Finding::ok("checkpoints", "in the data directory of the process"));
    };
    let observation = |kind: &str| {
        format!(
            "{directory} ({kind}), used by {}: {}",
            count_with_noun(hosts.len(), "host"),
            hosts.iter().copied().collect::<Vec<_>>().join(", ")
        )
    };
    let impact = "a TaskManager on another host cannot find the state to restore, so jobs fail at their first \
         restart";
    let remedy = "use a directory that all hosts share (NFS, …), mounted at the same path everywhere";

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
        Some(kind) if SHARED_FILE_SYSTEMS.contains(&kind) => Finding::ok("checkpoints", observation(kind)),
        Some(kind) => Finding::warn("checkpoints", observation(kind), impact, remedy),
        None => Finding::warn("checkpoints", observation("not on this machine"), impact, remedy),
    })
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    fn job_manager_facts(id: &str, host: &str) -> JobManagerFacts {
        JobManagerFacts {
            id: id.into(),
            rpc_address: format!("{host}:6123"),
            rest_address: format!("{host}:8081"),
            version: Some(Ok("1".into())),
            clock_skew_ms: Some(-400),
            problem: None,
            warnings: Vec::new(),
            zone: None,
        }
    }

    fn task_manager_facts(id: &str, host: &str) -> TaskManagerFacts {
        TaskManagerFacts {
            id: id.into(),
            address: format!("{host}:1"),
            slots: 2,
            version: "1".into(),
            rejection: None,
            zone: None,
            clock_ahead_ms: -30,
            warnings: Vec::new(),
            stuck_tasks: Vec::new(),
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
            job_managers: vec![job_manager_facts("j1", "a"), job_manager_facts("j2", "b")],
            task_managers: vec![task_manager_facts("t1", "a"), task_manager_facts("t2", "b")],
            cluster: Ok(cluster),
            ..Facts::new("1")
        }
    }

    fn worst_finding(facts: &Facts, check: &str) -> (Severity, String) {
        let matching = run_checks(facts).into_iter().filter(|finding| finding.check == check);
        let worst = matching.max_by_key(|finding| finding.severity).unwrap_or_else(|| panic!("no {check}"));
        (worst.severity, format!("{}; {}", worst.observation, worst.impact))
    }

    #[test]
    fn healthy_cluster_passes_the_checks() {
        assert!(
            run_checks(&facts()).iter().all(|finding| finding.severity == Severity::Ok),
            "{:?}",
            run_checks(&facts())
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

        assert_eq!(worst_finding(&full, "standby").0, Severity::Warn);
        let (severity, slots) = worst_finding(&full, "slots");
        assert!(severity == Severity::Warn && slots.contains("2 slots short"), "{slots}");
        assert_eq!(worst_finding(&full, "checkpoints").0, Severity::Warn);

        let mut remote = facts();
        if let Ok(cluster) = &mut remote.cluster {
            cluster.checkpoint_file_system = Some(S3.into());
        }
        assert_eq!(worst_finding(&remote, "checkpoints").0, Severity::Ok);

        if let Ok(cluster) = &mut remote.cluster {
            cluster.checkpoint_problem = Some("no such bucket".into());
        }
        assert!(worst_finding(&remote, "checkpoints").1.contains("no such bucket"));
    }

    #[test]
    fn version_mismatches_and_clock_skew_are_reported() {
        let mut mixed = facts();
        mixed.task_managers[0].version.clear();
        mixed.task_managers[1].clock_ahead_ms = 5_000;
        mixed.job_managers[0].clock_skew_ms = Some(-9_000);
        mixed.job_managers[1].version = Some(Err("refused".into()));
        assert!(worst_finding(&mixed, "version").1.contains("1, an unknown version"));
        let clocks = run_checks(&mixed).iter().filter(|finding| finding.check == "clock").count();
        assert_eq!((clocks, worst_finding(&mixed, "jobmanager").0), (2, Severity::Warn));
        mixed.task_managers[1].rejection = Some("no common protocol".into());
        assert_eq!(worst_finding(&mixed, "version").0, Severity::Error);
        mixed.cluster = Err("nobody leads".into());
        assert_eq!(worst_finding(&mixed, "jobmanager").0, Severity::Error);
    }
}
