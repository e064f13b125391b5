package io.streamkeeper.flink;

import java.io.IOException;
import java.util.Map;
import java.util.NavigableMap;
import java.util.TreeMap;
import org.apache.flink.api.common.operators.ProcessingTimeService;
import org.apache.flink.api.connector.sink2.SinkWriter;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.CreateMode;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.KeeperException;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.ZooDefs;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.ZooKeeper;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.common.PathUtils;

/**
 * Buffers the last change of each znode, and writes it idempotently.
 *
 * <p>Invariant: a session is replaced only after it has expired, so a delayed write of an earlier session cannot
 * overwrite a later one.
 */
final class ZnodeWriter<T> implements SinkWriter<T> {
    private static final int MAX_BUFFERED_ZNODES = 500;
    private static final long FLUSH_INTERVAL_MS = 1000;
    private static final long RETRY_DELAY_MS = 200;
    private static final int ANY_VERSION = -1;

    private final ZooKeeperSettings settings;
    private final ZnodeEncoder<T> encoder;
    private final long maxDocumentBytes;
    private final ProcessingTimeService timers;
    /** The new data by path. Null deletes the znode. */
    private final NavigableMap<String, byte[]> buffer = new TreeMap<>();
    private ZooKeeper session;
    private boolean isFlushScheduled;

    ZnodeWriter(
            ZooKeeperSettings settings, ZnodeEncoder<T> encoder, long maxDocumentBytes, ProcessingTimeService timers) {
        this.settings = settings;
        this.encoder = encoder;
        this.maxDocumentBytes = maxDocumentBytes;
        this.timers = timers;
    }

    @Override
    public void write(T record, Context context) throws IOException, InterruptedException {
        Znode znode = encoder.encode(record);
        PathUtils.validatePath(znode.path);
        if (znode.data != null && znode.data.length > maxDocumentBytes) {
            throw new IOException("Cannot write " + znode.data.length + " bytes to " + znode.path
                    + ": 'sink.max-document-size' is " + maxDocumentBytes + " bytes.");
        }

        buffer.put(znode.path, znode.data);
        if (buffer.size() >= MAX_BUFFERED_ZNODES) {
            flush(false);
        } else if (!isFlushScheduled) {
            isFlushScheduled = true;
            timers.registerTimer(timers.getCurrentProcessingTime() + FLUSH_INTERVAL_MS, time -> {
                isFlushScheduled = false;
                flush(false);
            });
        }
    }

    /** Writes parents before their children, and deletes them after their children. */
    @Override
    public void flush(boolean isEndOfInput) throws IOException, InterruptedException {
        for (Map.Entry<String, byte[]> change : buffer.entrySet()) {
            if (change.getValue() != null) {
                applyWithRetries(change.getKey(), change.getValue());
            }
        }
        for (Map.Entry<String, byte[]> change : buffer.descendingMap().entrySet()) {
            if (change.getValue() == null) {
                applyWithRetries(change.getKey(), null);
            }
        }
        buffer.clear();
    }

    private void applyWithRetries(String path, byte[] data) throws IOException, InterruptedException {
        long deadline = System.nanoTime() + settings.sessionTimeout().toNanos();
        while (true) {
            if (session == null || !session.getState().isAlive()) {
                close();
                session = settings.open(event -> { });
            }
            try {
                apply(path, data);
                return;
            } catch (KeeperException e) {
                boolean isRace = e.code() == KeeperException.Code.NODEEXISTS || e.code() == KeeperException.Code.NONODE;
                if (!(isRace || ZooKeeperErrors.isTransient(e)) || System.nanoTime() - deadline > 0) {
                    throw new IOException("Cannot write " + path + " in " + settings + ": " + e.getMessage(), e);
                }
            }
            Thread.sleep(RETRY_DELAY_MS);
        }
    }

    private void apply(String path, byte[] data) throws InterruptedException, KeeperException {
        try {
            if (data == null) {
                session.delete(path, ANY_VERSION);
            } else {
                session.setData(path, data, ANY_VERSION);
            }
        } catch (KeeperException.NoNodeException e) {
            if (data != null) {
                create(path, data);
            }
        }
    }

    private void create(String path, byte[] data) throws InterruptedException, KeeperException {
        try {
            session.create(path, data, ZooDefs.Ids.OPEN_ACL_UNSAFE, CreateMode.PERSISTENT);
        } catch (KeeperException.NoNodeException e) {
            int parentEnd = path.lastIndexOf('/');
            if (parentEnd == 0) {
                throw e;
            }
            create(path.substring(0, parentEnd), new byte[0]);
            session.create(path, data, ZooDefs.Ids.OPEN_ACL_UNSAFE, CreateMode.PERSISTENT);
        }
    }

    @Override
    public void close() throws InterruptedException {
        if (session != null) {
            session.close();
        }
    }
}
