package io.streamkeeper.connectors;

import java.io.IOException;
import java.io.ObjectOutputStream;
import java.io.OutputStream;
import java.util.HashSet;
import java.util.Set;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SupportsCommitter;
import org.apache.flink.api.connector.sink2.SupportsWriterState;

/**
 * Finds the {@code DeliveryGuarantee} among a sink's settings, by serializing the sink. Its interfaces do not show it:
 * Kafka's has a committer and state with any guarantee.
 */
final class DeliveryGuarantees extends ObjectOutputStream {
    private final Set<String> found = new HashSet<>();

    private DeliveryGuarantees() throws IOException {
        super(OutputStream.nullOutputStream());
        enableReplaceObject(true);
    }

    /** Whether the sink promises that a flush writes all rows. {@link SinkV2Writer} verifies that. */
    static boolean isDurableAfterFlush(Sink<?> sink) {
        try (DeliveryGuarantees guarantees = new DeliveryGuarantees()) {
            guarantees.writeObject(sink);
            if (guarantees.found.isEmpty()) {
                return !(sink instanceof SupportsCommitter || sink instanceof SupportsWriterState);
            }
            return guarantees.found.equals(Set.of("AT_LEAST_ONCE"));
        } catch (IOException notSerializable) {
            return false;
        }
    }

    @Override
    protected Object replaceObject(Object object) {
        // Connectors often shade this class.
        if (object instanceof Enum && object.getClass().getSimpleName().equals("DeliveryGuarantee")) {
            found.add(((Enum<?>) object).name());
        }
        return object;
    }
}
