//! An in-memory object store for tests and simulations. It injects outages, and counts round trips.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::{self, BoxStream};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

/// The duration of a request while round trips are counted.
const LATENCY: Duration = Duration::from_millis(10);

/// A handle of a simulated object store. A listing and a bulk deletion are one request each.
#[derive(Debug, Clone, Default)]
pub struct SimulatedObjectStore(Arc<Mutex<StoreState>>);

#[derive(Debug, Default)]
struct StoreState {
    objects: Arc<InMemory>,
    is_down: bool,
    blocks_deletions: bool,
    /// The longest chain of requests in which each began after the previous one ended; `None` unless counting.
    round_trips: Option<u64>,
}

impl SimulatedObjectStore {
    /// Begins or ends an outage, during which all requests fail.
    pub fn set_down(&self, is_down: bool) {
        self.0.lock().is_down = is_down;
    }

    /// Sets whether deletions hang.
    pub fn block_deletions(&self, blocks: bool) {
        self.0.lock().blocks_deletions = blocks;
    }

    /// Runs an operation, and returns its number of sequential round trips.
    pub fn round_trips(&self, operation: impl FnOnce()) -> u64 {
        self.0.lock().round_trips = Some(0);
        operation();
        self.0.lock().round_trips.take().unwrap_or(0)
    }

    /// Simulates one request, blocking the thread, and returns the objects that it operates on.
    fn simulate_request(&self) -> Result<Arc<InMemory>> {
        let preceding = self.0.lock().round_trips;
        if preceding.is_some() {
            std::thread::sleep(LATENCY);
        }

        let mut state = self.0.lock();
        state.round_trips = state.round_trips.max(preceding.map(|count| count + 1));
        if state.is_down {
            return Err(object_store::Error::Generic {
                store: "simulated",
                source: "the store is down".into(),
            });
        }
        Ok(state.objects.clone())
    }
}

impl fmt::Display for SimulatedObjectStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated")
    }
}

#[async_trait]
impl ObjectStore for SimulatedObjectStore {
    async fn put_opts(&self, to: &Path, content: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.simulate_request()?.put_opts(to, content, options).await
    }

    async fn put_multipart_opts(
        &self,
        to: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.simulate_request()?.put_multipart_opts(to, options).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.simulate_request()?.copy_opts(from, to, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.simulate_request()?.get_opts(location, options).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        while self.0.lock().blocks_deletions {
            std::thread::sleep(LATENCY);
        }
        match self.simulate_request() {
            Ok(objects) => objects.delete_stream(locations),
            Err(error) => Box::pin(stream::iter([Err(error)])),
        }
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        match self.simulate_request() {
            Ok(objects) => objects.list(prefix),
            Err(error) => Box::pin(stream::iter([Err(error)])),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.simulate_request()?.list_with_delimiter(prefix).await
    }
}
