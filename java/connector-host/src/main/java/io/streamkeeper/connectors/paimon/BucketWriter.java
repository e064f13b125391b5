package io.streamkeeper.connectors.paimon;

import io.streamkeeper.connectors.WriterThread;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.paimon.data.InternalRow;
import org.apache.paimon.operation.AbstractFileStoreWrite;
import org.apache.paimon.table.sink.CommitMessage;
import org.apache.paimon.table.sink.CommitMessageImpl;
import org.apache.paimon.table.sink.SinkRecord;
import org.apache.paimon.table.sink.TableWriteImpl;

/**
 * Writes a share of a table's buckets on one thread, and compacts them on another.
 *
 * <p>Some tables need a compaction to show their rows or their changelog. A barrier waits only briefly for it. If it
 * takes longer, a later checkpoint commits it.
 */
final class BucketWriter {
    static final int MAX_CHUNK_ROWS = 512;
    private static final Duration COMPACTION_TIMEOUT = Duration.ofSeconds(1);
    /** After this, a full compaction waits for the minor ones that have kept it from starting. */
    private static final Duration MAX_POSTPONEMENT = Duration.ofMinutes(5);

    /** The results of {@link #prepareCommit}, once the thread is idle. */
    final List<CommitMessage> messages = new ArrayList<>();
    final Set<Bucket> unsettledBuckets = new HashSet<>();

    private final WriterThread thread;
    private final TableWriteImpl<?> write;
    private final CompactionPolicy policy;
    private final WriteBuffer buffer;
    private final CompactionQueue compactions = new CompactionQueue();
    /** The buckets that were written since their last required compaction started. */
    private final Set<Bucket> dirtyBuckets = new HashSet<>();
    /** Since when a full compaction has been due, or null. */
    private Instant fullCompactionDueAt;

    // The next chunk, which belongs to the caller's thread.
    private List<InternalRow> chunkRows = new ArrayList<>();
    private int[] chunkBuckets = new int[MAX_CHUNK_ROWS];

    BucketWriter(WriterThread thread, TableWriteImpl<?> write, WriteBuffer buffer, CompactionPolicy policy) {
        this.thread = thread;
        this.write = write.withCompactExecutor(compactions).withMemoryPoolFactory(buffer.factory);
        this.buffer = buffer;
        this.policy = policy;
    }

    /** Takes over a bucket whose compaction the previous writer may not have committed. */
    void resume(Bucket bucket) throws Exception {
        thread.submit(() -> dirtyBuckets.add(bucket));
    }

    /** Makes the buckets that are opened from now on continue from the table's latest snapshot. */
    void onOverwriteCommitted() throws Exception {
        thread.submit(() -> write.withIgnorePreviousFiles(false));
    }

    void add(InternalRow row, int bucket) throws Exception {
        chunkBuckets[chunkRows.size()] = bucket;
        chunkRows.add(row);
        if (chunkRows.size() == MAX_CHUNK_ROWS) {
            submitChunk();
        }
    }

    void submitChunk() throws Exception {
        if (chunkRows.isEmpty()) {
            return;
        }
        List<InternalRow> rows = chunkRows;
        int[] buckets = chunkBuckets;
        chunkRows = new ArrayList<>(rows.size());
        chunkBuckets = new int[MAX_CHUNK_ROWS];
        thread.submit(() -> {
            for (int i = 0; i < rows.size(); i++) {
                write(rows.get(i), buckets[i]);
            }
            buffer.enforceBudget();
        });
    }

    private void write(InternalRow row, int bucket) throws Exception {
        SinkRecord written =
                bucket == BucketRouter.UNASSIGNED ? write.writeAndReturn(row) : write.writeAndReturn(row, bucket);
        if (written == null || !policy.isRequired()) {
            return;
        }
        if (!dirtyBuckets.contains(new Bucket(written.partition(), written.bucket()))) {
            dirtyBuckets.add(new Bucket(written.partition().copy(), written.bucket()));
        }
    }

    /** {@code mustSettle} is set if this commit has to include all compactions. */
    void prepareCommit(long identifier, boolean isFullCompactionDue, boolean mustSettle) throws Exception {
        submitChunk();
        thread.submit(() -> {
            if (isFullCompactionDue && fullCompactionDueAt == null && !dirtyBuckets.isEmpty()) {
                fullCompactionDueAt = Instant.now();
            }
            boolean waits = mustSettle || policy.waitsAtBarriers;
            startRequiredCompactions(waits);

            messages.clear();
            messages.addAll(write.prepareCommit(waits, identifier));
            messages.removeIf(message -> ((CommitMessageImpl) message).isEmpty());
            collectUnsettledBuckets();
        });
    }

    private void startRequiredCompactions(boolean mayBlock) throws Exception {
        boolean isFull = fullCompactionDueAt != null;
        if (dirtyBuckets.isEmpty() || !(isFull || policy.needsLookup)) {
            return;
        }
        // Starting a bucket's compaction waits for its previous one.
        boolean isOverdue = isFull && fullCompactionDueAt.plus(MAX_POSTPONEMENT).isBefore(Instant.now());
        if (compactions.isBusy() && !mayBlock && !isOverdue) {
            return;
        }

        for (Bucket bucket : dirtyBuckets) {
            write.compact(bucket.partition, bucket.number, isFull);
        }
        if (isFull || !policy.hasFullCompactions()) {
            dirtyBuckets.clear();
        }
        fullCompactionDueAt = null;

        CountDownLatch finished = new CountDownLatch(1);
        compactions.execute(finished::countDown);
        finished.await(COMPACTION_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS);
    }

    /** Paimon keeps a bucket open until its compactions are committed. */
    private void collectUnsettledBuckets() {
        unsettledBuckets.clear();
        if (policy.isRequired()) {
            unsettledBuckets.addAll(dirtyBuckets);
            ((AbstractFileStoreWrite<?>) write.getWrite()).getActiveBuckets().forEach((partition, numbers) ->
                    numbers.forEach(number -> unsettledBuckets.add(new Bucket(partition, number))));
        }
    }

    void close() throws Exception {
        thread.submit(() -> {
            write.close();
            buffer.close();
            compactions.shutdownNow();
        });
    }
}
