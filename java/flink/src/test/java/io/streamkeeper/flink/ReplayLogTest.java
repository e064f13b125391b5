package io.streamkeeper.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Random;
import java.util.Set;
import java.util.TreeMap;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.util.FileUtils;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Simulates a source whose sink buffers its writes, and is not rolled back by a restore. */
class ReplayLogTest {
    private static final ZnodeSelection TREE = new ZnodeSelection("/t", ZnodeSelection.Mode.TREE);
    private static final ZnodeSplit.Serializer SERIALIZER = new ZnodeSplit.Serializer();
    private static final int HISTORY_BYTES = 8000;
    private static final int CHUNK_BYTES = 500;
    private static final List<String> BAD_VALUES = List.of("malformed", "rejected", "unwritable");

    private enum Location { NONE, DISK, JOB_MANAGER, DIRECTORY }

    private static final class Disk implements ReplayLog.Storage {
        final Map<String, List<LogEntry>> files = new HashMap<>();
        BooleanSupplier fails = () -> false;
        int writes;

        void mayFail() throws IOException {
            if (fails.getAsBoolean()) {
                throw new IOException("injected");
            }
        }

        @Override
        public Map<String, List<LogEntry>> readAll() {
            return new HashMap<>(files);
        }

        @Override
        public String write(Collection<LogEntry> entries) throws IOException {
            String name = "file-" + writes++;
            files.put(name, List.of());
            mayFail();
            files.put(name, List.copyOf(entries));
            mayFail();
            return name;
        }

        @Override
        public void delete(String file) throws IOException {
            mayFail();
            files.remove(file);
        }
    }

    private static final class Decoder implements ZnodeDecoder<ZnodeChange> {
        private static final long serialVersionUID = 1;

        /** A decoder can depend on a service, such as a schema registry. */
        private final transient BooleanSupplier isDown;

        Decoder(BooleanSupplier isDown) {
            this.isDown = isDown;
        }

        @Override
        public void decode(ZnodeChange change, Consumer<ZnodeChange> out) throws IOException {
            if (isDown.getAsBoolean() || change.lastState().text().equals("malformed")) {
                throw new IOException("malformed");
            }
            out.accept(change);
        }

        @Override
        public TypeInformation<ZnodeChange> getProducedType() {
            return TypeInformation.of(ZnodeChange.class);
        }
    }

    private static final class Job {
        final Disk disk = new Disk();
        final Map<String, Znode> server = new HashMap<>();
        /** The key includes the data, so that a lost update also leaves a stale row. */
        final Map<String, Long> sink = new HashMap<>();
        final Deque<ZnodeChange> sinkBuffer = new ArrayDeque<>();
        /** The state of a downstream operator, which checks each retraction. */
        final Map<String, Znode> state = new HashMap<>();
        final NavigableMap<Long, byte[]> pendingCheckpoints = new TreeMap<>();
        final LogStore store = new LogStore(Long.MAX_VALUE);
        final Deque<LogEvents.Request> requests = new ArrayDeque<>();
        final Set<String> skipped = new HashSet<>();
        final Location location;
        final boolean hasCheckpoints;
        /** The parent of the logs in {@link Location#DIRECTORY}. */
        final Path root;
        int submissions;
        int historyBytes = HISTORY_BYTES;
        int sinkBufferSize = 4;
        JobManagerLog jobManager;
        byte[] completed = SERIALIZER.serialize(new ZnodeSplit(List.of()));
        long clock;
        ZnodeMirror mirror;
        ZnodeEmitter<ZnodeChange> emitter;

        Job(Location location, boolean hasCheckpoints) throws IOException {
            this(location, hasCheckpoints, null);
        }

        Job(Location location, boolean hasCheckpoints, Path root) throws IOException {
            this.location = location;
            this.root = root;
            this.hasCheckpoints = hasCheckpoints;
            restore();
        }

        void restore() throws IOException {
            ZnodeSplit split = SERIALIZER.deserialize(SERIALIZER.getVersion(), completed);
            pendingCheckpoints.clear();
            sinkBuffer.clear();
            state.clear();
            split.emitted.forEach(znode -> state.put(znode.path, znode));
            mirror = null;

            ReplayLog log = location == Location.NONE ? null : openLog(split);
            emitter = new ZnodeEmitter<>(new Decoder(() -> disk.fails.getAsBoolean()), split, log, clock);
        }

        ReplayLog openLog(ZnodeSplit split) throws IOException {
            requests.clear();
            jobManager = new JobManagerLog("log", CHUNK_BYTES, requests::add);
            while (!jobManager.isSynced()) {
                exchangeMessages();
            }

            ReplayLog log = location == Location.DIRECTORY
                    ? new LogRecovery("job-" + submissions, List.of(root.toString()), false, jobManager)
                            .open(split, TREE, clock)
                    : new ReplayLog(location == Location.DISK ? disk : jobManager, split, historyBytes);
            if (hasCheckpoints) {
                log.expectCheckpoints();
            }
            LogRecovery.prepareReplay(log, new SkippedValues(String.join("\n", skipped)));
            return log;
        }

        void exchangeMessages() throws IOException {
            jobManager.sync();
            LogEvents.Response response = store.handle(requests.remove());
            disk.mayFail();
            jobManager.onResponse(response);
        }

        /** The remedy of the error message. */
        void skipAndOverwrite(String path, String data) throws IOException {
            Znode current = server.get(path);
            if (current != null && BAD_VALUES.contains(current.text())) {
                skipped.add(SkippedValues.id(current));
            }
            change(path, data);
        }

        void change(String path, String data) throws IOException {
            Znode previous = server.remove(path);
            if (data != null) {
                Znode znode = new Znode(path, data.getBytes());
                znode.mzxid = ++clock;
                znode.czxid = previous == null ? clock : previous.czxid;
                server.put(path, znode);
            }
            if (mirror != null) {
                mirror.update(path, server.get(path));
            }
        }

        void startCheckpoint() throws IOException {
            flush(0);
            ZnodeSplit split = emitter.onCheckpoint(++clock, root + "/job-" + submissions);
            pendingCheckpoints.put(clock, SERIALIZER.serialize(split));
        }

        void endCheckpoint(boolean succeeds, boolean notifies) throws IOException {
            Map.Entry<Long, byte[]> checkpoint = pendingCheckpoints.pollFirstEntry();
            if (checkpoint != null && succeeds) {
                completed = checkpoint.getValue();
                if (notifies) {
                    emitter.onCheckpointComplete(checkpoint.getKey(), clock);
                }
            }
        }

        void emit(int limit) throws Exception {
            for (int count = 0; count < limit; count++) {
                if (location == Location.JOB_MANAGER && !jobManager.isSynced()) {
                    exchangeMessages();
                } else if (emitter.hasPending()) {
                    emitter.emitNext((change, timestamp) -> collect(change));
                } else if (mirror == null) {
                    mirror = new ZnodeMirror(TREE, emitter.emitted());
                    mirror.replaceAll(server);
                } else {
                    emitter.fetch(mirror::poll, clock);
                }
            }
        }

        void collect(ZnodeChange change) {
            if (disk.fails.getAsBoolean() || change.lastState().text().equals("rejected")) {
                throw new UncheckedIOException(new IOException("injected"));
            }
            assertTrue(ZnodeMirror.isSame(change.before, state.put(change.lastState().path, change.after)));
            assertTrue(change.before == null || change.after == null || change.before.czxid == change.after.czxid);
            sinkBuffer.add(change);
            flush(sinkBufferSize);
        }

        void flush(int kept) {
            while (sinkBuffer.size() > kept) {
                ZnodeChange change = sinkBuffer.remove();
                if (change.lastState().text().equals("unwritable")) {
                    throw new UncheckedIOException(new IOException("unwritable"));
                }
                if (change.before != null) {
                    sink.remove(change.before.toString());
                }
                if (change.after != null) {
                    sink.put(change.after.toString(), change.after.mzxid);
                }
                if (disk.fails.getAsBoolean()) {
                    throw new UncheckedIOException(new IOException("timed out after the write"));
                }
            }
        }

        boolean convergesAfterRestore() throws Exception {
            restore();
            for (int round = 0; round < 3; round++) {
                emit(1000);
                startCheckpoint();
                endCheckpoint(true, true);
            }
            assertEquals(Map.of(), disk.files);
            assertNull(store.handle(new LogEvents.Request("log", "")).key);

            Map<String, Long> expected = new HashMap<>();
            server.values().forEach(znode -> expected.put(znode.toString(), znode.mzxid));
            return expected.equals(sink);
        }
    }

    private static boolean sinkConverges(int seed, Location location) throws Exception {
        Random random = new Random(seed);
        boolean hasCheckpoints = seed % 3 > 0;
        Job job = new Job(location, hasCheckpoints);
        job.sinkBufferSize = random.nextInt(5);
        if (seed % 3 == 2) {
            // The sink lags by more than the log's limit.
            job.historyBytes = 500;
            job.sinkBufferSize = random.nextInt(30);
        }
        job.disk.fails = () -> random.nextInt(60) == 0;

        boolean hasFailed = false;
        for (int step = 0; step < 300; step++) {
            String data = random.nextBoolean() ? "" + random.nextInt(50) : null;
            if (random.nextInt(100) == 0) {
                data = BAD_VALUES.get(random.nextInt(BAD_VALUES.size()));
            }
            job.skipAndOverwrite("/t/" + random.nextInt(8), data);

            int event = random.nextInt(16);
            try {
                if (hasFailed || event == 0) {
                    job.restore();
                } else if (event < 3 && hasCheckpoints) {
                    job.startCheckpoint();
                } else if (event < 6) {
                    job.endCheckpoint(random.nextInt(4) > 0, random.nextInt(4) > 0);
                }
                job.emit(random.nextInt(1 << random.nextInt(7)));
                hasFailed = false;
            } catch (IOException | UncheckedIOException e) {
                hasFailed = true;
            }
        }

        job.disk.fails = () -> false;
        for (Znode znode : List.copyOf(job.server.values())) {
            if (BAD_VALUES.contains(znode.text())) {
                job.skipAndOverwrite(znode.path, "corrected");
            }
        }
        return job.convergesAfterRestore();
    }

    @Test
    void sinkConvergesOnlyWithTheLog() throws Exception {
        boolean controlDiverges = false;
        for (int seed = 0; seed < Integer.getInteger("seeds", 1000); seed++) {
            assertTrue(sinkConverges(seed, Location.DISK), "seed " + seed);
            assertTrue(sinkConverges(seed, Location.JOB_MANAGER), "seed " + seed + " on the JobManager");
            controlDiverges = controlDiverges || !sinkConverges(seed, Location.NONE);
        }
        assertTrue(controlDiverges);
    }

    /** New jobs restore any snapshot of any earlier job, and share its sink. */
    private static boolean sinkConvergesThroughRollbacks(int seed, Path root) throws Exception {
        Random random = new Random(seed);
        Job job = new Job(Location.DIRECTORY, true, root);
        job.disk.fails = () -> random.nextInt(100) == 0;
        List<byte[]> snapshots = new ArrayList<>();

        boolean hasFailed = false;
        for (int step = 0; step < 150; step++) {
            job.clock += 10;
            job.change("/t/" + random.nextInt(8), random.nextBoolean() ? "" + random.nextInt(50) : null);
            int event = random.nextInt(12);
            try {
                if (event == 0 && !snapshots.isEmpty()) {
                    job.submissions++;
                    job.completed = snapshots.get(random.nextInt(snapshots.size()));
                }
                if (hasFailed || event < 2) {
                    job.restore();
                } else if (event < 5) {
                    job.startCheckpoint();
                    snapshots.add(job.pendingCheckpoints.lastEntry().getValue());
                    // An intermediate savepoint is like a checkpoint that fails.
                    job.endCheckpoint(random.nextInt(4) > 0, random.nextInt(4) > 0);
                }
                job.emit(random.nextInt(1 << random.nextInt(8)));
                hasFailed = false;
            } catch (IOException | UncheckedIOException e) {
                hasFailed = true;
            }
        }

        job.disk.fails = () -> false;
        return job.convergesAfterRestore();
    }

    @Test
    void sinkConvergesAfterRestoresOfOlderSnapshots(@TempDir Path root) throws Exception {
        for (int seed = 0; seed < Integer.getInteger("seeds", 1000) / 20; seed++) {
            Path directory = root.resolve("" + seed);
            assertTrue(sinkConvergesThroughRollbacks(seed, directory), "seed " + seed);
            FileUtils.deleteDirectory(directory.toFile());
        }
    }

    @Test
    void valuesFromBeforeASavepointAreReplayedOnlyIfARestartHasWrittenThemAgain(@TempDir Path root) throws Exception {
        for (boolean restarts : List.of(false, true)) {
            Job job = new Job(Location.DIRECTORY, true, root.resolve("" + restarts));
            for (String data : List.of("1", "2")) {
                job.change("/t/a", data);
                job.emit(10);
            }
            job.startCheckpoint();
            byte[] savepoint = job.pendingCheckpoints.lastEntry().getValue();

            job.clock += 10;
            if (restarts) {
                job.restore();
                job.emit(1);
                job.flush(0);
            }

            job.submissions++;
            job.completed = savepoint;
            job.restore();
            assertEquals(restarts, job.emitter.hasPending());
            assertTrue(job.convergesAfterRestore());
        }
    }

    @Test
    void failedSubmissionsDoNotGrowTheLog(@TempDir Path root) throws Exception {
        Job job = new Job(Location.DIRECTORY, true, root);
        job.startCheckpoint();
        job.endCheckpoint(true, true);
        job.change("/t/a", "written");
        job.emit(10);
        job.flush(0);
        job.change("/t/a", null);

        while (++job.submissions < 20) {
            job.clock += 10;
            job.restore();
            assertEquals(1, ReplayLog.union(new LogDirectory(root + "/job-" + job.submissions).readAll(), 0).size());
        }
        assertTrue(job.convergesAfterRestore());
    }

    @Test
    void aLongOutageOfTheSinkLosesNoDeletionWithoutCheckpoints(@TempDir Path root) throws Exception {
        Job job = new Job(Location.DIRECTORY, false, root);
        job.change("/t/a", "written");
        job.emit(10);
        job.flush(0);

        job.sinkBufferSize = Integer.MAX_VALUE;
        job.change("/t/a", null);
        for (int attempt = 0; attempt < 20; attempt++) {
            job.change("/t/b", "" + attempt);
            job.emit(100);
            job.clock += Duration.ofMinutes(5).toMillis();
            job.emit(100);
            job.restore();
        }
        assertTrue(job.convergesAfterRestore());
    }

    @Test
    void aJobWithoutCheckpointsRepeatsOnlyRecentHistory() throws Exception {
        Job job = new Job(Location.DISK, false);
        job.historyBytes = Integer.MAX_VALUE;
        job.restore();
        for (int minute = 0; minute < 100; minute++) {
            job.clock += Duration.ofMinutes(1).toMillis();
            job.change("/t/a", "" + minute);
            job.emit(3);
        }
        assertEquals("89", ReplayLog.union(job.disk.files, 0).firstEntry().getValue().znode.text());
    }

    @Test
    void logIsBoundedWithoutCheckpoints() throws Exception {
        Job job = new Job(Location.DISK, false);
        for (int step = 0; step < 10_000; step++) {
            job.change("/t/" + step, "new");
            job.change("/t/" + (step - 5), null);
            job.emit(4);

            assertTrue(job.disk.files.size() < 8);
            long bytes = job.disk.files.values().stream().flatMap(List::stream).mapToLong(LogEntry::sizeInBytes).sum();
            assertTrue(bytes < 3 * HISTORY_BYTES);
        }
        job.server.clear();
        assertTrue(job.convergesAfterRestore());
    }

    @Test
    void lateEntriesOfAReplacedAttemptAreNotReplayedAfterACheckpoint() throws Exception {
        Job job = new Job(Location.DISK, false);
        job.emit(1);
        ZnodeEmitter<ZnodeChange> replaced = job.emitter;
        ZnodeMirror unread = job.mirror;
        job.change("/t/a", "old");
        job.change("/t/b", "old");

        job.server.clear();
        assertTrue(job.convergesAfterRestore());
        replaced.fetch(unread::poll, job.clock);
        job.restore();
        assertFalse(job.emitter.hasPending());
    }

    @Test
    void aFullLogWaitsForACheckpointOnlyWhileOneIsLikely() throws Exception {
        Job job = new Job(Location.DISK, false);
        for (boolean checkpointComes : List.of(true, false)) {
            job.startCheckpoint();
            job.endCheckpoint(true, true);
            for (int step = 0; step < 1000; step++) {
                job.change("/t/a", "" + step);
                job.emit(3);
            }
            assertTrue(Integer.parseInt(job.state.get("/t/a").text()) < 200);

            if (checkpointComes) {
                job.startCheckpoint();
                job.endCheckpoint(true, true);
            } else {
                job.clock += Duration.ofHours(1).toMillis();
            }
            job.emit(3);
            assertEquals("999", job.state.get("/t/a").text());
        }
    }

    @Test
    void existingZnodesDoNotFillTheLog() throws Exception {
        Job job = new Job(Location.DISK, true);
        for (int step = 0; step < 1000; step++) {
            job.change("/t/" + step, "new");
            job.emit(3);
        }
        assertEquals(1000, job.state.size());
    }

    @Test
    void correctingAMalformedZnodeRepairsTheJob(@TempDir Path root) throws Exception {
        for (Location location : Location.values()) {
            Job job = new Job(location, true, root);
            job.change("/t/a", "malformed");
            for (int attempt = 0; attempt < 3; attempt++) {
                assertThrows(IOException.class, () -> job.emit(20));
                job.restore();
            }
            job.change("/t/a", "corrected");
            assertTrue(job.convergesAfterRestore());
        }
    }

    @Test
    void theErrorOfAReplayedValueHasTheLineThatSkipsIt() throws Exception {
        for (String bad : List.of("malformed", "rejected")) {
            Job job = new Job(Location.DISK, true);
            job.change("/t/a", "first");
            job.emit(10);
            job.flush(0);
            job.change("/t/a", bad);
            job.emit(1);

            job.restore();
            job.change("/t/a", "corrected");
            String message = assertThrows(IOException.class, () -> job.emit(10)).getMessage();
            job.skipped.add(message.substring(message.lastIndexOf(' ')));
            assertTrue(job.convergesAfterRestore());
        }
    }
}
