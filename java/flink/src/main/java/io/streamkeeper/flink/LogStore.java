package io.streamkeeper.flink;

import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Set;
import java.util.TreeMap;

/**
 * Holds the keys of each {@link JobManagerLog} in the JobManager's memory.
 *
 * <p>Flink closes an enumerator both for a restart and at the end of its job, and does not say which. So a released
 * log stays until its memory is needed, or until the job's classes are unloaded.
 */
final class LogStore {
    static final LogStore SHARED = new LogStore(Runtime.getRuntime().maxMemory() / 2);

    private static final int KEY_OVERHEAD_BYTES = 1000;

    private final long maxBytes;
    private final Map<String, NavigableMap<String, byte[]>> logs = new HashMap<>();
    private final Set<String> released = new LinkedHashSet<>();
    private long bytes;

    LogStore(long maxBytes) {
        this.maxBytes = maxBytes;
    }

    synchronized LogEvents.Response handle(LogEvents.Request request) {
        released.remove(request.log);
        NavigableMap<String, byte[]> log = logs.computeIfAbsent(request.log, name -> new TreeMap<>());
        request.writes.forEach((key, value) -> {
            reserve(sizeInBytes(value));
            byte[] previous = value == null ? log.remove(key) : log.put(key, value);
            bytes -= sizeInBytes(previous);
        });

        String key = request.readAfter == null ? null : log.higherKey(request.readAfter);
        return new LogEvents.Response(key, key == null ? null : log.get(key));
    }

    synchronized void release(String log) {
        if (logs.containsKey(log)) {
            released.add(log);
        }
    }

    private void reserve(long needed) {
        while (bytes + needed > maxBytes) {
            if (released.isEmpty()) {
                throw new IllegalStateException("The replay logs of znode sources need more than " + maxBytes
                        + " bytes on the JobManager: set the cluster's 'execution.checkpointing.dir'.");
            }
            String oldest = released.iterator().next();
            released.remove(oldest);
            bytes -= logs.remove(oldest).values().stream().mapToLong(LogStore::sizeInBytes).sum();
        }
        bytes += needed;
    }

    private static long sizeInBytes(byte[] value) {
        return value == null ? 0 : KEY_OVERHEAD_BYTES + value.length;
    }
}
