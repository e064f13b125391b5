package io.streamkeeper.flink;

import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.util.ArrayList;
import java.util.List;
import org.apache.flink.core.fs.FileStatus;
import org.apache.flink.core.fs.FileSystem;
import org.apache.flink.core.fs.Path;

/** A directory on one of Flink's file systems, whose files end with a checksum. */
final class ChecksummedFiles {
    private final Path directory;
    private final FileSystem files;

    ChecksummedFiles(String directory) throws IOException {
        this.directory = new Path(directory);
        files = this.directory.getFileSystem();
    }

    List<String> list() throws IOException {
        if (!files.exists(directory)) {
            return List.of();
        }
        FileStatus[] listing = files.listStatus(directory);
        if (listing == null) {
            throw new IOException("Cannot list " + directory + ".");
        }

        List<String> names = new ArrayList<>();
        for (FileStatus file : listing) {
            names.add(file.getPath().getName());
        }
        return names;
    }

    /** A file's content, or null if it is incomplete. */
    byte[] read(String name) throws IOException {
        Path path = new Path(directory, name);
        try (InputStream in = files.open(path)) {
            return LogFileCodec.withoutChecksum(path.toString(), in.readAllBytes());
        }
    }

    /** The contents of the complete files. */
    List<byte[]> readAll() throws IOException {
        List<byte[]> contents = new ArrayList<>();
        for (String name : list()) {
            byte[] content = read(name);
            if (content != null) {
                contents.add(content);
            }
        }
        return contents;
    }

    void write(String name, byte[] content) throws IOException {
        // Allowing an overwrite also saves a request to an object store.
        try (OutputStream out = files.create(new Path(directory, name), FileSystem.WriteMode.OVERWRITE)) {
            out.write(LogFileCodec.withChecksum(content));
        }
    }

    void delete(String name) throws IOException {
        Path path = new Path(directory, name);
        if (!files.delete(path, false) && files.exists(path)) {
            throw new IOException("Cannot delete " + path + ".");
        }
    }
}
