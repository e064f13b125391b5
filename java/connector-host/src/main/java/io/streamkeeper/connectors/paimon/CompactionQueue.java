package io.streamkeeper.connectors.paimon;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.AbstractExecutorService;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.TimeUnit;

/** Runs one writer's compactions in order, on threads that all tables of the JVM share. The writers take turns. */
final class CompactionQueue extends AbstractExecutorService {
    private static final long HEAP_BYTES_PER_THREAD = 512 << 20;
    private static final Executor THREADS =
            Executors.newFixedThreadPool((int) Math.max(2, Runtime.getRuntime().maxMemory() / HEAP_BYTES_PER_THREAD));

    private final Queue<Runnable> waiting = new ArrayDeque<>();
    private boolean isBusy;
    private boolean isShutdown;

    /** Whether a compaction is running, or waiting for a thread. */
    synchronized boolean isBusy() {
        return isBusy;
    }

    @Override
    public synchronized void execute(Runnable compaction) {
        if (isShutdown) {
            throw new RejectedExecutionException("the writer is closed");
        }
        waiting.add(compaction);
        if (!isBusy) {
            startNext();
        }
    }

    private synchronized void startNext() {
        Runnable next = waiting.poll();
        isBusy = next != null;
        if (!isBusy) {
            notifyAll();
            return;
        }

        THREADS.execute(() -> {
            try {
                next.run();
            } finally {
                startNext();
            }
        });
    }

    @Override
    public synchronized void shutdown() {
        isShutdown = true;
        notifyAll();
    }

    /** A running compaction is only interrupted through its future. */
    @Override
    public synchronized List<Runnable> shutdownNow() {
        shutdown();
        List<Runnable> dropped = new ArrayList<>(waiting);
        waiting.clear();
        return dropped;
    }

    @Override
    public synchronized boolean isShutdown() {
        return isShutdown;
    }

    @Override
    public synchronized boolean isTerminated() {
        return isShutdown && !isBusy;
    }

    @Override
    public synchronized boolean awaitTermination(long timeout, TimeUnit unit) throws InterruptedException {
        long deadline = System.nanoTime() + unit.toNanos(timeout);
        while (!isTerminated() && deadline - System.nanoTime() > 0) {
            TimeUnit.NANOSECONDS.timedWait(this, deadline - System.nanoTime());
        }
        return isTerminated();
    }
}
