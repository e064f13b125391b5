package io.streamkeeper.flink;

import java.io.Serializable;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.apache.flink.configuration.CheckpointingOptions;
import org.apache.flink.configuration.HighAvailabilityOptions;
import org.apache.flink.configuration.ReadableConfig;

/** The settings of a job that a {@link ReplayLog} depends on. Flink does not pass them to a source. */
final class LogSettings implements Serializable {
    static final LogSettings UNKNOWN = new LogSettings(null, false);

    private static final long serialVersionUID = 1;

    /** Null selects a directory of the cluster. */
    final String root;
    final boolean hasCheckpointInterval;

    LogSettings(String root, boolean hasCheckpointInterval) {
        this.root = root;
        this.hasCheckpointInterval = hasCheckpointInterval;
    }

    static LogSettings of(ReadableConfig job) {
        Duration interval = job.getOptional(CheckpointingOptions.CHECKPOINTING_INTERVAL).orElse(Duration.ZERO);
        boolean isPeriodic = interval.toMillis() > 0 && interval.toMillis() < Long.MAX_VALUE;
        return new LogSettings(job.get(CheckpointingOptions.CHECKPOINTS_DIRECTORY), isPeriodic);
    }

    /** The directories that can hold the log, in order of preference. */
    List<String> roots(ReadableConfig cluster) {
        String checkpoints = cluster.get(CheckpointingOptions.CHECKPOINTS_DIRECTORY);
        String highAvailability = cluster.get(HighAvailabilityOptions.HA_STORAGE_PATH);
        return Stream.of(root, checkpoints, highAvailability)
                .filter(Objects::nonNull).distinct().collect(Collectors.toList());
    }
}
