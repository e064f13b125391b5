package io.streamkeeper.connectors;

import java.io.File;
import java.io.IOException;
import java.nio.file.Files;
import org.apache.flink.util.FileUtils;

/** This JVM's directory for temporary files. It is deleted when the JVM halts, also after its task was killed. */
public final class ScratchDirectory {
    private static File directory;

    private ScratchDirectory() {}

    public static synchronized String path() throws IOException {
        if (directory == null) {
            directory = Files.createTempDirectory("streamkeeper-connector-").toFile();
        }
        return directory.getPath();
    }

    static synchronized void delete() {
        FileUtils.deleteDirectoryQuietly(directory);
    }
}
