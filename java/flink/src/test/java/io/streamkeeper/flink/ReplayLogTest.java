package io.streamkeeper.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotSame;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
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
    private static final int HISTORY_BYTES = 32_000;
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
        LogStore store = new LogStore(Long.MAX_VALUE);
        final Deque<LogEvents.Request> requests = new ArrayDeque<>();
        final Set<String> skipped = new HashSet<>();
        final Location location;
        final boolean hasCheckpoints;
        /** The parent of the logs in {@link Location#DIRECTORY}. Without one, they are in the JobManager's memory. */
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
            String name = location == Location.DIRECTORY ? "job-" + submissions + "/taskowned/log" : "log";
            jobManager = new JobManagerLog(name, CHUNK_BYTES, requests::add);
            while (!jobManager.isSynced()) {
                exchangeMessages();
            }

            SkippedValues list = new SkippedValues(String.join("\n", skipped));
            if (location == Location.DIRECTORY) {
                List<String> roots = root == null ? List.of() : List.of(root.toString());
                return new LogRecovery(name, roots, hasCheckpoints, jobManager).open(split, TREE, list, clock);
            }

            ReplayLog log = new ReplayLog(location == Location.DISK ? disk : jobManager, split, historyBytes);
            if (hasCheckpoints) {
                log.expectCheckpoints();
            }
            LogRecovery.prepareReplay(log, list);
            return log;
        }

        /** Starts a new job, which shares the sink. */
        void submit(byte[] snapshot) throws IOException {
            submissions++;
            clock += 10;
            completed = snapshot;
            restore();
        }

        /** Writes a change to the sink. */
        void write(String path, String data) throws Exception {
            change(path, data);
            emit(20);
            flush(0);
        }

        byte[] checkpoint() throws IOException {
            startCheckpoint();
            endCheckpoint(true, true);
            return completed;
        }

        /** Adds the line at the end of the error to the skipped values. */
        void request(IOException error) {
            assertTrue(error.getMessage().contains("stale row"), error.getMessage());
            skipped.add(error.getMessage().split(SkippedValues.PATH + ": ")[1]);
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
            String log = location == Location.DIRECTORY ? jobManager.location() : "";
            pendingCheckpoints.put(++clock, SERIALIZER.serialize(emitter.onCheckpoint(clock, log)));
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
                if (jobManager != null && !jobManager.isSynced()) {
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
                checkpoint();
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
        if (seed % 2 == 0) {
            // The sink lags by more than the log's limit.
            job.historyBytes = 2000;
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
            job.clock += ReplayLog.FULL_LOG_TIMEOUT.toMillis() / 4;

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

    /** New jobs restore any snapshot of any earlier job. After a rejection, they restore the latest. */
    private static boolean sinkConvergesThroughRollbacks(int seed, Path root) throws Exception {
        Random random = new Random(seed);
        Job job = new Job(Location.DIRECTORY, true, root);
        byte[] latest = job.checkpoint();
        List<byte[]> snapshots = new ArrayList<>(List.of(latest));
        job.disk.fails = () -> random.nextInt(100) == 0;

        boolean hasFailed = false;
        for (int step = 0; step < 150; step++) {
            job.clock += 10;
            job.change("/t/" + random.nextInt(1 + seed % 8), random.nextBoolean() ? "" + random.nextInt(50) : null);
            int event = random.nextInt(12);
            try {
                if (event == 0) {
                    int age = random.nextInt(1 + random.nextInt(snapshots.size()));
                    job.submit(snapshots.get(snapshots.size() - 1 - age));
                } else if (hasFailed || event == 1) {
                    job.store = random.nextBoolean() ? job.store : new LogStore(Long.MAX_VALUE);
                    job.restore();
                } else if (event < 5) {
                    boolean isReplaying = job.emitter.hasPending();
                    job.startCheckpoint();
                    snapshots.add(job.pendingCheckpoints.lastEntry().getValue());
                    // An intermediate savepoint is like a checkpoint that fails. So, for a new job, is a checkpoint
                    // during a replay whose completion is not reported.
                    job.endCheckpoint(random.nextInt(4) > 0, isReplaying || random.nextInt(4) > 0);
                }
                latest = job.completed;
                job.emit(random.nextInt(1 << random.nextInt(8)));
                hasFailed = false;
            } catch (IOException | UncheckedIOException e) {
                hasFailed = true;
                if (e.getMessage().contains(SkippedValues.START_AFRESH)) {
                    assertNotSame(latest, job.completed, "seed " + seed);
                }
                job.submissions += job.completed == latest ? 0 : 1;
                job.completed = latest;
            }
        }

        job.disk.fails = () -> false;
        return job.convergesAfterRestore();
    }

    @Test
    void aRestoreOfAnySnapshotConvergesOrIsRejected(@TempDir Path root) throws Exception {
        for (int seed = 0; seed < Integer.getInteger("seeds", 1000) / 20; seed++) {
            Path directory = root.resolve("" + seed);
            assertTrue(sinkConvergesThroughRollbacks(seed, directory), "seed " + seed);
            FileUtils.deleteDirectory(directory.toFile());
        }
    }

    @Test
    void aRestoreWithoutItsLogIsRejectedUntilTheUserStartsAfresh(@TempDir Path root) throws Exception {
        for (Path directory : Arrays.asList(root, null)) {
            for (int newJobs : List.of(0, 1)) {
                Job job = new Job(Location.DIRECTORY, true, directory);
                job.write("/t/a", "old");
                job.checkpoint();
                job.write("/t/b", "lost");
                job.change("/t/a", "new");
                job.change("/t/b", null);

                FileUtils.cleanDirectory(root.toFile());
                job.store = directory == null ? new LogStore(Long.MAX_VALUE) : job.store;
                job.submissions += newJobs;
                job.skipped.add("start-afresh another-job");
                assertThrows(IOException.class, job::restore);
                job.request(assertThrows(IOException.class, job::restore));
                assertFalse(job.convergesAfterRestore());
                assertEquals(Set.of("/t/a=new", "/t/b=lost"), job.sink.keySet());

                job.skipped.clear();
                job.restore();
                FileUtils.cleanDirectory(root.toFile());
            }
        }
    }

    @Test
    void anOlderSnapshotIsRejectedOnceItsChangesAreTruncated(@TempDir Path root) throws Exception {
        Job job = new Job(Location.DIRECTORY, true, root);
        job.write("/t/a", "1");
        byte[] older = job.checkpoint();
        job.write("/t/b", "2");
        job.write("/t/b", null);
        job.checkpoint();
        job.submit(older);

        job.write("/t/b", "3");
        byte[] latest = job.checkpoint();
        job.change("/t/b", null);
        IOException error = assertThrows(IOException.class, () -> job.submit(older));
        job.submit(latest);
        assertTrue(job.convergesAfterRestore());

        job.request(error);
        job.submit(older);
        job.write("/t/c", "4");
        assertEquals(Set.of("/t/a=1", "/t/c=4"), job.sink.keySet());
        job.skipped.clear();
        assertThrows(IOException.class, () -> job.submit(latest));
    }

    @Test
    void failedSubmissionsDoNotGrowTheLog(@TempDir Path root) throws Exception {
        Job job = new Job(Location.DIRECTORY, true, root);
        job.checkpoint();
        job.write("/t/a", "written");
        job.change("/t/a", null);

        while (job.submissions < 20) {
            job.submit(job.completed);
            assertEquals(1, ReplayLog.union(new LogDirectory(job.jobManager.location()).readAll(), 0).size());
        }
        assertTrue(job.convergesAfterRestore());
    }

    @Test
    void withoutCheckpointsAFullLogFailsTheJobAndLosesNoChange() throws Exception {
        Job job = new Job(Location.DISK, false);
        job.write("/t/a", "written");
        job.sinkBufferSize = Integer.MAX_VALUE;
        job.change("/t/a", null);

        // Age alone neither fails the job nor drops the deletion, which the sink has not applied.
        for (int day = 0; day < 100; day++) {
            job.clock += Duration.ofDays(1).toMillis();
            job.emit(10);
        }
        for (int attempt = 0; attempt < 3; attempt++) {
            for (int step = 0; step < 1000; step++) {
                job.change("/t/b", "" + step);
                job.emit(3);
            }
            job.clock += ReplayLog.FULL_LOG_TIMEOUT.toMillis();
            String message = assertThrows(IOException.class, () -> job.emit(1)).getMessage();
            assertTrue(message.contains("execution.checkpointing.interval"), message);
            assertTrue(job.disk.files.size() < 8);
            assertTrue(ReplayLog.union(job.disk.files, 0).size() < 200);
            job.restore();
        }
        assertEquals(Set.of("/t/a=written"), job.sink.keySet());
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
            job.checkpoint();
            for (int step = 0; step < 1000; step++) {
                job.change("/t/a", "" + step);
                job.emit(3);
            }
            assertTrue(Integer.parseInt(job.state.get("/t/a").text()) < 200);

            job.clock += Duration.ofMinutes(59).toMillis();
            job.emit(3);
            if (checkpointComes) {
                job.checkpoint();
                job.emit(3);
                assertEquals("999", job.state.get("/t/a").text());
            } else {
                job.clock += Duration.ofMinutes(1).toMillis();
                assertThrows(IOException.class, () -> job.emit(1));
            }
        }
    }

    @Test
    void existingZnodesDoNotFillTheLog() throws Exception {
        Job job = new Job(Location.DISK, true);
        for (int step = 0; step < 1000; step++) {
            job.write("/t/" + step, "new");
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
            job.write("/t/a", "first");
            job.change("/t/a", bad);
            job.emit(1);

            job.restore();
            job.change("/t/a", "corrected");
            job.request(assertThrows(IOException.class, () -> job.emit(10)));
            assertTrue(job.convergesAfterRestore());
        }
    }

    @Test
    void aSkippedValueThatTheSinkHasStoredIsItsOnlyStaleRow() throws Exception {
        Job job = new Job(Location.DISK, true);
        job.write("/t/a", "stored");
        job.write("/t/b", "deleted");
        job.change("/t/a", "corrected");
        job.change("/t/b", null);

        job.restore();
        job.disk.fails = () -> true;
        job.request(assertThrows(IOException.class, () -> job.emit(1)));
        job.disk.fails = () -> false;
        assertFalse(job.convergesAfterRestore());
        assertEquals(Set.of("/t/a=stored", "/t/a=corrected"), job.sink.keySet());
    }
}
