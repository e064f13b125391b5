package io.streamkeeper.flink;

import java.io.IOException;
import org.apache.flink.api.connector.sink2.SinkWriter;
import org.apache.flink.api.connector.sink2.WriterInitContext;

/**
 * Creates, overwrites and deletes znodes, at least once. Missing parents are created.
 *
 * <p>The sink writes each second and before each checkpoint. After a restore, a znode can briefly return to an
 * earlier value. All records for one znode must reach the same subtask, so key the stream by the path.
 */
public final class ZnodeSink<T> implements PortableSink<T> {
    public static final int DEFAULT_MAX_DOCUMENT_BYTES = 256 << 10;

    private static final long serialVersionUID = 1;

    private final ZooKeeperSettings settings;
    private final ZnodeEncoder<T> encoder;
    private final long maxDocumentBytes;

    public ZnodeSink(ZooKeeperSettings settings, ZnodeEncoder<T> encoder) {
        this(settings, encoder, DEFAULT_MAX_DOCUMENT_BYTES);
    }

    /** A larger document fails the job. */
    public ZnodeSink(ZooKeeperSettings settings, ZnodeEncoder<T> encoder, long maxDocumentBytes) {
        this.settings = settings;
        this.encoder = encoder;
        this.maxDocumentBytes = maxDocumentBytes;
    }

    @Override
    public SinkWriter<T> createWriter(WriterInitContext context) throws IOException {
        try {
            encoder.open(context.asSerializationSchemaInitializationContext());
        } catch (Exception e) {
            throw new IOException("Cannot open the znode sink's encoder.", e);
        }
        return new ZnodeWriter<>(settings, encoder, maxDocumentBytes, context.getProcessingTimeService());
    }
}
