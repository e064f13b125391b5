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

    @SuppressWarnings("unchecked")
    Commits(Object sink, TaskContext context) throws IOException {
        super(context);
        serializer = ((SupportsCommitter<Object>) sink).getCommittableSerializer();
        committer = ((SupportsCommitter<Object>) sink).createCommitter(this);
    }

    @Override
    public void commit(List<byte[]> committables) throws IOException, InterruptedException {
        List<Request> open = Versioned.read(serializer, committables).stream().map(Request::new)
                .collect(Collectors.toList());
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
    }

    @Override
    public void close() throws Exception {
        committer.close();
    }

    @Override
    public SinkCommitterMetricGroup metricGroup() {
        return InternalSinkCommitterMetricGroup.wrap(metrics);
    }

    private static final class Request implements Committer.CommitRequest<Object> {
        private Object committable;
        private int retries;
        private boolean wantsRetry;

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

        /** As in Flink, the job continues: no retry can commit it, and a restart would fail here again. */
        @Override
        public void signalFailedWithKnownReason(Throwable reason) {
            System.err.println("cannot commit " + committable + ", whose rows may be lost: " + Errors.summary(reason));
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
