package io.streamkeeper.connectors;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Collectors;
import org.apache.flink.api.connector.sink2.Committer;
import org.apache.flink.api.connector.sink2.CommitterInitContext;
import org.apache.flink.api.connector.sink2.SupportsCommitter;
import org.apache.flink.core.io.SimpleVersionedSerializer;
import org.apache.flink.metrics.groups.SinkCommitterMetricGroup;
import org.apache.flink.runtime.metrics.groups.InternalSinkCommitterMetricGroup;

/** Runs a Sink V2's committer, and retries what it asks to have retried. */
final class Commits extends TaskContext implements SinkCommitter, CommitterInitContext {
    /** The default of Flink's {@code sink.committer.retries}. */
    private static final int MAX_RETRIES = 10;
    private static final long RETRY_DELAY_MS = 100;

    private final SimpleVersionedSerializer<Object> serializer;
    private final Committer<Object> committer;
    private final boolean isRecovery;

    @SuppressWarnings("unchecked")
    Commits(Object sink, TaskContext context, boolean isRecovery) throws IOException {
        super(context);
        this.isRecovery = isRecovery;
        serializer = ((SupportsCommitter<Object>) sink).getCommittableSerializer();
        committer = ((SupportsCommitter<Object>) sink).createCommitter(this);
    }

    @Override
    public void commit(List<byte[]> committables) throws IOException, InterruptedException {
        List<Request> open = Versioned.read(serializer, committables).stream().map(Request::new)
                .collect(Collectors.toList());
        List<Request> all = List.copyOf(open);
        for (int retries = 0; !open.isEmpty(); retries++) {
            if (retries > MAX_RETRIES) {
                throw new IOException("Failed to commit " + open.size() + " committables after " + MAX_RETRIES
                        + " retries, such as " + open.get(0).committable);
            }
            Thread.sleep(retries * RETRY_DELAY_MS);
            for (Request request : open) {
                request.retries = retries;
                request.wantsRetry = false;
            }
            committer.commit(new ArrayList<>(open));
            open.removeIf(request -> !request.wantsRetry);
        }

        // Fail only now, so that a restore which accepts the loss still commits the others.
        for (Request request : all) {
            if (request.failure != null && !wasCommitted(request)) {
                throw new OutputLostException(request.committable, request.failure);
            }
        }
    }

    private boolean wasCommitted(Request failed) throws IOException, InterruptedException {
        return isRecovery && KafkaTransactions.wasCommitted(committer, failed.committable, failed.failure);
    }

    @Override
    public void close() throws Exception {
        committer.close();
    }

    @Override
    public SinkCommitterMetricGroup metricGroup() {
        return InternalSinkCommitterMetricGroup.wrap(metrics);
    }

    /** The connector reports that no retry can commit a committable, such as an expired transaction. */
    static final class OutputLostException extends IOException {
        private static final long serialVersionUID = 1L;

        OutputLostException(Object committable, Throwable reason) {
            super("cannot commit " + committable + ", whose rows may be lost: " + Errors.summary(reason));
        }
    }

    private static final class Request implements Committer.CommitRequest<Object> {
        private Object committable;
        private int retries;
        private boolean wantsRetry;
        private Throwable failure;

        Request(Object committable) {
            this.committable = committable;
        }

        @Override
        public Object getCommittable() {
            return committable;
        }

        @Override
        public int getNumberOfRetries() {
            return retries;
        }

        /** Unlike in Flink, the job fails, because it would continue without these rows. */
        @Override
        public void signalFailedWithKnownReason(Throwable reason) {
            failure = reason;
        }

        @Override
        public void signalFailedWithUnknownReason(Throwable reason) {
            throw new IllegalStateException("Failed to commit " + committable, reason);
        }

        @Override
        public void retryLater() {
            wantsRetry = true;
        }

        @Override
        public void updateAndRetryLater(Object updated) {
            committable = updated;
            wantsRetry = true;
        }

        @Override
        public void signalAlreadyCommitted() {
            wantsRetry = false;
        }
    }
}
