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
    private static final long MAX_HISTORY_BYTES = 64 << 20;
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
    ReplayLog open(ZnodeSplit restored, ZnodeSelection selection, SkippedValues skipped, long now) throws IOException {
        assert jobManager.isSynced();
        boolean isOwnCheckpoint = restored.logLocation.endsWith(name);
        boolean isFirstAttempt = jobManager.location() == null;
        String location = jobManager.location();
        if (isFirstAttempt) {
            location = isOwnCheckpoint ? restored.logLocation : chooseLocation();
        }
        boolean isInMemory = location.startsWith(LogDirectory.IN_MEMORY);

        // A JobManager that knows the location also has the files of a log in its memory.
        boolean mayBeLost = isFirstAttempt ? isOwnCheckpoint : !isInMemory;
        if (mayBeLost) {
            checkOwnLog(location, restored, skipped);
        }

        LogDirectory directory = isInMemory ? null : new LogDirectory(location);
        ReplayLog log = new ReplayLog(isInMemory ? jobManager : directory, restored, MAX_HISTORY_BYTES);
        if (!isInMemory && !log.entries().isEmpty()) {
            directory.history.storeReplay(now);
        }
        if (hasCheckpointInterval) {
            log.expectCheckpoints();
        }

        if (isOwnCheckpoint) {
            log.onCheckpointComplete(restored, now);
        } else if (isFirstAttempt && !restored.logLocation.isEmpty() && log.entries().isEmpty()) {
            String jobId = jobId(restored.logLocation);
            new EarlierJobs(restored, selection).continueIn(log, location,
                    (lost, cause) -> rejectUnlessAfresh(lost, cause, jobId, skipped));
        }

        // This comes last, so that a restart repeats the checks until they have passed.
        if (isFirstAttempt) {
            jobManager.setLocation(location);
        }
        prepareReplay(log, skipped);
        return log;
    }

    private static void checkOwnLog(String location, ZnodeSplit restored, SkippedValues skipped) throws IOException {
        try {
            if (LogDirectory.existing(location).history.checkpoint().logPosition > restored.logPosition) {
                throw new IOException("A later checkpoint has truncated it: restore that checkpoint.");
            }
        } catch (IOException e) {
            rejectUnlessAfresh(location, e, jobId(location), skipped);
        }
    }

    private static void rejectUnlessAfresh(String location, IOException cause, String jobId, SkippedValues skipped)
            throws IOException {
        if (!skipped.startsAfresh(jobId)) {
            throw new IOException("Cannot restore the znode source from the replay log " + location + ". "
                    + cause.getMessage() + "\nYou can start afresh without that log. A sink without transactions may "
                    + "then keep stale rows of the values that came and went after the restored snapshot. To accept "
                    + "that, " + SkippedValues.ADD_LINE + SkippedValues.START_AFRESH + jobId, cause);
        }
        LOG.info("Starting afresh without the replay log {}, as {} requests.", location, SkippedValues.PATH);
    }

    /** A location ends with {@code JOB_ID/taskowned/LOG}. */
    private static String jobId(String location) {
        String[] parts = location.split("/");
        return parts[parts.length - 3];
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
                // Warning kind: retry.
                LOG.warn("Cannot write a replay log in {}, so it is stored elsewhere.", directory, e);
            }
        }
        return LogDirectory.IN_MEMORY + name;
    }

    /** Drops the skipped values, and lists the others, because the failure of another task cannot name them. */
    static void prepareReplay(ReplayLog log, SkippedValues skipped) throws IOException {
        Predicate<LogEntry> isSkipped = entry -> entry.znode != null && skipped.contains(entry.znode);
        List<String> dropped = ids(log, isSkipped);
        log.dropIf(isSkipped);
        if (!dropped.isEmpty()) {
            LOG.info("Skipping {} logged values, as {} requests. The last ids are {}",
                    dropped.size(), SkippedValues.PATH, last(dropped));
        }

        List<String> ids = ids(log, entry -> entry.znode != null);
        if (!ids.isEmpty()) {
            // Warning kind: retry.
            LOG.warn("Replaying {} znode values. The last ids are {}. If one keeps failing the job, {}<its id>",
                    ids.size(), last(ids), SkippedValues.HOW_TO_SKIP);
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
