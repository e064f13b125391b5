package io.streamkeeper.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayDeque;
import java.util.Arrays;
import java.util.Deque;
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
    private final Deque<LogEvents.Request> requests = new ArrayDeque<>();
    private LogStore store = new LogStore(10_000);
    private JobManagerLog jobManager;
    private String skipped = "";

    private static LogEntry entry(long position, String path, String data) {
        return new LogEntry(position, path, data == null ? null : new Znode(path, data.getBytes()));
    }

    private void sync() {
        while (!jobManager.isSynced()) {
            jobManager.sync();
            jobManager.onResponse(store.handle(requests.remove()));
        }
    }

    private static String logName(String job) {
        return job + "/taskowned/log";
    }

    private ReplayLog open(String job, ZnodeSplit restored, String... roots) throws IOException {
        jobManager = new JobManagerLog(job, JobManagerLog.CHUNK_BYTES, requests::add);
        sync();
        ReplayLog log = new LogRecovery(logName(job), List.of(roots), false, jobManager)
                .open(restored, TREE, new SkippedValues(skipped), HOUR_MS);
        sync();
        return log;
    }

    private void append(ReplayLog log, String data) throws IOException {
        log.append(List.of(entry(0, "/t/a", data)));
        sync();
    }

    private String replayed(String name, ZnodeSplit restored) throws IOException {
        ReplayLog log = open(name, restored, root.toString());
        return log.entries().stream().map(entry -> "" + entry.znode).collect(Collectors.joining(" "));
    }

    @Test
    void incompleteFilesAreSkipped() throws IOException {
        String name = new LogDirectory(root + "/" + logName("job")).write(List.of(entry(0, "/t/a", "1")));
        Path file = root.resolve(logName("job")).resolve(name);
        byte[] whole = Files.readAllBytes(file);
        for (int length = 0; length <= whole.length; length++) {
            Files.write(file, Arrays.copyOf(whole, length));
            assertEquals(length == whole.length ? "/t/a=1" : "", replayed("job", FRESH));
        }
    }

    @Test
    void eachNewJobReplaysTheLogOfTheRestoredOne() throws IOException {
        ReplayLog log = open("old", FRESH, root.toString());
        log.append(List.of(entry(0, "/t/a", "1"), entry(1, "/t/a", "2"), entry(2, "/t/a", null)));
        ZnodeSplit restored = new ZnodeSplit(List.of(), jobManager.location(), 1);
        for (String job : List.of("first", "first", "second")) {
            assertEquals("/t/a=2 null", replayed(job, restored));
        }
    }

    @Test
    void anIncompleteReplayNeedsARequest() throws IOException {
        ReplayLog log = open("other-znodes", FRESH, root.toString());
        log.append(List.of(entry(0, "/u/a", "1"), entry(1, "/t/a", "2")));
        assertEquals("/t/a=2", replayedOnlyAfresh("other-znodes", jobManager.location(), 0));

        assertEquals("", replayedOnlyAfresh("moved", "unknown:///" + logName("moved"), 0));

        append(open("restarted-after-savepoint", FRESH, root.toString()), "1");
        replayed("restarted-after-savepoint", FRESH);
        assertEquals("", replayedOnlyAfresh("restarted-after-savepoint", jobManager.location(), 1));

        append(open("continued-in-memory", FRESH, root.toString()), "1");
        String location = jobManager.location();
        open("successor", new ZnodeSplit(List.of(), location, 0));
        assertEquals("/t/a=1", replayedOnlyAfresh("continued-in-memory", location, 0));
    }

    private String replayedOnlyAfresh(String job, String location, long position) throws IOException {
        store = new LogStore(10_000);
        ZnodeSplit restored = new ZnodeSplit(List.of(), location, position);
        assertThrows(IOException.class, () -> replayed("after-" + job, restored));
        skipped = "start-afresh " + job;
        return replayed("after-" + job, restored);
    }

    @Test
    void laterAttemptsFindTheLogWhereTheFirstCouldWrite() throws IOException {
        append(open("elsewhere", FRESH, "unknown:///", root + "/ha"), "1");
        assertEquals(root + "/ha/" + logName("elsewhere"), jobManager.location());
        append(open("in-memory", FRESH, "unknown:///"), "2");

        assertEquals("/t/a=2", replayed("in-memory", FRESH));
        assertEquals("/t/a=1", replayed("elsewhere", FRESH));

        store = new LogStore(10_000);
        assertEquals("/t/a=1", replayed("elsewhere", new ZnodeSplit(List.of(), jobManager.location(), 0)));
    }

    @Test
    void anUnreadableLogFailsTheRestoreUntilItIsReadable() throws IOException {
        append(open("old", FRESH, root.toString()), "1");
        ZnodeSplit restored = new ZnodeSplit(List.of(), jobManager.location(), 0);
        for (String job : List.of("old", "new")) {
            Path unreadable = Files.createDirectory(root.resolve(logName("old") + "/unreadable"));
            assertThrows(IOException.class, () -> replayed(job, restored));
            Files.delete(unreadable);
            assertEquals("/t/a=1", replayed(job, restored));
        }
    }

    @Test
    void theJobManagerEvictsOnlyReleasedLogs() throws IOException {
        append(open("running", FRESH), "1");
        for (int job = 0; job < 100; job++) {
            append(open("job-" + job, FRESH), "2");
            store.release("job-" + job);
        }
        assertEquals("/t/a=2", replayed("job-99", FRESH));

        assertThrows(IllegalStateException.class, () -> append(open("large", FRESH), "3".repeat(6000)));
        assertEquals("/t/a=1", replayed("running", FRESH));
    }

    @Test
    void onlyListedValuesAreSkipped() {
        SkippedValues skipped = new SkippedValues("\uFEFF/a@0x1A \r\n\n/b c@d@7\n/e\n/e@0xffffffffffffffff\n/f@2..0x4");
        List<String> listed = List.of("/a:26", "/b c@d:7", "/f:2", "/f/g:4");
        for (List<String> values : List.of(listed, List.of("/a:25", "/a/b:26", "/e:1", "/f:1", "/f:5", "/fg:3"))) {
            for (String value : values) {
                Znode znode = new Znode(value.split(":")[0], new byte[0]);
                znode.mzxid = Long.parseLong(value.split(":")[1]);
                assertEquals(listed.contains(value), skipped.contains(znode), value);
            }
        }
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
