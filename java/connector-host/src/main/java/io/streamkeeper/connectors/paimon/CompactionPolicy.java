package io.streamkeeper.connectors.paimon;

import java.time.Duration;
import java.time.Instant;
import java.util.Objects;
import org.apache.paimon.CoreOptions;
import org.apache.paimon.table.BucketMode;
import org.apache.paimon.table.FileStoreTable;
import org.apache.paimon.utils.TimeUtils;

/** The compactions that a table requires, besides those that Paimon starts to limit the number of files. */
final class CompactionPolicy {
    /** Whether new rows need a compaction for their changelog, their deletion vectors or their merge engine. */
    final boolean needsLookup;
    final boolean waitsAtBarriers;
    /** The number of checkpoints between full compactions, or zero if there are none. */
    private final int fullCompactionCommits;
    private final Duration fullCompactionInterval;
    private Instant lastFullCompactionAt = Instant.now();

    CompactionPolicy(FileStoreTable table) {
        CoreOptions options = table.coreOptions();
        boolean compacts = !options.writeOnly()
                && table.bucketMode() != BucketMode.BUCKET_UNAWARE && table.bucketMode() != BucketMode.POSTPONE_MODE;
        needsLookup = compacts && options.needLookup();
        waitsAtBarriers = compacts && options.prepareCommitWaitCompaction();

        Integer commits = options.toConfiguration().get(CoreOptions.FULL_COMPACTION_DELTA_COMMITS);
        String interval = commits == null ? table.options().get("changelog-producer.compaction-interval") : null;
        boolean isRequested = commits != null || interval != null
                || options.changelogProducer() == CoreOptions.ChangelogProducer.FULL_COMPACTION;
        fullCompactionCommits = compacts && isRequested ? Math.max(1, Objects.requireNonNullElse(commits, 1)) : 0;
        fullCompactionInterval = interval == null ? Duration.ZERO : TimeUtils.parseDuration(interval);
    }

    boolean hasFullCompactions() {
        return fullCompactionCommits > 0;
    }

    boolean isRequired() {
        return needsLookup || hasFullCompactions();
    }

    /** Returns whether this commit is due for a full compaction. If so, the next interval begins. */
    boolean scheduleFullCompaction(long identifier, boolean mustSettle) {
        if (!hasFullCompactions()) {
            return false;
        }
        Instant now = Instant.now();
        boolean hasIntervalPassed = !now.isBefore(lastFullCompactionAt.plus(fullCompactionInterval));
        boolean isDue = mustSettle || hasIntervalPassed && identifier % fullCompactionCommits == 0;
        if (isDue) {
            lastFullCompactionAt = now;
        }
        return isDue;
    }
}
