package io.streamkeeper.connectors;

import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.flink.util.function.ThrowingRunnable;

/**
 * Runs the actions of one of a JVM's writers in order. The only writer of a JVM needs no thread, and uses the caller's.
 *
 * <p>Invariants: a bounded number of actions is queued. After a failure no further action runs, and each call throws.
 */
public final class WriterThread {
    private static final int MAX_QUEUED_ACTIONS = 4;

    final Mailbox mailbox;
    private final Mailbox parent;
    private int queuedActions;
    private Throwable failure;

    private WriterThread(Mailbox parent) {
        this.parent = parent;
        mailbox = parent;
    }

    private WriterThread(Mailbox parent, String name) {
        this.parent = parent;
        Thread thread = new Thread(this::run, name);
        mailbox = new Mailbox(thread);
        thread.setDaemon(true);
        thread.start();
    }

    /** {@code parent} is the mailbox of the thread that submits the actions. A failure also ends that thread. */
    static List<WriterThread> start(int count, Mailbox parent) {
        if (count == 1) {
            return List.of(new WriterThread(parent));
        }
        return IntStream.range(0, count).mapToObj(index -> new WriterThread(parent, "sink-writer-" + index))
                .collect(Collectors.toList());
    }

    public void submit(ThrowingRunnable<Exception> action) throws Exception {
        if (mailbox == parent) {
            action.run();
            return;
        }

        awaitQueueLength(MAX_QUEUED_ACTIONS - 1);
        addToQueueLength(1);
        mailbox.postRequest(() -> {
            action.run();
            addToQueueLength(-1);
        });
    }

    /** Waits for all submitted actions, whose effects are then visible to the caller. */
    public static void awaitAll(List<WriterThread> threads) throws ExecutionException, InterruptedException {
        for (WriterThread thread : threads) {
            thread.awaitQueueLength(0);
        }
    }

    private synchronized void awaitQueueLength(int length) throws ExecutionException, InterruptedException {
        while (failure == null && queuedActions > length) {
            wait();
        }
        if (failure != null) {
            throw new ExecutionException(failure);
        }
    }

    private synchronized void addToQueueLength(int change) {
        queuedActions += change;
        notifyAll();
    }

    private synchronized void fail(Throwable cause) {
        failure = cause;
        notifyAll();
        parent.post(() -> awaitQueueLength(0));
    }

    private void run() {
        try {
            while (true) {
                mailbox.runNext();
            }
        } catch (Throwable cause) {
            fail(cause);
        }
    }
}
