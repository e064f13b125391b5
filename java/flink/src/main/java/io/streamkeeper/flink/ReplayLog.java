package io.streamkeeper.flink;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.TreeMap;
import java.util.function.Predicate;

/**
 * A source's write-ahead log: the changes since the last completed checkpoint. It is not thread-safe.
 *
 * <p>ZooKeeper has no history. Without the log, a restored source never deletes a znode that came and went since the
 * checkpoint, although a sink without transactions may have written it.
 *
 * <p>The log is the union of its files. A file is immutable, and is deleted only after its replacement is complete.
 * Each is over twice the size of the next, so there are few.
 */
final class ReplayLog {
    interface Storage {
        /** The entries of each file, by its name. An incomplete file has none. */
        Map<String, List<LogEntry>> readAll() throws IOException;

        /** Writes a new file, and returns its name. */
        String write(Collection<LogEntry> entries) throws IOException;

        void delete(String file) throws IOException;

        /** Records where the log starts, if it outlives its job. The entries before that are about to be dropped. */
        default void storeCheckpoint(ZnodeSplit checkpoint) throws IOException {}
    }

    /** A file with the entries from {@code first} through {@code last}. */
    private static final class Segment {
        final String file;
        final long first;
        final long last;
        final long bytes;

        Segment(String file, NavigableMap<Long, LogEntry> entries) {
            this.file = file;
            first = entries.firstKey();
            last = entries.lastKey();
            bytes = sizeInBytes(entries.values());
        }
    }

    /** How long a full log waits for a checkpoint at least. The sinks catch up meanwhile. */
    static final Duration FULL_LOG_TIMEOUT = Duration.ofMinutes(1);
    /** A source cannot ask whether checkpoints are periodic, so it assumes so for this long after each. */
    private static final Duration MAX_CHECKPOINT_INTERVAL = Duration.ofHours(1);

    private final Storage storage;
    private final long maxHistoryBytes;
    private final NavigableMap<Long, LogEntry> entries = new TreeMap<>();
    private final Deque<Segment> segments = new ArrayDeque<>();
    private long expectsCheckpointUntil;
    private boolean isFull;

    ReplayLog(Storage storage, ZnodeSplit restored, long maxHistoryBytes) throws IOException {
        this.storage = storage;
        this.maxHistoryBytes = maxHistoryBytes;

        storage.storeCheckpoint(restored);
        Map<String, List<LogEntry>> files = storage.readAll();
        entries.putAll(union(files, restored.logPosition));
        rewriteFrom(0);
        for (String file : files.keySet()) {
            storage.delete(file);
        }
    }

    static NavigableMap<Long, LogEntry> union(Map<String, List<LogEntry>> files, long position) {
        NavigableMap<Long, LogEntry> union = new TreeMap<>();
        for (List<LogEntry> file : files.values()) {
            file.forEach(entry -> union.put(entry.position, entry));
        }
        union.headMap(position).clear();
        return union;
    }

    List<LogEntry> entries() {
        return List.copyOf(entries.values());
    }

    /** Stores entries, whose positions ascend from those in the log. */
    void append(List<LogEntry> batch) throws IOException {
        if (batch.isEmpty()) {
            return;
        }
        long first = batch.get(0).position;
        assert entries.isEmpty() || entries.lastKey() < first;
        batch.forEach(entry -> entries.put(entry.position, entry));

        long bytes = sizeInBytes(batch);
        for (Segment segment : (Iterable<Segment>) segments::descendingIterator) {
            if (segment.bytes > 2 * bytes) {
                break;
            }
            first = segment.first;
            bytes += segment.bytes;
        }
        rewriteFrom(first);
    }

    void expectCheckpoints() {
        expectsCheckpointUntil = Long.MAX_VALUE;
    }

    /** Drops the entries that the checkpoint covers. */
    void onCheckpointComplete(ZnodeSplit checkpoint, long now) throws IOException {
        expectsCheckpointUntil = Math.max(expectsCheckpointUntil, now + MAX_CHECKPOINT_INTERVAL.toMillis());
        storage.storeCheckpoint(checkpoint);

        long position = checkpoint.logPosition;
        entries.headMap(position).clear();
        while (!segments.isEmpty() && segments.getFirst().last < position) {
            storage.delete(segments.removeFirst().file);
        }
    }

    void dropIf(Predicate<LogEntry> isDropped) throws IOException {
        if (entries.values().removeIf(isDropped)) {
            rewriteFrom(0);
        }
    }

    /**
     * Returns false if the source must wait for a checkpoint, which alone proves that the sinks have applied an entry.
     * Throws if none comes. The log stays complete, so that a restart can replay it and take a checkpoint.
     */
    boolean hasRoom(long existingZnodeBytes, long now) throws IOException {
        long storedBytes = segments.stream().mapToLong(segment -> segment.bytes).sum();
        if (storedBytes <= existingZnodeBytes + maxHistoryBytes) {
            isFull = false;
            return true;
        }

        if (!isFull) {
            isFull = true;
            expectsCheckpointUntil = Math.max(expectsCheckpointUntil, now + FULL_LOG_TIMEOUT.toMillis());
        }
        if (now < expectsCheckpointUntil) {
            return false;
        }
        throw new IOException("The znode source's replay log has reached its limit of " + (maxHistoryBytes >> 20)
                + " MiB, and no checkpoint has truncated it. Set 'execution.checkpointing.interval', and in the "
                + "DataStream API pass the job's configuration to withReplayLog. If Flink restarts this job, stop it "
                + "with a savepoint, and restore that. A job that starts without a snapshot cannot retract this job's "
                + "rows, so empty the sinks first.");
    }

    /** Replaces the segments that start at or after the position by one. */
    private void rewriteFrom(long position) throws IOException {
        List<Segment> replaced = new ArrayList<>();
        while (!segments.isEmpty() && segments.getLast().first >= position) {
            replaced.add(segments.removeLast());
        }

        NavigableMap<Long, LogEntry> tail = entries.tailMap(position, true);
        if (!tail.isEmpty()) {
            segments.add(new Segment(storage.write(tail.values()), tail));
        }
        for (Segment segment : replaced) {
            storage.delete(segment.file);
        }
    }

    private static long sizeInBytes(Collection<LogEntry> entries) {
        return entries.stream().mapToLong(LogEntry::sizeInBytes).sum();
    }
}
