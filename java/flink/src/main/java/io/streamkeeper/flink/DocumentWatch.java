package io.streamkeeper.flink;

import java.io.IOException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Follows one configuration document for all of its users in this JVM, which share a ZooKeeper session.
 *
 * <p>Invariant: the revision never decreases. A deleted, invalid or older znode is ignored.
 */
final class DocumentWatch {
    private static final Logger LOG = LoggerFactory.getLogger(DocumentWatch.class);
    /** The open watches, by settings and path. */
    private static final Map<List<Object>, DocumentWatch> OPEN = new HashMap<>();

    private final List<Object> key;
    private final ZnodeWatch watch;
    private int users;
    private volatile ConfigDocument current = ConfigDocument.MISSING;

    private DocumentWatch(ZooKeeperSettings settings, String path) {
        key = List.of(settings, path);
        watch = ZnodeWatch.start(settings, new ZnodeSelection(path, ZnodeSelection.Mode.NODE));
    }

    /** Returns a watch that has read the document. The caller must release it. */
    static DocumentWatch acquire(ZooKeeperSettings settings, String path) throws IOException, InterruptedException {
        DocumentWatch shared;
        synchronized (OPEN) {
            shared = OPEN.computeIfAbsent(List.of(settings, path), key -> new DocumentWatch(settings, path));
            shared.users++;
        }

        try {
            shared.watch.awaitLoaded();
            shared.applyChanges();
        } catch (IOException | InterruptedException e) {
            shared.release();
            throw e;
        }
        if (shared.current == ConfigDocument.MISSING) {
            // Warning kind: retry.
            LOG.warn("The configuration document {} does not exist yet.", path);
        }
        return shared;
    }

    void release() throws InterruptedException {
        synchronized (OPEN) {
            if (--users > 0) {
                return;
            }
            OPEN.remove(key);
        }
        watch.close();
    }

    ConfigDocument current() throws IOException {
        if (watch.hasNews()) {
            applyChanges();
        }
        return current;
    }

    private synchronized void applyChanges() throws IOException {
        for (ZnodeChange change = watch.poll(); change != null; change = watch.poll()) {
            if (change.after != null) {
                apply(change.after);
            }
        }
    }

    private void apply(Znode znode) {
        try {
            ConfigDocument document = ConfigDocument.parse(znode.data);
            if (document.revision() > current.revision()) {
                current = document;
            }
        } catch (IOException e) {
            // Warning kind: no effect.
            LOG.warn("{} is ignored, because it is not a configuration document: {}", znode.path, e.getMessage());
        }
    }
}
