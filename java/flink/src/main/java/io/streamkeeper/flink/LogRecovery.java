package io.streamkeeper.flink;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Collectors;
import org.apache.flink.core.fs.UnsupportedFileSystemSchemeException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Finds and opens the {@link ReplayLog} of a starting reader. */
final class LogRecovery {
    private static final Logger LOG = LoggerFactory.getLogger(LogRecovery.class);
    private static final String ON_JOB_MANAGER = "jobmanager:/";
    private static final long MAX_HISTORY_BYTES = 16 << 20;
    /** Nothing truncates the log of a job without checkpoints, which must not repeat its whole life. */
    private static final Duration HISTORY_WITHOUT_CHECKPOINTS = Duration.ofMinutes(10);
    private static final int MAX_LISTED_VALUES = 100;

    final JobManagerLog jobManager;

    /** The log's path below its root. */
    private final String name;
    private final List<String> roots;
    private final boolean hasCheckpointInterval;

    LogRecovery(String name, List<String> roots, boolean hasCheckpointInterval, JobManagerLog jobManager) {
        this.name = name;
        this.roots = roots;
        this.hasCheckpointInterval = hasCheckpointInterval;
        this.jobManager = jobManager;
    }

    /** All attempts use the first one's location, so that an outage of a file system does not hide the log. */
    ReplayLog open(ZnodeSplit restored, ZnodeSelection selection, long now) throws IOException {
        assert jobManager.isSynced();
        boolean isOwnCheckpoint = restored.logLocation.endsWith(name);
        if (jobManager.location() == null) {
            if (restored.logLocation.startsWith(ON_JOB_MANAGER)) {
                warnOfMissingLog(restored);
            }
            jobManager.setLocation(isOwnCheckpoint ? restored.logLocation : chooseLocation());
        }

        String location = jobManager.location();
        ReplayLog.Storage storage = location.startsWith(ON_JOB_MANAGER) ? jobManager : new LogDirectory(location);
        ReplayLog log = new ReplayLog(storage, restored.logPosition, MAX_HISTORY_BYTES);
        if (hasCheckpointInterval) {
            log.expectCheckpoints();
        }

        if (isOwnCheckpoint) {
            log.onCheckpointComplete(restored.logPosition, now);
        } else if (restored.logLocation.isEmpty()) {
            if (!hasCheckpointInterval) {
                log.compactOlderThan(now - HISTORY_WITHOUT_CHECKPOINTS.toMillis());
            }
        } else if (log.entries().isEmpty() && !restored.logLocation.startsWith(ON_JOB_MANAGER)) {
            log.append(entriesOfEarlierJob(restored, selection));
        }
        return log;
    }

    /** An unusable directory is no error, because Flink itself may not need it on a TaskManager. */
    private String chooseLocation() {
        for (String root : roots) {
            String directory = root + "/" + name;
            try {
                LogDirectory storage = new LogDirectory(directory);
                storage.delete(storage.write(List.of()));
                return directory;
            } catch (IOException e) {
                LOG.warn("Cannot write a replay log in {}, so it is stored elsewhere.", directory, e);
            }
        }
        return ON_JOB_MANAGER + name;
    }

    /** Only reads, because that job may still run. Its savepoint must remain usable without its directory. */
    private static List<LogEntry> entriesOfEarlierJob(ZnodeSplit restored, ZnodeSelection selection)
            throws IOException {
        try {
            LogDirectory storage = new LogDirectory(restored.logLocation);
            List<LogEntry> entries = new ArrayList<>(ReplayLog.union(storage.readAll(), restored.logPosition).values());
            entries.removeIf(entry -> !selection.contains(entry.path));
            return entries;
        } catch (UnsupportedFileSystemSchemeException e) {
            warnOfMissingLog(restored);
            return List.of();
        } catch (IOException e) {
            throw new IOException("Cannot read the restored job's replay log in " + restored.logLocation
                    + ": make it readable. To give it up, take a savepoint with 'scan.replayable' = 'false' or "
                    + "withoutReplayLog().", e);
        }
    }

    private static void warnOfMissingLog(ZnodeSplit restored) {
        LOG.warn("The replay log {} is not available here. If its job ran on after the restored snapshot, "
                + "the rows that it wrote then may stay in the sinks.", restored.logLocation);
    }

    /** Drops the skipped values, and lists the others, because the failure of another task cannot name them. */
    static void prepareReplay(ReplayLog log, SkippedValues skipped) throws IOException {
        int dropped = log.dropIf(entry -> entry.znode != null && skipped.contains(entry.znode));
        if (dropped > 0) {
            LOG.warn("Skipping {} logged values that {} lists.", dropped, SkippedValues.PATH);
        }

        List<String> ids = log.entries().stream().filter(entry -> entry.znode != null)
                .map(entry -> SkippedValues.id(entry.znode)).collect(Collectors.toList());
        if (!ids.isEmpty()) {
            LOG.warn("Replaying {} znode values. If one keeps failing the job, overwrite it, and add its id to {}. "
                    + "The last ids are {}", ids.size(), SkippedValues.PATH,
                    ids.subList(Math.max(0, ids.size() - MAX_LISTED_VALUES), ids.size()));
            LOG.debug("All ids are {}", ids);
        }
    }
}
