//! The execution environment, which defines and starts jobs.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use futures_core::Stream;
use streamkeeper_dataflow::api::node::SourceNode;
use streamkeeper_dataflow::api::source::Source;
use streamkeeper_dataflow::config::{Config, RECOVERY_PATH, file, state_memory};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{JobHandle, JobStatus, max_parallelism};
use streamkeeper_dataflow::processing::pacing::PacedOperator;
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_start::launch::launch_with_reset;
use xxhash_rust::xxh3::xxh3_64;

use crate::Data;
use crate::async_io::runtime::runtime;
use crate::chain::OperatorMeta;
use crate::config_source::{ConfigSource, Follow};
use crate::error::{Error, operator_error};
use crate::executor::{PipelineExecutor, StreamGraph};
use crate::fallback_log;
use crate::feed::{Feed, FeedHandle, Retention};
use crate::parallelism::Parallelism;
use crate::source::{CollectionSource, NumberSequenceSource};
use crate::state::UnclaimedPolicy;
use crate::stream::DataStream;
use crate::task_input::FromSource;
use crate::watermark::{TimestampAssigner, WatermarkGenerator, WatermarkStrategy};

/// A function that adds a sink to the graph. It runs when the job is executed, once the sink's settings are
/// final.
type PendingSink = Box<dyn FnOnce(&Topology)>;

/// The job graph under construction.
pub(crate) struct Topology {
    pub(crate) graph: RefCell<JobGraph>,
    pending_sinks: RefCell<Vec<PendingSink>>,
    /// The use count of each generated uid, to number otherwise identical operators.
    uid_counts: RefCell<HashMap<u64, u32>>,
    pub(crate) parallelism: std::cell::Cell<usize>,
    /// Errors in the job definition.
    errors: RefCell<Vec<String>>,
    /// A feature in use that requires the tasks to run in this process.
    local_only_feature: std::cell::Cell<Option<&'static str>>,
    /// Whether operators drop restored state that their functions no longer declare.
    pub(crate) unclaimed: RefCell<UnclaimedPolicy>,
}

impl Topology {
    pub(crate) fn new(max_parallelism: u16, parallelism: usize) -> Self {
        Self {
            graph: RefCell::new(JobGraph::new(max_parallelism)),
            pending_sinks: RefCell::default(),
            uid_counts: RefCell::default(),
            parallelism: std::cell::Cell::new(parallelism),
            errors: RefCell::default(),
            local_only_feature: std::cell::Cell::default(),
            unclaimed: RefCell::default(),
        }
    }

    /// Returns the default parallelism for new operators.
    pub(crate) fn parallelism(&self) -> Parallelism {
        Parallelism::job_default(self.parallelism.get())
    }

    /// Marks the job as invalid. Only the first reason is reported.
    pub(crate) fn reject(&self, reason: String) {
        self.errors.borrow_mut().push(reason);
    }

    /// Records that `feature` requires local execution.
    pub(crate) fn require_local_execution(&self, feature: &'static str) {
        self.local_only_feature.set(Some(feature));
    }

    /// Takes the first error in the job definition, if any.
    pub(crate) fn take_error(&self) -> Option<String> {
        self.errors.take().into_iter().next()
    }

    /// Generates a uid that is stable as long as the operator's kind and upstream operators are unchanged.
    pub(crate) fn generate_uid(&self, kind: &str, parents: &[String]) -> String {
        let text = format!("{kind}({})", parents.join(","));
        let hash = xxh3_64(text.as_bytes());
        let mut uid_counts = self.uid_counts.borrow_mut();
        let count = uid_counts.entry(hash).or_insert(0);
        *count += 1;
        match *count {
            1 => format!("{hash:016x}"),
            n => format!("{:016x}", xxh3_64(format!("{text}#{n}").as_bytes())),
        }
    }

    /// Generates a uid for each operator of a chain that has none, and returns the last operator's uid.
    pub(crate) fn assign_uids(
        &self,
        parents: Vec<String>,
        visit: impl FnOnce(&mut dyn FnMut(&mut OperatorMeta)),
    ) -> String {
        let mut upstream_uids = parents;
        visit(&mut |operator| {
            let uid = operator.uid.get_or_insert_with(|| self.generate_uid(operator.kind, &upstream_uids));
            upstream_uids = vec![uid.clone()];
        });
        upstream_uids.join(",")
    }

    pub(crate) fn add_sink(&self, sink: impl FnOnce(&Topology) + 'static) {
        self.pending_sinks.borrow_mut().push(Box::new(sink));
    }
}

/// The entry point of a job: creates streams from sources, and executes the resulting dataflow.
///
/// ```
/// use streamkeeper_datastream::StreamExecutionEnvironment;
///
/// let env = StreamExecutionEnvironment::new();
/// let lengths = env.from_collection(["to", "be"].map(String::from)).map(|word| word.len()).collect();
/// env.execute("lengths")?;
/// assert_eq!(lengths.take(), [2, 2]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
pub struct StreamExecutionEnvironment {
    pub(crate) topology: Rc<Topology>,
    pub(crate) config: RefCell<Config>,
    from_checkpoint: RefCell<Option<PathBuf>>,
    /// Warnings from before a logger was installed. They are logged when a job starts.
    warnings: RefCell<Vec<String>>,
    /// The names of the live configuration documents that the job reads.
    documents: RefCell<BTreeSet<String>>,
    config_source: RefCell<Option<Box<dyn ConfigSource>>>,
    executor: RefCell<Option<Box<dyn PipelineExecutor>>>,
    /// The job's iterator, channel and `Stream` sources.
    feeds: RefCell<Vec<FeedHandle>>,
}

impl std::fmt::Debug for StreamExecutionEnvironment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamExecutionEnvironment").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Default for StreamExecutionEnvironment {
    fn default() -> Self {
        Self::new()
    }
}

impl StreamExecutionEnvironment {
    /// Creates an environment with the default configuration.
    pub fn new() -> Self {
        Self::with_config(Config::default())
    }

    /// Creates an environment with the given configuration.
    pub fn with_config(config: Config) -> Self {
        let topology = Topology::new(max_parallelism::for_planning(&config), config.parallelism());
        Self {
            topology: Rc::new(topology),
            config: RefCell::new(config),
            from_checkpoint: RefCell::new(None),
            warnings: RefCell::default(),
            documents: RefCell::default(),
            config_source: RefCell::default(),
            executor: RefCell::default(),
            feeds: RefCell::default(),
        }
    }

    /// Applies `streamkeeper.yaml` (or the file in `$STREAMKEEPER_CONF`), and then the command-line arguments
    /// `--parallelism N`, `--set KEY=VALUE`, `--from-checkpoint PATH` and `--allow-non-restored-state`.
    /// Returns the remaining arguments.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or a value is invalid for its key.
    pub fn configure(&self, arguments: impl IntoIterator<Item = String>) -> Result<Vec<String>, Error> {
        let env = self;
        if let Some(path) = file::path() {
            for (key, value) in file::read(&path).map_err(|error| Error::Configuration(error.into()))? {
                env.set(&key, &value)?;
            }
        }

        let mut rest = Vec::new();
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            let mut value = || {
                arguments.next().ok_or_else(|| {
                    Error::Configuration(format!("`{argument}` needs a value; usage: {}", Self::USAGE))
                })
            };
            match argument.as_str() {
                "--parallelism" => env.set("parallelism.default", &value()?)?,
                "--from-checkpoint" => env.restore_from(value()?),
                "--allow-non-restored-state" => {
                    env.set("execution.state-recovery.ignore-unclaimed-state", "true")?;
                }
                "--set" => {
                    let entry = value()?;
                    let (key, value) = entry.split_once('=').ok_or_else(|| {
                        Error::Configuration(format!("--set {entry}: write it as --set key=value"))
                    })?;
                    env.set(key.trim(), value.trim())?;
                }
                _ => rest.push(argument),
            }
        }
        Ok(rest)
    }

    /// The usage line for the arguments that [`Self::configure`] accepts.
    pub const USAGE: &str =
        "[--parallelism N] [--set KEY=VALUE]... [--from-checkpoint PATH] [--allow-non-restored-state]";

    /// Passes jobs to `executor` instead of running them in this process.
    pub fn set_executor(&self, executor: impl PipelineExecutor + 'static) -> &Self {
        *self.executor.borrow_mut() = Some(Box::new(executor));
        self
    }

    /// Whether jobs are passed to an [executor](Self::set_executor), as in a cluster's process.
    pub fn has_executor(&self) -> bool {
        self.executor.borrow().is_some()
    }

    /// Sets a key of Flink's configuration, such as `execution.checkpointing.interval`.
    ///
    /// # Errors
    /// Fails if the value is invalid for the key.
    pub fn set(&self, key: &str, value: &str) -> Result<(), Error> {
        let mut config = self.config.borrow_mut();
        if let Some(warning) = config.set(key, value).map_err(|error| Error::Configuration(error.into()))? {
            if fallback_log::has_subscriber() {
                relay_warning!("{warning}");
            } else {
                self.warnings.borrow_mut().push(warning);
            }
        }
        // Update the parallelism only for this key, so that setting other keys does not undo
        // `set_parallelism`.
        if key == "parallelism.default" {
            self.topology.parallelism.set(config.parallelism());
        }
        self.topology.graph.borrow_mut().max_parallelism = max_parallelism::for_planning(&config);
        Ok(())
    }

    /// Sets the default parallelism of operators that are added after this call.
    pub fn set_parallelism(&self, parallelism: usize) -> &Self {
        self.topology.parallelism.set(parallelism.max(1));
        self
    }

    /// Enables periodic checkpoints at the given interval.
    ///
    /// # Errors
    /// Fails if the interval is invalid.
    pub fn enable_checkpointing(&self, interval: std::time::Duration) -> Result<(), Error> {
        self.set("execution.checkpointing.interval", &format!("{} ms", interval.as_millis()))
    }

    /// Restores the job from a savepoint or checkpoint: a `chk-<n>` directory, or the checkpoint directory
    /// that contains it.
    ///
    /// Call it before adding SQL to the job, because the state determines how SQL is planned.
    pub fn restore_from(&self, checkpoint: impl Into<PathBuf>) {
        *self.from_checkpoint.borrow_mut() = Some(checkpoint.into());
    }

    /// The savepoint or checkpoint from which the job will be restored.
    pub fn restore_path(&self) -> Option<PathBuf> {
        self.from_checkpoint.borrow().clone().or_else(|| self.config.borrow().job().recovery_path)
    }

    /// Declares the live configuration documents that the job's functions read with
    /// [`ProcessContext::config`](crate::ProcessContext::config).
    pub fn config_documents<D: Into<String>>(&self, names: impl IntoIterator<Item = D>) -> &Self {
        self.documents.borrow_mut().extend(names.into_iter().map(Into::into));
        self
    }

    /// Sets the source of live configuration documents, for this job and later ones.
    pub fn set_config_source(&self, source: impl ConfigSource + 'static) -> &Self {
        *self.config_source.borrow_mut() = Some(Box::new(source));
        self
    }

    /// Creates a stream from a source, with the default parallelism.
    pub fn from_source<T: Data>(
        &self,
        source: impl Source<Records<T>> + 'static,
    ) -> DataStream<T, FromSource<T>> {
        self.add_source("Source", Arc::new(source), self.topology.parallelism())
    }

    /// Creates a stream from a source, with a watermark strategy and a name, like Flink's `fromSource`.
    pub fn from_source_with<T, G, A>(
        &self,
        source: impl Source<Records<T>> + 'static,
        strategy: WatermarkStrategy<T, G, A>,
        name: &str,
    ) -> DataStream<T, FromSource<T>>
    where
        T: Data,
        G: WatermarkGenerator<T>,
        A: TimestampAssigner<T>,
    {
        self.from_source(source).name(name).assign_timestamps_and_watermarks(strategy)
    }

    /// Creates a bounded stream of the given records, in order.
    pub fn from_collection<T: Data + Sync>(
        &self,
        records: impl IntoIterator<Item = T>,
    ) -> DataStream<T, FromSource<T>> {
        let source = CollectionSource::new(records.into_iter().collect());
        self.add_source("Collection Source", Arc::new(source), Parallelism::explicit(1))
    }

    /// Creates a stream of the numbers in `from..to`. Unlike in Flink, `to` is exclusive. Each subtask reads
    /// one range.
    pub fn from_sequence(&self, from: u64, to: u64) -> DataStream<u64, FromSource<u64>> {
        let source = NumberSequenceSource { from, to };
        self.add_source("Sequence Source", Arc::new(source), self.topology.parallelism())
    }

    /// Creates a stream from an iterator, which may block and may be unbounded. One subtask reads it, through
    /// a dedicated thread.
    ///
    /// After a restart the job resumes at its checkpoint. In a new process it iterates from the start and
    /// skips the records already read, so the iterator must be deterministic. Otherwise use
    /// [`Self::from_channel`].
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let env = StreamExecutionEnvironment::new();
    /// let squares = env.from_iterator((1u64..).map(|n| n * n).take_while(|n| *n < 20)).collect();
    /// env.execute("squares")?;
    /// assert_eq!(squares.take(), [1, 4, 9, 16]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn from_iterator<T: Data>(
        &self,
        records: impl IntoIterator<Item = T, IntoIter: Send + 'static>,
    ) -> DataStream<T, FromSource<T>> {
        let mut records = records.into_iter();
        self.add_feed("Iterator Source", Feed::new(move || records.next(), true))
    }

    /// Creates a stream from a channel's receiver, or any other blocking iterator. The stream ends when the
    /// channel is closed.
    ///
    /// A restart loses nothing: records are retained in memory until a checkpoint completes. The source
    /// triggers a checkpoint at 131,072 retained records, and pauses at 262,144. [`JobHandle::stop`] first
    /// processes the records that were sent before the call. A crash of the process loses the channel, so the
    /// job runs in this process, not in a cluster.
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let (orders, received) = std::sync::mpsc::channel();
    /// let env = StreamExecutionEnvironment::new();
    /// let totals = env.from_channel(received).key_by(|_: &u64| ()).sum(|total| total).collect();
    /// let job = env.execute_async("totals")?;
    /// [3, 4].into_iter().for_each(|order| orders.send(order).expect("the job runs"));
    /// drop(orders);
    /// job.wait().expect("it ends with the channel");
    /// assert_eq!(totals.take(), [3, 7]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn from_channel<T: Data>(
        &self,
        receiver: impl IntoIterator<Item = T, IntoIter: Send + 'static>,
    ) -> DataStream<T, FromSource<T>> {
        self.topology.require_local_execution("from_channel()");
        let mut records = receiver.into_iter();
        self.add_feed("Channel Source", Feed::new(move || records.next(), false))
    }

    /// Creates a stream from an asynchronous `futures` stream, which is polled on tokio. It has the
    /// guarantees and limits of [`Self::from_channel`].
    ///
    /// ```
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// # let readings = futures_util::stream::iter([20.5, 21.0]);
    /// let env = StreamExecutionEnvironment::new();
    /// let warm = env.from_stream(readings).filter(|celsius| *celsius > 20.7).collect();
    /// env.execute("readings")?;
    /// assert_eq!(warm.take(), [21.0]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn from_stream<T: Data>(
        &self,
        records: impl Stream<Item = T> + Send + 'static,
    ) -> DataStream<T, FromSource<T>> {
        self.topology.require_local_execution("from_stream()");
        if let Err(error) = runtime() {
            self.topology.reject(error.to_string());
        }
        let mut records = Box::pin(records);
        let next =
            move || runtime().ok()?.block_on(std::future::poll_fn(|cx| records.as_mut().poll_next(cx)));
        self.add_feed("Stream Source", Feed::new(next, false))
    }

    fn add_feed<T: Data>(&self, name: &'static str, feed: Feed<T>) -> DataStream<T, FromSource<T>> {
        self.feeds.borrow_mut().push(feed.handle());
        self.add_source(name, Arc::new(feed), Parallelism::explicit(1))
    }

    fn add_source<T: Data>(
        &self,
        name: &'static str,
        source: Arc<dyn Source<Records<T>>>,
        parallelism: Parallelism,
    ) -> DataStream<T, FromSource<T>> {
        let uid = self.topology.generate_uid(name, &[]);
        let node = SourceNode { name: name.to_owned(), uid, source, watermarks: None };
        DataStream::new(self.topology.clone(), FromSource { node: Arc::new(node), parallelism })
    }

    /// Runs the job and waits until it ends. Afterwards the environment is empty, and can define another job.
    ///
    /// # Errors
    /// Fails if the job is invalid, cannot start, or fails.
    pub fn execute(&self, name: &str) -> Result<JobStatus, Error> {
        if let Some(executor) = &*self.executor.borrow() {
            return executor.execute(self.plan(name)?);
        }
        let job = self.execute_async(name)?;
        job.wait().map_err(|source| Error::Job { name: name.to_owned(), source })
    }

    /// Starts the job and returns its handle. Afterwards the environment is empty. A job that starts from a
    /// checkpoint has restored its state when this returns.
    ///
    /// # Errors
    /// Fails if the job is invalid or cannot start, or the checkpoint's state is incompatible with it.
    pub fn execute_async(&self, name: &str) -> Result<JobHandle, Error> {
        if self.executor.borrow().is_some() {
            return Err(Error::InvalidJob(
                "execute_async() is not supported in a cluster, because its handle controls only a local job; use execute()".into(),
            ));
        }

        fallback_log::install();
        self.warnings.take().iter().for_each(|warning| relay_warning!("{warning}"));
        // The requirement is met, and does not apply to the next job.
        self.topology.local_only_feature.take();
        let mut graph = self.take_graph()?;
        let documents = self.documents.take();
        let config = self.config.borrow();
        streamkeeper_files::settings::configure(config.entries());

        // Configure state memory only once: the first job's settings apply to the whole process.
        if !StateMemory::is_configured() {
            state_memory(&config, None).configure();
        }

        let (settings, implied_settings_note) = config.job_of(&graph);
        if let Some(note) = implied_settings_note {
            eprintln!("{note}");
        }

        let name = settings.name.as_deref().unwrap_or(name);
        let restore_path =
            self.from_checkpoint.borrow_mut().take().or_else(|| settings.recovery_path.clone());
        max_parallelism::resolve(&mut graph, &config, restore_path.as_deref());
        let (initial_documents, subscribe) = match self.open_documents(name, &documents, &config)? {
            Some((snapshot, subscribe)) => (snapshot, Some(subscribe)),
            None => (Arc::default(), None),
        };

        let feeds = self.feeds.take();
        if settings.restart != RestartStrategy::None {
            feeds.iter().for_each(|feed| feed.set_retention(Retention::RequestCheckpoint));
        }

        let job_error = |source| Error::Job { name: name.to_owned(), source };
        let mut job = launch_with_reset(
            graph,
            name,
            &settings,
            restore_path.as_deref(),
            initial_documents,
            config.event_time_reset(),
        )
        .map_err(job_error)?;
        job.start_notices().iter().for_each(|notice| eprintln!("{notice}"));
        feeds.into_iter().for_each(|feed| feed.connect(&mut job, settings.checkpoint_timeout));
        if let Some(subscribe) = subscribe {
            match subscribe(job.reconfigurer()) {
                Ok(subscription) => job.keep(subscription),
                Err(error) => {
                    job.cancel();
                    return Err(Error::Configuration(operator_error(error).to_string()));
                }
            }
        }
        if restore_path.is_some() { job.restored().map_err(job_error) } else { Ok(job) }
    }

    /// Builds the job for an external executor, and empties the environment.
    fn plan(&self, name: &str) -> Result<StreamGraph, Error> {
        if let Some(feature) = self.topology.local_only_feature.take() {
            return Err(Error::InvalidJob(format!(
                "{feature} needs a job that runs in one process; in a cluster, use a source or sink connector instead, such as files or Kafka"
            )));
        }

        let graph = self.take_graph()?;
        let mut config = self.config.borrow().clone();
        if let Some(restore_path) = self.from_checkpoint.borrow_mut().take() {
            config
                .set(RECOVERY_PATH, &restore_path.display().to_string())
                .map_err(|error| Error::Configuration(error.into()))?;
        }

        let settings = config.job_of(&graph).0;
        let feeds = self.feeds.take();
        if settings.restart != RestartStrategy::None && settings.checkpoint_interval.is_some() {
            feeds.iter().for_each(|feed| feed.set_retention(Retention::AwaitCheckpoint));
        }
        let name = settings.name.unwrap_or_else(|| name.to_owned());
        Ok(StreamGraph { name, graph, config, documents: self.documents.take() })
    }

    /// Completes the job graph, and takes it out of the environment.
    fn take_graph(&self) -> Result<JobGraph, Error> {
        let pending_sinks = std::mem::take(&mut *self.topology.pending_sinks.borrow_mut());
        pending_sinks.into_iter().for_each(|sink| sink(&self.topology));
        let empty = JobGraph::new(max_parallelism::for_planning(&self.config.borrow()));
        let mut graph = self.topology.graph.replace(empty);
        max_parallelism::resolve(&mut graph, &self.config.borrow(), None);
        self.topology.uid_counts.borrow_mut().clear();
        self.topology.unclaimed.take().set_drop(self.config.borrow().job().allow_non_restored_state);
        if let Some(reason) = self.topology.take_error() {
            return Err(Error::InvalidJob(reason));
        }

        if graph.vertices.is_empty() {
            return Err(Error::InvalidJob(
                "No operators defined in streaming topology. Cannot execute.".into(),
            ));
        }
        self.pace_operators(&mut graph);
        graph.set_state_limits(self.config.borrow().state_limits());
        self.config.borrow().set_latency_budgets(&mut graph, true);
        Ok(graph)
    }

    /// Gives an input queue to every operator that is not from SQL, since any of them may run slow user code.
    fn pace_operators(&self, graph: &mut JobGraph) {
        let mut pacing = graph.pacing().cloned().unwrap_or_default();
        pacing.settings = self.config.borrow().pacing();
        for uid in graph.vertices.iter().flat_map(|vertex| &vertex.operators) {
            if pacing.planned.insert(uid.clone()) {
                pacing.operators.insert(uid.clone(), PacedOperator::default());
                pacing.may_be_slow = true;
                pacing.config_readers += 1;
            }
        }
        graph.set_pacing(pacing);
    }

    /// Reads the current revisions of `documents`, and returns them with a function that subscribes to
    /// updates. Returns `None` if the job declares no documents.
    fn open_documents(
        &self,
        job: &str,
        documents: &BTreeSet<String>,
        config: &Config,
    ) -> Result<Option<(Arc<ConfigSnapshot>, Follow)>, Error> {
        if documents.is_empty() {
            return Ok(None);
        }
        let source = self.config_source.borrow();
        let source = source.as_ref().ok_or_else(|| {
            let names = documents.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            Error::Configuration(format!(
                "job {job} reads the configuration documents {names}, but no configuration source is set: call `set_config_source`"
            ))
        })?;
        let opened = source.open(job, documents, config);
        opened.map(Some).map_err(|error| Error::Configuration(operator_error(error).to_string()))
    }
}
