package io.streamkeeper.connectors.paimon;

import java.io.IOException;
import java.util.Arrays;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;

/** The parts that the stored forms of {@link WriterState} and {@link PendingCommit} share. */
final class Encoding {
    private Encoding() {}

    static DataOutputSerializer withHeader(byte[] header) throws IOException {
        DataOutputSerializer out = new DataOutputSerializer(header.length);
        out.write(header);
        return out;
    }

    static DataInputDeserializer afterHeader(byte[] header, byte[] stored) throws IOException {
        if (!Arrays.equals(header, Arrays.copyOf(stored, header.length))) {
            throw new IOException("cannot restore a Paimon sink: another connector or a later release wrote its state");
        }
        return new DataInputDeserializer(stored, header.length, stored.length - header.length);
    }

    static void writeBytes(DataOutputSerializer out, byte[] bytes) throws IOException {
        out.writeInt(bytes.length);
        out.write(bytes);
    }

    static byte[] readBytes(DataInputDeserializer in) throws IOException {
        byte[] bytes = new byte[in.readInt()];
        in.readFully(bytes);
        return bytes;
    }
}
