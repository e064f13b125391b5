package io.streamkeeper.flink;

import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import org.apache.flink.core.fs.FileStatus;
import org.apache.flink.core.fs.FileSystem;
import org.apache.flink.core.fs.Path;

/** The files of a {@link ReplayLog}, on one of Flink's file systems. */
final class LogDirectory implements ReplayLog.Storage {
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
            Path path = file.getPath();
            try (InputStream in = files.open(path)) {
                entries.put(path.getName(), LogFileCodec.decode(path.toString(), in.readAllBytes()));
            }
        }
        return entries;
    }

    @Override
    public String write(Collection<LogEntry> entries) throws IOException {
        // The name is unique. Allowing an overwrite saves a request to an object store.
        String name = UUID.randomUUID().toString();
        try (OutputStream out = files.create(new Path(directory, name), FileSystem.WriteMode.OVERWRITE)) {
            out.write(LogFileCodec.encode(entries));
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
}
