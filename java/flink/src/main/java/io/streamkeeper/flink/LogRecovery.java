package io.streamkeeper.flink;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Opens the {@link ReplayLog} of a starting reader. */
final class LogRecovery {
    private static final Logger LOG = LoggerFactory.getLogger(LogRecovery.class);
    private static final long MAX_HISTORY_BYTES = 16 << 20;
    /** Nothing truncates the log of a job without checkpoints, which must not repeat its whole life. */
    private static final Duration HISTORY_WITHOUT_CHECKPOINT = Duration.ofMinutes(10);

    private LogRecovery() {}

    /** Returns null if the directory is unusable and no checkpoint relies on it: Flink itself may not need it. */
    static ReplayLog open(String directory, ZnodeSplit restored, ZnodeSelection selection, long now)
            throws IOException {
        boolean isInUse = directory.equals(restored.logDirectory);
        if (!isInUse && !isWritable(directory)) {
            return null;
        }

        ReplayLog log = new ReplayLog(new LogDirectory(directory), restored.logPosition, MAX_HISTORY_BYTES);
        List<String> origins = new ArrayList<>(List.of(directory));
        if (restored.logDirectory.isEmpty()) {
            log.compactOlderThan(now - HISTORY_WITHOUT_CHECKPOINT.toMillis());
        } else if (!isInUse) {
            origins.add(restored.logDirectory);
            if (log.entries().isEmpty()) {
                log.append(entriesOfEarlierJob(restored, selection));
            }
        }

        if (!log.entries().isEmpty()) {
            LOG.warn("Replaying {} changes of {}. If one keeps failing the job, correct its znode, and delete {}",
                    log.entries().size(), selection, String.join(" and ", origins));
        }
        return log;
    }

    private static boolean isWritable(String directory) {
        try {
            LogDirectory storage = new LogDirectory(directory);
            storage.delete(storage.write(List.of()));
            return true;
        } catch (IOException e) {
            LOG.warn("Cannot write a replay log in {}.", directory, e);
            return false;
        }
    }

    /** Only reads, because that job may still run. Its savepoint must remain usable without its directory. */
    private static List<LogEntry> entriesOfEarlierJob(ZnodeSplit restored, ZnodeSelection selection) {
        try {
            LogDirectory storage = new LogDirectory(restored.logDirectory);
            List<LogEntry> entries = new ArrayList<>(ReplayLog.union(storage.readAll(), restored.logPosition).values());
            entries.removeIf(entry -> !selection.contains(entry.path));
            return entries;
        } catch (IOException e) {
            LOG.warn("Cannot read {}. Rows that were written after the restored checkpoint may stay in the sinks.",
                    restored.logDirectory, e);
            return List.of();
        }
    }
}
