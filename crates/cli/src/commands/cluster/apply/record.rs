//! What a cluster remembers of a project: the objects that it owns, and the jobs that it has started.
//!
//! Invariant: an object is recorded before it is created, and stays recorded until it has been dropped.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use streamkeeper_cluster::rest::bodies::projects::{ProjectList, RecordVersion, RecordWrite};
use streamkeeper_coordination::catalog::ObjectName;
use streamkeeper_dataflow::base::job_id::JobId;

use super::members::Member;
use crate::Failure;
use crate::commands::cluster::client::Client;
use crate::project::Kind;
use crate::rest_client::Response;

pub(super) const PROJECTS_PATH: &str = "/v1/streamkeeper/projects";

/// The stored record of a project.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The id of the apply that has begun, and not finished.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) apply: Option<String>,
    /// The project's objects, by [`key`].
    pub(super) objects: BTreeMap<String, Owned>,
    /// Each job that the project has ever defined, by name.
    pub(super) jobs: BTreeMap<String, JobHistory>,
}

/// What keeps a project from writing a job's output twice, also once the cluster has forgotten that job.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct JobHistory {
    /// Whether the job is known to have started. An interrupted apply may have started it all the same.
    pub(super) has_started: bool,
    /// The digests of the addresses of its sinks, except those that another job has claimed.
    pub(super) sinks: BTreeSet<String>,
}

/// An object that belongs to a project.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Owned {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// The database and the name in the cluster's catalog. A database has an empty name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) path: Option<ObjectName>,
    /// The digest of a definition that the cluster does not store, such as that of a function.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) digest: Option<String>,
    /// The index or grant that the object is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) member: Option<Member>,
    /// Whether the files no longer define the object. Another project can then claim it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_removed: bool,
}

/// Identifies an object, whichever kind of its namespace it has.
pub(super) fn key(kind: Kind, name: &str) -> String {
    format!("{} {name}", kind.namespace())
}

pub(super) fn digest(text: &str) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()))
}

/// The records of a cluster, as one project sees them.
pub(super) struct Records {
    name: String,
    version: Option<i32>,
    pub(super) own: Record,
    /// The other project that defines an object of the cluster, by the object's key.
    pub(super) other_owners: BTreeMap<String, String>,
}

impl Records {
    pub(super) fn fetch(client: &Client, name: &str) -> Result<Self, Failure> {
        let ProjectList::<Record> { projects } = client.get_as(PROJECTS_PATH)?.body;
        let mut records = Self {
            name: name.to_owned(),
            version: None,
            own: Record::default(),
            other_owners: BTreeMap::new(),
        };
        for project in projects {
            if project.name == name {
                records.version = Some(project.version);
                records.own = project.record;
                continue;
            }
            let objects = project.record.objects.into_iter();
            let defined = objects.filter(|(_, object)| !object.is_removed && object.digest.is_none());
            records.other_owners.extend(defined.map(|(key, _)| (key, project.name.clone())));
        }
        Ok(records)
    }

    /// Supersedes any earlier apply of the project, and claims the objects of `planned`. Returns the version
    /// that the steps of this apply must name.
    pub(super) fn begin(&self, client: &Client, planned: &Record) -> Result<i32, Failure> {
        let mut record = Record { apply: Some(JobId::random().to_string()), ..self.own.clone() };
        for (key, object) in &planned.objects {
            // The old digest stays, so that the next apply still shows the change if this one is interrupted.
            let digest = record.objects.get(key).and_then(|old| old.digest.clone());
            let digest = object.digest.as_ref().map(|_| digest.unwrap_or_default());
            record.objects.insert(key.clone(), Owned { digest, ..object.clone() });
        }
        for (name, job) in &planned.jobs {
            record.jobs.entry(name.clone()).or_default().sinks.extend(job.sinks.iter().cloned());
        }
        self.write(client, &record, self.version)
    }

    /// Replaces the record if it still has `version`, and returns its new version.
    pub(super) fn write(
        &self,
        client: &Client,
        record: &Record,
        version: Option<i32>,
    ) -> Result<i32, Failure> {
        let path = format!("{PROJECTS_PATH}/{}", self.name);
        let Some(response) = client.put_unless_changed(&path, &RecordWrite { record, version })? else {
            return Err(Failure::job(format!(
                "another apply of the project `{}` has started, so this one ends here",
                self.name
            )));
        };
        Ok(Response::<RecordVersion>::parse(response)?.version)
    }
}
