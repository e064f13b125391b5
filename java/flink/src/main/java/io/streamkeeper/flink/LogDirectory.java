package io.streamkeeper.flink;

import java.io.IOException;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;

/** The files of a {@link ReplayLog}, on one of Flink's file systems. */
final class LogDirectory implements ReplayLog.Storage {
    /** The prefix of a location that is no directory, because the log is in a JobManager's memory. */
    static final String IN_MEMORY = "jobmanager:/";

    final LogHistory history;

    private final String directory;
    private final ChecksummedFiles files;

    LogDirectory(String directory) throws IOException {
        this.directory = directory;
        files = new ChecksummedFiles(directory);
        history = new LogHistory(directory);
    }

    /** Opens a log that a job has used, and fails if it is lost. Only its history tells it from an empty one. */
    static LogDirectory existing(String location) throws IOException {
        if (location.startsWith(IN_MEMORY)) {
            throw new IOException("It was in a JobManager's memory: set 'execution.checkpointing.dir' from now on.");
        }
        LogDirectory log = new LogDirectory(location);
        if (log.history.checkpoint() == null) {
            throw new IOException("It does not exist: put its job's directory back, or mount it on this TaskManager.");
        }
        return log;
    }

    @Override
    public Map<String, List<LogEntry>> readAll() throws IOException {
        Map<String, List<LogEntry>> entries = new HashMap<>();
        for (String name : files.list()) {
            entries.put(name, LogFileCodec.decode(directory + "/" + name, files.read(name)));
        }
        return entries;
    }

    @Override
    public String write(Collection<LogEntry> entries) throws IOException {
        String name = UUID.randomUUID().toString();
        files.write(name, LogFileCodec.encode(entries));
        return name;
    }

    @Override
    public void delete(String file) throws IOException {
        files.delete(file);
    }

    @Override
    public void storeCheckpoint(ZnodeSplit checkpoint) throws IOException {
        history.storeCheckpoint(checkpoint);
    }
}
