package io.streamkeeper.flink;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.zip.CRC32;
import org.apache.flink.core.io.SimpleVersionedSerialization;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * A file of a {@link ReplayLog} has a version, a count and the entries. A checkpoint in a {@link LogHistory} has the
 * split's version and the split. Each file ends with the CRC-32 of its content.
 */
final class LogFileCodec {
    /** Fills a field that only the library of 0.3.0 reads. */
    static final long UNUSED_FIELD = -1;

    private static final Logger LOG = LoggerFactory.getLogger(LogFileCodec.class);
    private static final int FORMAT_VERSION = 1;

    private LogFileCodec() {}

    static byte[] encode(Collection<LogEntry> entries) throws IOException {
        DataOutputSerializer content = new DataOutputSerializer(256);
        content.writeInt(FORMAT_VERSION);
        content.writeInt(entries.size());
        for (LogEntry entry : entries) {
            content.writeLong(entry.position);
            content.writeLong(UNUSED_FIELD);
            content.writeUTF(entry.path);
            ZnodeCodec.writeNullable(entry.znode, content);
        }
        return content.getCopyOfBuffer();
    }

    /** An incomplete file, whose content is null, has no entries. */
    static List<LogEntry> decode(String file, byte[] content) throws IOException {
        if (content == null) {
            return List.of();
        }

        DataInputDeserializer in = new DataInputDeserializer(content);
        int version = in.readInt();
        if (version != FORMAT_VERSION) {
            throw new IOException(file + " has version " + version + ": use a newer library.");
        }

        List<LogEntry> entries = new ArrayList<>();
        for (int remaining = in.readInt(); remaining > 0; remaining--) {
            long position = in.readLong();
            in.skipBytesToRead(Long.BYTES);
            entries.add(new LogEntry(position, in.readUTF(), ZnodeCodec.readNullable(in)));
        }
        return entries;
    }

    static byte[] encodeSplit(ZnodeSplit split) throws IOException {
        return SimpleVersionedSerialization.writeVersionAndSerialize(new ZnodeSplit.Serializer(), split);
    }

    static ZnodeSplit decodeSplit(byte[] content) throws IOException {
        return SimpleVersionedSerialization.readVersionAndDeSerialize(new ZnodeSplit.Serializer(), content);
    }

    static byte[] withChecksum(byte[] content) {
        ByteBuffer file = ByteBuffer.allocate(content.length + Integer.BYTES);
        return file.put(content).putInt(checksum(content, content.length)).array();
    }

    /** Returns null if the file is incomplete. */
    static byte[] withoutChecksum(String file, byte[] bytes) {
        int length = bytes.length - Integer.BYTES;
        if (length <= 0 || ByteBuffer.wrap(bytes).getInt(length) != checksum(bytes, length)) {
            // Warning kind: retry.
            LOG.warn("Skipping {}, which is incomplete. That is expected if its task ended while writing it.", file);
            return null;
        }
        return Arrays.copyOf(bytes, length);
    }

    private static int checksum(byte[] bytes, int length) {
        CRC32 checksum = new CRC32();
        checksum.update(bytes, 0, length);
        return (int) checksum.getValue();
    }
}
