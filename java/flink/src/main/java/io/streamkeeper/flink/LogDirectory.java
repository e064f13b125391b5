package io.streamkeeper.flink;

import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.zip.CRC32;
import org.apache.flink.core.fs.FileStatus;
import org.apache.flink.core.fs.FileSystem;
import org.apache.flink.core.fs.Path;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** The files of a {@link ReplayLog}. Each has a version, a count, the entries, and the CRC-32 of all these. */
final class LogDirectory implements ReplayLog.Storage {
    private static final Logger LOG = LoggerFactory.getLogger(LogDirectory.class);
    private static final int FORMAT_VERSION = 1;

    private final Path directory;
    private final FileSystem files;

    LogDirectory(String directory) throws IOException {
        this.directory = new Path(directory);
        files = this.directory.getFileSystem();
    }

    @Override
    public Map<String, List<LogEntry>> readAll() throws IOException {
        if (!files.exists(directory)) {
            return Map.of();
        }
        FileStatus[] listing = files.listStatus(directory);
        if (listing == null) {
            throw new IOException("Cannot list " + directory + ".");
        }

        Map<String, List<LogEntry>> entries = new HashMap<>();
        for (FileStatus file : listing) {
            try (InputStream in = files.open(file.getPath())) {
                entries.put(file.getPath().getName(), decode(file.getPath(), in.readAllBytes()));
            }
        }
        return entries;
    }

    @Override
    public String write(Collection<LogEntry> entries) throws IOException {
        DataOutputSerializer content = new DataOutputSerializer(256);
        content.writeInt(FORMAT_VERSION);
        content.writeInt(entries.size());
        for (LogEntry entry : entries) {
            content.writeLong(entry.position);
            content.writeLong(entry.time);
            content.writeUTF(entry.path);
            ZnodeCodec.writeNullable(entry.znode, content);
        }
        content.writeInt(checksum(content.getSharedBuffer(), content.length()));

        // The name is unique. Allowing an overwrite saves a request to an object store.
        String name = UUID.randomUUID().toString();
        try (OutputStream out = files.create(new Path(directory, name), FileSystem.WriteMode.OVERWRITE)) {
            out.write(content.getSharedBuffer(), 0, content.length());
        }
        return name;
    }

    @Override
    public void delete(String file) throws IOException {
        Path path = new Path(directory, file);
        if (!files.delete(path, false) && files.exists(path)) {
            throw new IOException("Cannot delete " + path + ".");
        }
    }

    private static List<LogEntry> decode(Path file, byte[] bytes) throws IOException {
        int length = bytes.length - Integer.BYTES;
        if (length <= 0 || ByteBuffer.wrap(bytes).getInt(length) != checksum(bytes, length)) {
            LOG.warn("Skipping {}, which is incomplete. That is expected if its task ended while writing it.", file);
            return List.of();
        }

        DataInputDeserializer in = new DataInputDeserializer(bytes);
        int version = in.readInt();
        if (version != FORMAT_VERSION) {
            throw new IOException(file + " has version " + version + ": use a newer library.");
        }

        List<LogEntry> entries = new ArrayList<>();
        for (int remaining = in.readInt(); remaining > 0; remaining--) {
            entries.add(new LogEntry(in.readLong(), in.readLong(), in.readUTF(), ZnodeCodec.readNullable(in)));
        }
        return entries;
    }

    private static int checksum(byte[] bytes, int length) {
        CRC32 checksum = new CRC32();
        checksum.update(bytes, 0, length);
        return (int) checksum.getValue();
    }
}
