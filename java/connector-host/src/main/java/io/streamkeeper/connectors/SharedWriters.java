package io.streamkeeper.connectors;

import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;

/**
 * Runs the writers of a job's lake tables, for one attempt. The writers of a task share a thread.
 *
 * <p>Invariants: a writer handles its requests in order. Its failure ends no other writer.
 */
final class SharedWriters implements Role {
    private final Channel channel;
    private final Map<Long, Executor> threadsByTask = new HashMap<>();
    private final Map<Long, Writer> writers = new HashMap<>();
    private Writer selected;

    SharedWriters(Channel channel) {
        this.channel = channel;
    }

    @Override
    public void handle(byte tag, Input payload) {
        if (tag != Tag.SELECT) {
            selected.submit(tag, payload);
            return;
        }

        long id = payload.number();
        Executor thread = threadsByTask.computeIfAbsent(payload.number(), task -> Executors.newSingleThreadExecutor());
        selected = writers.computeIfAbsent(id, key -> new Writer(channel.ofWriter(id), thread));
    }

    /** Each writer was already closed by its task. */
    @Override
    public void close() {}

    private static final class Writer {
        private final Channel channel;
        private final Executor thread;
        private SinkHost sink;
        private boolean hasFailed;

        Writer(Channel channel, Executor thread) {
            this.channel = channel;
            this.thread = thread;
        }

        void submit(byte tag, Input payload) {
            thread.execute(() -> {
                if (tag == Tag.CLOSE_WRITER) {
                    close();
                } else if (!hasFailed) {
                    handle(tag, payload);
                }
            });
        }

        private void handle(byte tag, Input payload) {
            try {
                if (tag == Tag.OPEN_WRITER) {
                    // Only the failures of its own threads reach this mailbox, and the next request throws them.
                    sink = new SinkHost(payload, true, channel, new Mailbox(Thread.currentThread()));
                    channel.send(Tag.DONE);
                } else {
                    sink.handle(tag, payload);
                }
            } catch (Throwable failure) {
                hasFailed = true;
                channel.sendFailure(failure, sink);
            }
        }

        private void close() {
            try {
                if (sink != null) {
                    sink.close();
                }
            } catch (Exception e) {
                // Warning kind: no effect.
                System.err.println("cannot close the connector: " + Errors.summary(e));
            } finally {
                sink = null;
                channel.send(Tag.FINISHED);
            }
        }
    }
}
