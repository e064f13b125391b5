package io.streamkeeper.flink;

import java.io.IOException;
import java.util.Collection;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * The latest known znodes, and those that their consumer has seen. It has no I/O, and is not thread-safe.
 *
 * <p>Invariant: a path is pending if and only if its two states differ. A slow consumer therefore gets coalesced
 * changes, the memory is bounded by the selection's limits, and the final state always arrives.
 */
final class ZnodeMirror {
    private final ZnodeSelection selection;
    private final Map<String, Znode> latest = new HashMap<>();
    private final Map<String, Znode> consumed = new HashMap<>();
    private final Set<String> pending = new LinkedHashSet<>();
    private long latestBytes;

    /** The consumer has already seen the restored znodes. */
    ZnodeMirror(ZnodeSelection selection, Collection<Znode> restored) {
        this.selection = selection;
        for (Znode znode : restored) {
            latest.put(znode.path, znode);
            consumed.put(znode.path, znode);
            latestBytes += znode.sizeInBytes();
        }
    }

    /** Records a znode's state, which is null if it does not exist. */
    void update(String path, Znode znode) throws IOException {
        Znode previous = znode == null ? latest.remove(path) : latest.put(path, znode);
        latestBytes += (znode == null ? 0 : znode.sizeInBytes()) - (previous == null ? 0 : previous.sizeInBytes());
        checkLimits(selection, latest.size(), latestBytes);

        if (isSame(consumed.get(path), znode)) {
            pending.remove(path);
        } else {
            pending.add(path);
        }
    }

    /** Records the result of reading all znodes. */
    void replaceAll(Map<String, Znode> znodes) throws IOException {
        for (String path : List.copyOf(latest.keySet())) {
            if (!znodes.containsKey(path)) {
                update(path, null);
            }
        }
        for (Znode znode : znodes.values()) {
            update(znode.path, znode);
        }
    }

    static void checkLimits(ZnodeSelection selection, int count, long bytes) throws IOException {
        if (count > selection.maxZnodes || bytes > selection.maxBytes) {
            throw new IOException(selection + " has more than " + selection.maxZnodes + " znodes or "
                    + selection.maxBytes + " bytes: select fewer, or raise 'scan.max-znodes' and 'scan.max-bytes'.");
        }
    }

    boolean hasChanges() {
        return !pending.isEmpty();
    }

    /** Takes the oldest pending change, or null. A znode that was created again is deleted first. */
    ZnodeChange poll() {
        if (pending.isEmpty()) {
            return null;
        }
        String path = pending.iterator().next();
        Znode before = consumed.remove(path);
        Znode after = latest.get(path);
        if (before != null && after != null && before.czxid != after.czxid) {
            return new ZnodeChange(before, null);
        }

        pending.remove(path);
        if (after != null) {
            consumed.put(path, after);
        }
        return new ZnodeChange(before, after);
    }

    static boolean isSame(Znode left, Znode right) {
        if (left == null || right == null) {
            return left == right;
        }
        return left.czxid == right.czxid && left.mzxid == right.mzxid && left.mtime == right.mtime;
    }
}
