package io.streamkeeper.flink;

import java.io.IOException;
import java.util.List;
import java.util.function.Predicate;
import java.util.stream.Collectors;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Finds and opens the {@link ReplayLog} of a starting reader. */
final class LogRecovery {
    private static final Logger LOG = LoggerFactory.getLogger(LogRecovery.class);
    private static final String ON_JOB_MANAGER = "jobmanager:/";
    private static final long MAX_HISTORY_BYTES = 16 << 20;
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
                EarlierJobs.warnOfMissingLog(restored.logLocation);
            }
            jobManager.setLocation(isOwnCheckpoint ? restored.logLocation : chooseLocation());
        }

        String location = jobManager.location();
        LogDirectory directory = location.startsWith(ON_JOB_MANAGER) ? null : new LogDirectory(location);
        ReplayLog log = new ReplayLog(directory == null ? jobManager : directory, restored, MAX_HISTORY_BYTES);
        if (directory != null && !log.entries().isEmpty()) {
            directory.history.storeReplay(now);
        }
        if (hasCheckpointInterval) {
            log.expectCheckpoints();
        }

        boolean hasEarlierLog = !restored.logLocation.isEmpty() && !restored.logLocation.startsWith(ON_JOB_MANAGER);
        if (isOwnCheckpoint) {
            log.onCheckpointComplete(restored, now);
        } else if (hasEarlierLog && log.entries().isEmpty()) {
            EarlierJobs earlier = new EarlierJobs(restored, location);
            if (directory == null) {
                log.append(earlier.entries(selection, now));
            } else {
                earlier.continueIn(log, location, selection, now);
            }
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

    /** Drops the skipped values, and lists the others, because the failure of another task cannot name them. */
    static void prepareReplay(ReplayLog log, SkippedValues skipped) throws IOException {
        Predicate<LogEntry> isSkipped = entry -> entry.znode != null && skipped.contains(entry.znode);
        List<String> dropped = ids(log, isSkipped);
        log.dropIf(isSkipped);
        if (!dropped.isEmpty()) {
            LOG.warn("Skipping {} logged values that {} lists. They are never retracted, so delete any row that a sink "
                    + "has made of them, and that no later value overwrites. The last ids are {}",
                    dropped.size(), SkippedValues.PATH, last(dropped));
        }

        List<String> ids = ids(log, entry -> entry.znode != null);
        if (!ids.isEmpty()) {
            LOG.warn("Replaying {} znode values. If one keeps failing the job, overwrite it, and add its id to {}. "
                    + "The last ids are {}", ids.size(), SkippedValues.PATH, last(ids));
            LOG.debug("All ids are {}", ids);
        }
    }

    private static List<String> ids(ReplayLog log, Predicate<LogEntry> isListed) {
        return log.entries().stream().filter(isListed).map(entry -> SkippedValues.id(entry.znode))
                .collect(Collectors.toList());
    }

    private static List<String> last(List<String> ids) {
        return ids.subList(Math.max(0, ids.size() - MAX_LISTED_VALUES), ids.size());
    }
}
