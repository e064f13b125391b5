package io.streamkeeper.flink;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.Locale;
import java.util.Set;
import java.util.TreeSet;
import java.util.UUID;
import org.apache.flink.core.memory.DataInputDeserializer;
import org.apache.flink.core.memory.DataOutputSerializer;

/**
 * What a restore needs to verify that a {@link ReplayLog} is complete: the checkpoint at which that log starts, its
 * last replay, and the locations of the logs that continue it. It is not thread-safe.
 *
 * <p>Invariant: a file is deleted only after a later one is complete.
 */
final class LogHistory {
    private final ChecksummedFiles checkpoints;
    private final ChecksummedFiles replays;
    private final ChecksummedFiles successors;
    /** Null until this attempt has stored a checkpoint, or has found it stored. */
    private Long storedPosition;

    LogHistory(String logLocation) throws IOException {
        checkpoints = new ChecksummedFiles(logLocation + "-history/checkpoint");
        replays = new ChecksummedFiles(logLocation + "-history/replay");
        successors = new ChecksummedFiles(logLocation + "-history/successors");
    }

    /** The latest stored checkpoint, or null. */
    ZnodeSplit checkpoint() throws IOException {
        ZnodeSplit latest = null;
        for (byte[] file : checkpoints.readAll()) {
            ZnodeSplit split = LogFileCodec.decodeSplit(file);
            if (latest == null || split.logPosition > latest.logPosition) {
                latest = split;
            }
        }
        return latest;
    }

    void storeCheckpoint(ZnodeSplit split) throws IOException {
        if (storedPosition == null) {
            ZnodeSplit stored = checkpoint();
            storedPosition = stored == null ? -1 : stored.logPosition;
        }
        if (split.logPosition <= storedPosition) {
            return;
        }

        replaceEarlier(checkpoints, split.logPosition, LogFileCodec.encodeSplit(split));
        storedPosition = split.logPosition;
    }

    /** Whether the job has replayed its log after it had reached the position. */
    boolean hasReplayedAfter(long position) throws IOException {
        return replays.readAll().stream().anyMatch(file -> ByteBuffer.wrap(file).getLong() > position);
    }

    void storeReplay(long now) throws IOException {
        long position = LogEntry.positionAt(now);
        replaceEarlier(replays, position, ByteBuffer.allocate(Long.BYTES).putLong(position).array());
    }

    /** Later files stay, because a replaced attempt may still be running. */
    private static void replaceEarlier(ChecksummedFiles files, long position, byte[] content) throws IOException {
        String name = String.format(Locale.ROOT, "%019d", position);
        files.write(name, content);
        for (String other : files.list()) {
            if (other.compareTo(name) < 0) {
                files.delete(other);
            }
        }
    }

    /** The locations of the logs of the jobs that have copied this one. */
    Set<String> successors() throws IOException {
        Set<String> locations = new TreeSet<>();
        for (byte[] file : successors.readAll()) {
            locations.add(new DataInputDeserializer(file).readUTF());
        }
        return locations;
    }

    void addSuccessor(String logLocation) throws IOException {
        if (successors().contains(logLocation)) {
            return;
        }

        DataOutputSerializer content = new DataOutputSerializer(256);
        content.writeUTF(logLocation);
        content.writeLong(LogFileCodec.UNUSED_FIELD);
        successors.write(UUID.randomUUID().toString(), content.getCopyOfBuffer());
    }
}
