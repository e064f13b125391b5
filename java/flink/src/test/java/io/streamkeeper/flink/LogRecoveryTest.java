package io.streamkeeper.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.stream.Collectors;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class LogRecoveryTest {
    private static final ZnodeSelection TREE = new ZnodeSelection("/t", ZnodeSelection.Mode.TREE);
    private static final ZnodeSplit FRESH = new ZnodeSplit(List.of());
    private static final long HOUR_MS = 3_600_000;

    @TempDir
    Path root;

    private static LogEntry entry(long position, long time, String path, String data) {
        return new LogEntry(position, time, path, data == null ? null : new Znode(path, data.getBytes()));
    }

    private String replayed(String directory, ZnodeSplit restored) throws IOException {
        ReplayLog log = LogRecovery.open(root + directory, restored, TREE, HOUR_MS);
        return log.entries().stream().map(entry -> "" + entry.znode).collect(Collectors.joining(" "));
    }

    @Test
    void incompleteFilesAreSkipped() throws IOException {
        Path file = root.resolve(new LogDirectory(root.toString()).write(List.of(entry(0, 0, "/t/a", "1"))));
        byte[] whole = Files.readAllBytes(file);
        for (int length = 0; length <= whole.length; length++) {
            Files.write(file, Arrays.copyOf(whole, length));
            assertEquals(length == whole.length ? "/t/a=1" : "", replayed("", FRESH));
        }
    }

    @Test
    void eachNewJobReplaysTheLogOfTheRestoredOne() throws IOException {
        new LogDirectory(root + "/old").write(List.of(entry(0, 0, "/t/a", "1"), entry(1, 0, "/t/a", "2"),
                entry(2, 0, "/u/a", "3"), entry(3, 0, "/t/a", null)));
        ZnodeSplit restored = new ZnodeSplit(List.of(), root + "/old", 1);
        for (String job : List.of("/first", "/first", "/second")) {
            assertEquals("/t/a=2 null", replayed(job, restored));
        }
        assertEquals("", replayed("/moved", new ZnodeSplit(List.of(), "unknown:///old", 1)));
    }

    @Test
    void aJobWithoutCheckpointsRepeatsOnlyRecentHistory() throws IOException {
        new LogDirectory(root.toString()).write(List.of(
                entry(0, 0, "/t/a", "1"), entry(1, 0, "/t/a", "2"), entry(2, HOUR_MS, "/t/a", "3")));
        assertEquals("/t/a=2 /t/a=3", replayed("", FRESH));
    }

    @Test
    void anUnusableDirectoryFailsOnlyAJobThatHasUsedIt() throws IOException {
        String directory = "unknown:///log";
        ZnodeSplit restored = new ZnodeSplit(List.of(), directory, 0);
        assertNull(LogRecovery.open(directory, FRESH, TREE, 0));
        assertThrows(IOException.class, () -> LogRecovery.open(directory, restored, TREE, 0));
    }

    private static ByteBuffer putZnode(ByteBuffer stored, char data) {
        stored.putShort((short) 2).put("/a".getBytes()).putInt(1).put((byte) data);
        return stored.putInt(3).putLong(4).putLong(5).putLong(6).putLong(7).putLong(8);
    }

    @Test
    void earlierVersionsOfTheSplitAreRead() throws IOException {
        ByteBuffer stored = putZnode(ByteBuffer.allocate(200).putInt(1), 'y');
        ZnodeSplit first = new ZnodeSplit.Serializer().deserialize(1, Arrays.copyOf(stored.array(), stored.position()));
        assertEquals("[/a=y]", first.emitted.toString());
        assertEquals(8, first.emitted.get(0).ephemeralOwner);

        // An update from x to y that was not emitted.
        putZnode(stored.putInt(1).put((byte) 1), 'x');
        putZnode(stored.put((byte) 1), 'y');
        assertEquals("[/a=x]", new ZnodeSplit.Serializer().deserialize(2, stored.array()).emitted.toString());
    }
}
