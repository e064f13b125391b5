package io.streamkeeper.connectors.paimon;

import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import org.apache.paimon.CoreOptions;
import org.apache.paimon.append.AppendCompactCoordinator;
import org.apache.paimon.append.AppendCompactTask;
import org.apache.paimon.operation.BaseAppendFileStoreWrite;
import org.apache.paimon.table.FileStoreTable;
import org.apache.paimon.table.sink.CommitMessage;
import org.apache.paimon.table.sink.TableCommitImpl;
import org.apache.paimon.table.sink.TableWriteImpl;

/**
 * Merges the small files of an append table without buckets, in the background. It rewrites only committed files, so it
 * has no part in checkpoints, and a conflict with another job does not fail the sink.
 */
final class AppendCompactor {
    private static final Duration RETRY_DELAY = Duration.ofMinutes(1);
    /** A coordinator follows the snapshots, and stalls if the next one expires. A new one lists all files again. */
    private static final Duration RESCAN_INTERVAL = Duration.ofMinutes(10);

    private final FileStoreTable table;
    private final CompactionQueue compactions = new CompactionQueue();
    private AppendCompactCoordinator coordinator;
    private Future<List<CommitMessage>> round = CompletableFuture.completedFuture(List.of());
    private Instant nextRoundAt = Instant.MIN;
    private Instant nextRescanAt = Instant.MIN;

    AppendCompactor(FileStoreTable table) {
        this.table = table;
    }

    /**
     * Commits a finished round, and starts the next. The sink's committer has the same thread, because concurrent
     * commits are unsafe in an object store without a lock.
     */
    void poll() throws InterruptedException {
        if (!round.isDone() || Instant.now().isBefore(nextRoundAt)) {
            return;
        }

        try {
            commit(round.get());
            round = compactions.submit(this::compact);
        } catch (InterruptedException e) {
            throw e;
        } catch (Exception e) {
            // Warning kind: retry.
            System.err.println("cannot compact " + table.name() + ", which is retried later: " + e);
            nextRescanAt = Instant.MIN;
            round = CompletableFuture.completedFuture(List.of());
            nextRoundAt = Instant.now().plus(RETRY_DELAY);
        }
    }

    private void commit(List<CommitMessage> messages) throws Exception {
        if (!messages.isEmpty()) {
            try (TableCommitImpl commit = table.newCommit(newCommitUser())) {
                commit.ignoreEmptyCommit(true).commit(messages);
            }
        }
    }

    private List<CommitMessage> compact() throws Exception {
        if (Instant.now().isAfter(nextRescanAt)) {
            nextRescanAt = Instant.now().plus(RESCAN_INTERVAL);
            coordinator = new AppendCompactCoordinator(table, true);
        }
        List<AppendCompactTask> tasks = coordinator.run();
        List<CommitMessage> messages = new ArrayList<>();
        if (tasks.isEmpty()) {
            return messages;
        }

        // Other jobs may have written columns that this one does not know.
        FileStoreTable latest = table.copyWithLatestSchema();
        try (TableWriteImpl<?> write = latest.newWrite(newCommitUser())) {
            for (AppendCompactTask task : tasks) {
                messages.add(task.doCompact(latest, (BaseAppendFileStoreWrite) write.getWrite()));
            }
        }
        return messages;
    }

    private String newCommitUser() {
        return CoreOptions.createCommitUser(table.coreOptions().toConfiguration());
    }

    void close() {
        round.cancel(true);
    }
}
