package io.streamkeeper.flink;

import java.io.IOException;
import java.util.ArrayDeque;
import java.util.Collection;
import java.util.Deque;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.flink.api.connector.source.Boundedness;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.AddWatchMode;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.KeeperException;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.WatchedEvent;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.Watcher;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.ZooKeeper;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Follows znodes on a background thread, through lost connections and expired sessions.
 *
 * <p>Each session sets a persistent watch, reads all znodes, and then reads those that the watch reports. ZooKeeper
 * does not replay the events that a disconnected client has missed, so any lost connection starts a new session.
 *
 * <p>Invariant: the consumer gets exactly the differences between what it has seen and what ZooKeeper holds.
 */
public final class ZnodeWatch implements AutoCloseable {
    private static final Logger LOG = LoggerFactory.getLogger(ZnodeWatch.class);
    private static final long RECONNECT_DELAY_MS = 1000;
    private static final int MAX_READS_IN_FLIGHT = 64;

    private final ZooKeeperSettings settings;
    private final ZnodeSelection selection;
    private final boolean readsOnce;
    private final ZnodeMirror mirror;
    private final Thread thread;
    private final CompletableFuture<Void> firstResult = new CompletableFuture<>();
    private CompletableFuture<Void> available = new CompletableFuture<>();
    private boolean isLoaded;
    /** The most znodes that one session has read so far. */
    private volatile int loadProgress;
    private Throwable failure;
    /** Whether {@link #poll} may return a change or throw. Reading it takes no lock. */
    private volatile boolean hasNews;
    private volatile boolean isClosed;

    private ZnodeWatch(
            ZooKeeperSettings settings, ZnodeSelection selection, Collection<Znode> restored, boolean readsOnce) {
        this.settings = settings;
        this.selection = selection;
        this.readsOnce = readsOnce;
        mirror = new ZnodeMirror(selection, restored);
        thread = new Thread(this::run, "znode-watch " + selection);
        thread.setDaemon(true);
    }

    /** Starts watching. The first changes are the creations of the existing znodes. */
    public static ZnodeWatch start(ZooKeeperSettings settings, ZnodeSelection selection) {
        return start(settings, selection, List.of(), Boundedness.CONTINUOUS_UNBOUNDED);
    }

    /** Starts watching for a consumer that has already seen the restored znodes. A bounded watch reads once. */
    static ZnodeWatch start(
            ZooKeeperSettings settings, ZnodeSelection selection, Collection<Znode> restored, Boundedness boundedness) {
        ZnodeWatch watch = new ZnodeWatch(settings, selection, restored, boundedness == Boundedness.BOUNDED);
        watch.thread.start();
        return watch;
    }

    /** Takes the next change, or returns null. Throws after a permanent error, such as a missing permission. */
    public ZnodeChange poll() throws IOException {
        if (!hasNews) {
            return null;
        }
        synchronized (this) {
            throwIfFailed();
            ZnodeChange change = mirror.poll();
            hasNews = mirror.hasChanges();
            return change;
        }
    }

    /** Waits until all znodes have been read once. Fails after a session timeout without progress. */
    public synchronized void awaitLoaded() throws IOException, InterruptedException {
        long deadline = System.nanoTime() + settings.sessionTimeout().toNanos();
        int seenProgress = loadProgress;
        while (!isLoaded) {
            throwIfFailed();
            if (loadProgress > seenProgress) {
                seenProgress = loadProgress;
                deadline = System.nanoTime() + settings.sessionTimeout().toNanos();
            }
            long remaining = deadline - System.nanoTime();
            if (remaining <= 0) {
                throw new IOException("Cannot read " + selection + ": " + settings + " does not respond.");
            }
            TimeUnit.NANOSECONDS.timedWait(this, remaining);
        }
    }

    /** A future that completes when all znodes have been read once, or the watch has failed. */
    CompletableFuture<Void> firstResult() {
        return firstResult;
    }

    boolean hasNews() {
        return hasNews;
    }

    /** A future that completes when {@link #poll} may return a change or throw. */
    synchronized CompletableFuture<Void> availability() {
        if (!hasNews && available.isDone()) {
            available = new CompletableFuture<>();
        }
        return available;
    }

    /** Waits for the thread, because Flink closes a task's class loader after the task. */
    @Override
    public void close() throws InterruptedException {
        isClosed = true;
        thread.interrupt();
        thread.join(settings.sessionTimeout().toMillis());
    }

    private void throwIfFailed() throws IOException {
        if (failure != null) {
            throw new IOException("Cannot read " + selection + " in " + settings + ": " + failure, failure);
        }
    }

    private void run() {
        try {
            followOneSession();
            while (!isClosed && !(readsOnce && isLoaded)) {
                // Warning kind: retry.
                LOG.warn("Not connected to {}. {} is read again when it responds.", settings, selection);
                Thread.sleep(RECONNECT_DELAY_MS);
                followOneSession();
            }
        } catch (Throwable e) {
            synchronized (this) {
                failure = e;
                publish();
            }
        }
    }

    private void followOneSession() throws IOException, InterruptedException, KeeperException {
        Notifications notifications = new Notifications();
        try (ZooKeeper session = settings.open(notifications)) {
            boolean isSingle = selection.mode == ZnodeSelection.Mode.NODE;
            session.addWatch(selection.root, isSingle ? AddWatchMode.PERSISTENT : AddWatchMode.PERSISTENT_RECURSIVE);
            // The server handles the reads after the sync, so a lagging server cannot return an older state.
            session.sync(selection.root, (code, path, context) -> { }, null);
            load(readAll(session));
            if (readsOnce) {
                return;
            }

            for (String path = notifications.take(); path != null; path = notifications.take()) {
                update(path, new ZnodeRead(session, path).await());
            }
        } catch (KeeperException e) {
            if (!ZooKeeperErrors.isTransient(e)) {
                throw e;
            }
        }
    }

    private Map<String, Znode> readAll(ZooKeeper session) throws IOException, InterruptedException, KeeperException {
        Map<String, Znode> znodes = new LinkedHashMap<>();
        long bytes = 0;
        Deque<String> unread = new ArrayDeque<>();
        if (selection.contains(selection.root)) {
            unread.add(selection.root);
        }
        addSelectedChildren(session, selection.root, unread);

        Deque<ZnodeRead> inFlight = new ArrayDeque<>();
        while (!unread.isEmpty() || !inFlight.isEmpty()) {
            while (!unread.isEmpty() && inFlight.size() < MAX_READS_IN_FLIGHT) {
                inFlight.add(new ZnodeRead(session, unread.remove()));
            }

            ZnodeRead read = inFlight.remove();
            Znode znode = read.await();
            if (znode != null) {
                znodes.put(read.path, znode);
                bytes += znode.sizeInBytes();
            }
            if (read.hasChildren()) {
                addSelectedChildren(session, read.path, unread);
            }
            ZnodeMirror.checkLimits(selection, znodes.size() + inFlight.size() + unread.size(), bytes);
            loadProgress = Math.max(loadProgress, znodes.size());
        }
        return znodes;
    }

    private void addSelectedChildren(ZooKeeper session, String parent, Deque<String> paths)
            throws InterruptedException, KeeperException {
        if (selection.contains(ZnodeSelection.join(parent, "child"))) {
            children(session, parent).forEach(name -> paths.add(ZnodeSelection.join(parent, name)));
        }
    }

    private static List<String> children(ZooKeeper session, String path) throws InterruptedException, KeeperException {
        try {
            return session.getChildren(path, false);
        } catch (KeeperException.NoNodeException e) {
            return List.of();
        }
    }

    private synchronized void load(Map<String, Znode> znodes) throws IOException {
        mirror.replaceAll(znodes);
        isLoaded = true;
        publish();
    }

    private synchronized void update(String path, Znode znode) throws IOException {
        mirror.update(path, znode);
        publish();
    }

    private void publish() {
        hasNews = failure != null || mirror.hasChanges();
        firstResult.complete(null);
        if (hasNews) {
            available.complete(null);
        }
        notifyAll();
    }

    /** The paths that one session's watch has reported, and that have not been read since. */
    private final class Notifications implements Watcher {
        private final Set<String> paths = new LinkedHashSet<>();
        /** Whether notifications may have been missed, so that all znodes must be read again. */
        private boolean isIncomplete;

        @Override
        public synchronized void process(WatchedEvent event) {
            if (event.getType() == Event.EventType.None) {
                Event.KeeperState state = event.getState();
                isIncomplete |= state == Event.KeeperState.Disconnected || state == Event.KeeperState.Expired;
            } else if (paths.size() > selection.maxZnodes) {
                isIncomplete = true;
            } else if (selection.contains(event.getPath())) {
                paths.add(event.getPath());
            }
            notifyAll();
        }

        /** Waits for the next path. Returns null if the session must be replaced. */
        synchronized String take() throws InterruptedException {
            while (paths.isEmpty() && !isIncomplete) {
                wait();
            }
            if (isIncomplete) {
                return null;
            }
            String path = paths.iterator().next();
            paths.remove(path);
            return path;
        }
    }
}
