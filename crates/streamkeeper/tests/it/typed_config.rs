//! A DataStream program reads configuration documents from ZooKeeper, and receives updates while it runs.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use serde_json::json;
use streamkeeper::datastream::{ConfigSource, Follow};
use streamkeeper::prelude::*;
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::config::edit::{Edit, SchemaEdit};
use streamkeeper_coordination::config::store::ConfigStore;
use streamkeeper_coordination::layout::Layout;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_keeper::server::{Keeper, ServerOptions};
use streamkeeper_zookeeper::{Options, ZooKeeper, block_on};

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(serde::Deserialize)]
struct Rules {
    threshold: u64,
}

/// Reports each revision that takes effect, with its threshold.
#[derive(Clone)]
struct RevisionReporter {
    last: Option<u64>,
    sender: mpsc::Sender<Option<(u64, u64)>>,
}

impl ProcessFunction<u64> for RevisionReporter {
    type Out = u64;

    fn open(&mut self, _: &streamkeeper::prelude::process::TaskInfo) -> Result {
        Ok(self.sender.send(None)?)
    }

    fn process_element(
        &mut self,
        _: u64,
        context: &mut ProcessContext<'_>,
        _: &mut Collector<u64>,
    ) -> Result {
        let Some(rules) = context.config::<Rules>("rules")? else { return Ok(()) };
        if self.last.replace(rules.revision()) != Some(rules.revision()) {
            self.sender.send(Some((rules.revision(), rules.threshold)))?;
        }
        Ok(())
    }
}

fn write_threshold(store: &ConfigStore, threshold: u64) -> u64 {
    let edit = Edit {
        author: "test".into(),
        time: String::new(),
        comment: String::new(),
        data: json!({"threshold": threshold}),
        schema: SchemaEdit::Keep,
        expected: None,
    };
    let plan = block_on(store.write(&Scope::Shared("rules".into()), edit, &BTreeSet::new()));
    plan.expect("document should be written").document.revision
}

/// Returns a keeper, its address, and a store on it.
fn start_keeper() -> (Keeper, String, ConfigStore) {
    let keeper = Keeper::start(ServerOptions::default()).expect("keeper should start");
    let quorum = keeper.client_address().expect("keeper should have a client address").to_string();
    let zookeeper =
        block_on(ZooKeeper::connect(Options::new(&quorum))).expect("ZooKeeper client should connect");
    (keeper, quorum, ConfigStore::new(zookeeper, Layout::default()))
}

/// Starts an unbounded job that reads the document `rules`. Returns it with its [`RevisionReporter`]'s reports.
fn start_job(
    quorum: &str,
    source: impl ConfigSource + 'static,
) -> (JobHandle, mpsc::Receiver<Option<(u64, u64)>>) {
    let (sender, revisions) = mpsc::channel();
    let env = StreamExecutionEnvironment::new();
    env.set("high-availability.zookeeper.quorum", quorum).expect("configuration should be valid");
    env.config_documents(["rules"]).set_config_source(source);
    env.from_sequence(0, u64::MAX).process(RevisionReporter { last: None, sender }).discard();
    (env.execute_async("thresholds").expect("job should start"), revisions)
}

#[test]
fn program_receives_documents_created_after_its_start() {
    let (_keeper, quorum, store) = start_keeper();
    let (job, revisions) = start_job(&quorum, ZooKeeperConfig);

    assert_eq!(revisions.recv_timeout(TIMEOUT), Ok(None), "the function should open without a document");
    for threshold in [7, 9] {
        let revision = write_threshold(&store, threshold);
        assert_eq!(revisions.recv_timeout(TIMEOUT), Ok(Some((revision, threshold))));
    }
    job.cancel();
    assert_eq!(job.wait().expect("job should be cancelled"), JobStatus::Canceled);
}

/// Reads the documents twice, as a JobManager does: to plan the job, and to subscribe. It writes a revision in
/// between.
struct WriteBeforeSubscribing(ConfigStore);

impl ConfigSource for WriteBeforeSubscribing {
    fn open(
        &self,
        job: &str,
        documents: &BTreeSet<String>,
        config: &Config,
    ) -> Result<(Arc<ConfigSnapshot>, Follow)> {
        let (planned, _) = ZooKeeperConfig.open(job, documents, config)?;
        write_threshold(&self.0, 7);
        let (_, follow) = ZooKeeperConfig.open(job, documents, config)?;
        Ok((planned, follow))
    }
}

#[test]
fn revision_written_between_planning_and_subscribing_reaches_the_job() {
    let (_keeper, quorum, store) = start_keeper();
    let (job, revisions) = start_job(&quorum, WriteBeforeSubscribing(store));

    assert_eq!(revisions.recv_timeout(TIMEOUT), Ok(None), "the function should open");
    assert_eq!(revisions.recv_timeout(TIMEOUT), Ok(Some((1, 7))));
    job.cancel();
    assert_eq!(job.wait().expect("job should be cancelled"), JobStatus::Canceled);
}

#[test]
fn job_without_zookeeper_fails_and_names_the_missing_key() {
    let env = StreamExecutionEnvironment::new();
    env.config_documents(["rules"]).set_config_source(ZooKeeperConfig);
    env.from_sequence(0, 1).discard();
    let error =
        env.execute("thresholds").expect_err("job should fail without a ZooKeeper quorum").to_string();
    assert!(error.contains("set high-availability.zookeeper.quorum"), "{error}");
}
