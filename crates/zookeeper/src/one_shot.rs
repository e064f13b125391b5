//! Emulates persistent watches with one-shot watches, for servers before ZooKeeper 3.6. Each znode has one
//! data watch and one child watch, and a watch that fires is set again before its event is delivered. A read
//! after the event therefore sees all earlier changes.

use std::collections::HashMap;
use std::time::Duration;

use streamkeeper_zk_client::proto::EventType;
use tokio::sync::mpsc;

use crate::dispatcher::Dispatcher;
use crate::error::Error;
use crate::operations::{exists, list_children, none_if_missing};
use crate::runtime::{SpawnedTask, spawn};
use crate::watch::{EventQueue, WatchEvent, WatchMode};
use crate::watchers::WatcherKey;

/// Maximum number of znodes below one recursive watch.
const MAX_ZNODES: usize = 50_000;

/// The delay before the watches are set again after a transient error.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The task that emulates one watch on one connection. It ends when this is dropped.
pub(crate) struct Emulation {
    /// This queue is short, because a one-shot watch fires only once per request.
    notifications: mpsc::UnboundedSender<(String, EventType)>,
    _task: SpawnedTask,
}

impl Emulation {
    pub(crate) fn start(
        dispatcher: Dispatcher,
        key: WatcherKey,
        mode: WatchMode,
        events: EventQueue,
    ) -> Result<Self, Error> {
        let (notifications, mut receiver) = mpsc::unbounded_channel();
        let mut watches = OneShotWatches { dispatcher, root: key.path.clone(), mode, armed: HashMap::new() };
        let task = spawn(async move {
            while let Err(error) = watches.run(&mut receiver, &events).await {
                if !error.is_transient() {
                    return watches.dispatcher.fail_watcher(&key, &error);
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        })?;
        Ok(Self { notifications, _task: task })
    }

    /// Passes on a notification for the watched znode or a descendant.
    pub(crate) fn notify(&self, path: &str, event: EventType) {
        // The task has ended only if the watch has failed.
        let _ = self.notifications.send((path.to_owned(), event));
    }
}

/// Which watches of a znode are set.
#[derive(Default, Clone, Copy)]
struct ArmedWatches {
    data: bool,
    children: bool,
}

struct OneShotWatches {
    dispatcher: Dispatcher,
    root: String,
    mode: WatchMode,
    armed: HashMap<String, ArmedWatches>,
}

impl OneShotWatches {
    /// Sets all watches, and follows them until a request fails.
    async fn run(
        &mut self,
        notifications: &mut mpsc::UnboundedReceiver<(String, EventType)>,
        events: &EventQueue,
    ) -> Result<(), Error> {
        self.armed.clear();
        self.arm(self.root.clone()).await?;
        events.push(WatchEvent::Watching);

        while let Some((path, event)) = notifications.recv().await {
            // Ignore a notification for the watches of another emulation.
            let Some(armed) = self.armed.get_mut(&path) else { continue };
            match event {
                EventType::NodeCreated | EventType::NodeDataChanged => armed.data = false,
                EventType::NodeChildrenChanged => armed.children = false,
                EventType::NodeDeleted => *armed = ArmedWatches::default(),
            }
            let created = self.arm(path.clone()).await?;

            // Suppress child-list events of a recursive watch, which reports each child's own event instead.
            if self.mode == WatchMode::Node || event != EventType::NodeChildrenChanged {
                events.push(WatchEvent::Changed { path, event });
            }
            for path in created {
                events.push(WatchEvent::Changed { path, event: EventType::NodeCreated });
            }
        }
        Ok(())
    }

    /// Sets the missing watches on a znode and its descendants. Returns the newly discovered paths.
    async fn arm(&mut self, path: String) -> Result<Vec<String>, Error> {
        let mut paths = vec![path];
        let mut created = Vec::new();
        while let Some(path) = paths.pop() {
            let was_armed = self.armed.contains_key(&path);
            let armed = self.armed.get(&path).copied().unwrap_or_default();
            if !armed.data && !self.arm_data(&path).await? {
                continue;
            }
            if !armed.children {
                let children = self.arm_children(&path).await?;
                if self.mode == WatchMode::Recursive {
                    let prefix = if path == "/" { "" } else { path.as_str() };
                    let child_paths = children.iter().map(|child| format!("{prefix}/{child}"));
                    paths.extend(child_paths.filter(|child| !self.armed.contains_key(child)));
                }
            }
            if !was_armed {
                created.push(path);
            }
            if self.armed.len() > MAX_ZNODES {
                return Err(Error::TooManyWatches { path: self.root.clone(), limit: MAX_ZNODES });
            }
        }
        Ok(created)
    }

    /// Sets a data watch, and returns whether the znode exists. Only the root is watched while it is absent.
    async fn arm_data(&mut self, path: &str) -> Result<bool, Error> {
        let stat = exists(&self.dispatcher, path, true).await?;
        if stat.is_none() && path != self.root {
            self.armed.remove(path);
            return Ok(false);
        }
        self.armed.entry(path.to_owned()).or_default().data = true;
        Ok(stat.is_some())
    }

    async fn arm_children(&mut self, path: &str) -> Result<Vec<String>, Error> {
        // A missing znode gets no child watch. Its data watch reports the deletion.
        let children = none_if_missing(list_children(&self.dispatcher, path, true).await)?;
        self.armed.entry(path.to_owned()).or_default().children = children.is_some();
        Ok(children.unwrap_or_default())
    }
}
