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
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Emits the restored entries of a {@link ReplayLog}, and then new changes. It is not thread-safe.
 *
 * <p>Invariants: a change is logged before it is emitted. Its {@code before} is the state that was emitted last.
 */
final class ZnodeEmitter<T> {
    interface Changes {
        /** The next change, or null. */
        ZnodeChange poll() throws IOException;
    }

    interface Output<T> {
        void collect(T record, long timestamp);
    }

    private static final Logger LOG = LoggerFactory.getLogger(ZnodeEmitter.class);
    private static final long MAX_BATCH_BYTES = 1 << 20;
    private static final long POSITIONS_PER_MS = 1_000_000;
    /** Flink does not report the end of every checkpoint. Forgetting one only delays the truncation of the log. */
    private static final int MAX_PENDING_CHECKPOINTS = 1000;

    private final ZnodeDecoder<T> decoder;
    /** Null if the source has no log. */
    private final ReplayLog log;
    private final Map<String, Znode> emitted = new HashMap<>();
    private final Deque<LogEntry> pending = new ArrayDeque<>();
    private final NavigableMap<Long, Long> checkpointPositions = new TreeMap<>();
    /** The position after the restored entries. */
    private final long replayEnd;
    private long nextPosition;
    /** Tells a failure of a chained operator from one of the decoder. */
    private boolean isCollecting;

    ZnodeEmitter(ZnodeDecoder<T> decoder, ZnodeSplit restored, ReplayLog log, long now) {
        this.decoder = decoder;
        this.log = log;
        restored.emitted.forEach(znode -> emitted.put(znode.path, znode));
        if (log != null) {
            pending.addAll(log.entries());
        }
        replayEnd = pending.isEmpty() ? restored.logPosition : pending.getLast().position + 1;
        // An earlier attempt may still be writing. Its entries must precede ours, so that a checkpoint drops them.
        nextPosition = Math.max(replayEnd + POSITIONS_PER_MS, now * POSITIONS_PER_MS);
    }

    boolean hasPending() {
        return !pending.isEmpty();
    }

    List<Znode> emitted() {
        return List.copyOf(emitted.values());
    }

    /** Takes and logs the next batch of changes. */
    void fetch(Changes changes, long now) throws IOException {
        assert pending.isEmpty();
        List<LogEntry> batch = new ArrayList<>();
        long bytes = 0;
        while (bytes < MAX_BATCH_BYTES) {
            ZnodeChange change = changes.poll();
            if (change == null) {
                break;
            }
            LogEntry entry = new LogEntry(nextPosition++, now, change.lastState().path, change.after);
            batch.add(entry);
            bytes += entry.sizeInBytes();
        }

        if (log != null && !batch.isEmpty()) {
            if (log.limitSize()) {
                LOG.warn("The znode source's replay log is full, so its oldest changes are coalesced. "
                        + "Complete checkpoints more often.");
            }
            log.append(batch);
        }
        pending.addAll(batch);
    }

    /** Emits at most one pending change. */
    void emitNext(Output<T> output) throws IOException {
        LogEntry entry = pending.getFirst();
        Znode before = emitted.get(entry.path);
        if (ZnodeMirror.isSame(before, entry.znode)) {
            pending.removeFirst();
            return;
        }

        // Compaction can drop the deletion between two znodes with one path.
        boolean isRecreated = before != null && entry.znode != null && before.czxid != entry.znode.czxid;
        try {
            emit(new ZnodeChange(before, isRecreated ? null : entry.znode), output);
        } catch (IOException | RuntimeException e) {
            if (entry.position >= replayEnd) {
                dropFailed(entry, e);
                throw e;
            }
            // A sink may be down, and may have written the change earlier.
            if (isCollecting) {
                throw e;
            }
            LOG.warn("Cannot decode a logged state of {}. Its current state is read instead.", entry.path, e);
            pending.removeFirst();
            return;
        }

        if (!isRecreated) {
            pending.removeFirst();
        }
    }

    private void emit(ZnodeChange change, Output<T> output) throws IOException {
        Znode last = change.lastState();
        Consumer<T> collect = record -> {
            isCollecting = true;
            output.collect(record, last.mtime);
            isCollecting = false;
        };
        decoder.decode(change, collect);

        if (change.after == null) {
            emitted.remove(last.path);
        } else {
            emitted.put(last.path, change.after);
        }
    }

    /** A change whose first emission fails is not replayed, so that correcting the znode repairs the job. */
    private void dropFailed(LogEntry entry, Exception failure) {
        try {
            if (log != null) {
                log.dropFrom(entry.position);
            }
        } catch (IOException e) {
            failure.addSuppressed(e);
        }
    }

    /** Returns the position from which a restore of the checkpoint replays. */
    long onCheckpoint(long checkpoint) {
        long position = pending.isEmpty() ? nextPosition : pending.getFirst().position;
        checkpointPositions.put(checkpoint, position);
        if (checkpointPositions.size() > MAX_PENDING_CHECKPOINTS) {
            checkpointPositions.pollFirstEntry();
        }
        return position;
    }

    void onCheckpointComplete(long checkpoint) throws IOException {
        Long position = checkpointPositions.get(checkpoint);
        checkpointPositions.headMap(checkpoint, true).clear();
        if (log != null && position != null) {
            log.dropBefore(position);
        }
    }
}
