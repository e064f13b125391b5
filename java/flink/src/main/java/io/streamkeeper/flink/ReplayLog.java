package io.streamkeeper.flink;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/**
 * Holds a source's changes until a completed checkpoint contains them. It has no I/O, and is not thread-safe.
 *
 * <p>ZooKeeper has no history. Without the log, a restored source never deletes a znode that came and went since the
 * checkpoint, although a sink may have written it.
 *
 * <p>Invariants: a restore repeats each change that was emitted after its checkpoint. The log holds one batch, so it
 * does not grow while checkpoints fail.
 */
final class ReplayLog {
    private final Deque<ZnodeChange> changes;
    /** The first checkpoint that contains the batch. */
    private long checkpoint;
    /** Done while changes may be emitted. */
    private CompletableFuture<Void> released = new CompletableFuture<>();

    ReplayLog(List<ZnodeChange> restored) {
        changes = new ArrayDeque<>(restored);
        onCheckpointComplete(checkpoint);
    }

    /** Takes the next batch, if the previous one has been emitted. */
    void onCheckpoint(long id, Supplier<List<ZnodeChange>> nextBatch) {
        if (changes.isEmpty()) {
            changes.addAll(nextBatch.get());
            checkpoint = id;
        }
    }

    void onCheckpointComplete(long id) {
        if (id >= checkpoint && !changes.isEmpty()) {
            released.complete(null);
        }
    }

    /** Takes the next change that may be emitted, or returns null. */
    ZnodeChange poll() {
        if (!released.isDone()) {
            return null;
        }
        ZnodeChange change = changes.remove();
        if (changes.isEmpty()) {
            released = new CompletableFuture<>();
        }
        return change;
    }

    /** A future that completes when {@link #poll} returns a change. */
    CompletableFuture<Void> availability() {
        return released;
    }

    List<ZnodeChange> unemitted() {
        return List.copyOf(changes);
    }
}
