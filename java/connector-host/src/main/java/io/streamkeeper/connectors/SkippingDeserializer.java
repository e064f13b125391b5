package io.streamkeeper.connectors;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.ObjectInputStream;
import java.io.ObjectOutputStream;
import java.io.OutputStream;
import java.util.Optional;
import org.apache.flink.api.common.serialization.DeserializationSchema;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.util.Collector;
import org.apache.flink.util.InstantiationUtil;

/**
 * Reports the records that a source's format rejects as bad rows. To the connector, such a record has no rows, as with
 * {@code ignore-parse-errors}.
 */
final class SkippingDeserializer<T> implements DeserializationSchema<T> {
    private static final long serialVersionUID = 1L;
    /** A process has one source, whose readers get serialized copies of this object. */
    private static volatile Channel channel;

    /** It is serialized separately, so that the formats nested in it are not wrapped. */
    private final byte[] serializedFormat;
    private transient DeserializationSchema<T> format;

    private SkippingDeserializer(Object format) throws IOException {
        serializedFormat = InstantiationUtil.serializeObject(format);
    }

    /** Copies a source, and wraps its formats. The result is empty if it has none that can be wrapped. */
    static <S> Optional<S> install(S source, Channel toTask) {
        channel = toTask;
        ByteArrayOutputStream bytes = new ByteArrayOutputStream();
        try (WrappingStream out = new WrappingStream(bytes)) {
            out.writeObject(source);
            out.flush();
            S copy = InstantiationUtil.deserializeObject(bytes.toByteArray(), TableDefinition.classLoader());
            return out.hasWrapped ? Optional.of(copy) : Optional.empty();
        } catch (IOException | ClassNotFoundException | ClassCastException needsItsOwnFormatClass) {
            return Optional.empty();
        }
    }

    private void readObject(ObjectInputStream in) throws IOException, ClassNotFoundException {
        in.defaultReadObject();
        format = InstantiationUtil.deserializeObject(serializedFormat, TableDefinition.classLoader());
    }

    @Override
    public void open(InitializationContext context) throws Exception {
        format.open(context);
    }

    @Override
    public T deserialize(byte[] record) throws IOException {
        try {
            return format.deserialize(record);
        } catch (IOException | RuntimeException error) {
            if (!report(record, error)) {
                throw error;
            }
            return null;
        }
    }

    @Override
    public void deserialize(byte[] record, Collector<T> out) throws IOException {
        try {
            format.deserialize(record, out);
        } catch (IOException | RuntimeException error) {
            if (!report(record, error)) {
                throw error;
            }
        }
    }

    /** Returns whether the record was reported, because it has caused the error. */
    private static boolean report(byte[] record, Exception error) {
        if (record == null || !Errors.isDataError(error)) {
            return false;
        }
        channel.send(Tag.BAD_ROW, new Output().text(Errors.summary(error)).bytes(record));
        return true;
    }

    @Override
    public boolean isEndOfStream(T row) {
        return row != null && format.isEndOfStream(row);
    }

    @Override
    public TypeInformation<T> getProducedType() {
        return format.getProducedType();
    }

    private static final class WrappingStream extends ObjectOutputStream {
        private boolean hasWrapped;

        WrappingStream(OutputStream out) throws IOException {
            super(out);
            enableReplaceObject(true);
        }

        @Override
        protected Object replaceObject(Object object) throws IOException {
            if (!(object instanceof DeserializationSchema)) {
                return object;
            }
            hasWrapped = true;
            return new SkippingDeserializer<>(object);
        }
    }
}
