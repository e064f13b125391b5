package io.streamkeeper.flink;

import java.io.IOException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.TreeMap;
import java.util.function.Consumer;

/**
 * Emits the restored entries of a {@link ReplayLog}, and then new changes. It is not thread-safe.
 *
 * <p>Invariants: a change is logged before it is emitted. Its {@code before} is the state that was emitted last.
 * A change that may have left the source stays in the log.
 */
final class ZnodeEmitter<T> {
    interface Changes {
        /** The next change, or null. */
        ZnodeChange poll() throws IOException;
    }

    interface Output<T> {
        void collect(T record, long timestamp);
    }

    private static final long MAX_BATCH_BYTES = 1 << 20;
    /** Flink does not report the end of every checkpoint. Forgetting one only delays the truncation of the log. */
    private static final int MAX_PENDING_CHECKPOINTS = 32;

    private final ZnodeDecoder<T> decoder;
    /** Null if the source has no log. */
    private final ReplayLog log;
    private final Map<String, Znode> emitted = new HashMap<>();
    private final Deque<LogEntry> pending = new ArrayDeque<>();
    private final NavigableMap<Long, ZnodeSplit> pendingCheckpoints = new TreeMap<>();
    /** The position after the restored entries. */
    private final long replayEnd;
    private long nextPosition;
    private long emittedBytes;
    /** Whether the decoder has produced a record of the current change. */
    private boolean hasCollected;
    /** The next call throws it, so that the caller can first sync the log without the malformed value. */
    private Exception decodingFailure;

    ZnodeEmitter(ZnodeDecoder<T> decoder, ZnodeSplit restored, ReplayLog log, long now) {
        this.decoder = decoder;
        this.log = log;
        restored.emitted.forEach(znode -> setEmitted(znode.path, znode));
        if (log != null) {
            pending.addAll(log.entries());
        }
        replayEnd = pending.isEmpty() ? restored.logPosition : pending.getLast().position + 1;
        // An earlier attempt may still be writing. Its entries must precede ours, so that a checkpoint drops them.
        nextPosition = Math.max(replayEnd + LogEntry.positionAt(1), LogEntry.positionAt(now));
    }

    boolean hasPending() {
        return !pending.isEmpty();
    }

    List<Znode> emitted() {
        return List.copyOf(emitted.values());
    }

    /** Takes and logs the next batch of changes. Returns false if the log is full until the next checkpoint. */
    boolean fetch(Changes changes, long now) throws IOException {
        assert pending.isEmpty();
        if (log != null && !log.hasRoom(emittedBytes, now)) {
            return false;
        }

        List<LogEntry> batch = new ArrayList<>();
        long bytes = 0;
        while (bytes < MAX_BATCH_BYTES) {
            ZnodeChange change = changes.poll();
            if (change == null) {
                break;
            }
            LogEntry entry = new LogEntry(nextPosition++, change.lastState().path, change.after);
            batch.add(entry);
            bytes += entry.sizeInBytes();
        }

        if (log != null) {
            log.append(batch);
        }
        pending.addAll(batch);
        return true;
    }

    /** Emits at most one pending change. */
    void emitNext(Output<T> output) throws Exception {
        if (decodingFailure != null) {
            throw decodingFailure;
        }

        LogEntry entry = pending.getFirst();
        Znode before = emitted.get(entry.path);
        if (ZnodeMirror.isSame(before, entry.znode)) {
            pending.removeFirst();
            return;
        }

        // The logs of two jobs, or one that 0.3.0 compacted, can lack the deletion between two znodes with one path.
        boolean isRecreated = before != null && entry.znode != null && before.czxid != entry.znode.czxid;
        ZnodeChange change = new ZnodeChange(before, isRecreated ? null : entry.znode);
        try {
            emit(change, output);
        } catch (IOException | RuntimeException e) {
            if (log == null) {
                throw e;
            }
            if (hasCollected || entry.position < replayEnd) {
                throw new IOException("Cannot process a change of " + entry.path + ", which a restart replays. If the "
                        + "value is bad, " + SkippedValues.HOW_TO_SKIP + SkippedValues.id(change.lastState()), e);
            }

            // No sink has seen these entries, so correcting the znode suffices.
            log.dropIf(logged -> logged.position >= entry.position);
            decodingFailure = e;
            return;
        }

        if (!isRecreated) {
            pending.removeFirst();
        }
    }

    private void emit(ZnodeChange change, Output<T> output) throws IOException {
        Znode last = change.lastState();
        Consumer<T> collect = record -> {
            hasCollected = true;
            output.collect(record, last.mtime);
        };
        hasCollected = false;
        decoder.decode(change, collect);
        setEmitted(last.path, change.after);
    }

    private void setEmitted(String path, Znode znode) {
        Znode previous = znode == null ? emitted.remove(path) : emitted.put(path, znode);
        if (previous != null) {
            emittedBytes -= LogEntry.sizeInBytes(previous);
        }
        if (znode != null) {
            emittedBytes += LogEntry.sizeInBytes(znode);
        }
    }

    ZnodeSplit onCheckpoint(long checkpoint, String logLocation) {
        long position = pending.isEmpty() ? nextPosition : pending.getFirst().position;
        ZnodeSplit split = new ZnodeSplit(emitted(), logLocation, position);
        if (log != null) {
            pendingCheckpoints.put(checkpoint, split);
        }
        if (pendingCheckpoints.size() > MAX_PENDING_CHECKPOINTS) {
            pendingCheckpoints.pollFirstEntry();
        }
        return split;
    }

    void onCheckpointComplete(long checkpoint, long now) throws IOException {
        ZnodeSplit split = pendingCheckpoints.get(checkpoint);
        pendingCheckpoints.headMap(checkpoint, true).clear();
        if (split != null) {
            log.onCheckpointComplete(split, now);
        }
    }
}
