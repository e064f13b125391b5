package io.streamkeeper.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.ArrayDeque;
import java.util.Collection;
import java.util.Deque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Random;
import java.util.TreeMap;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.junit.jupiter.api.Test;

/** Simulates a source whose sink buffers its writes, and is not rolled back by a restore. */
class ReplayLogTest {
    private static final ZnodeSelection TREE = new ZnodeSelection("/t", ZnodeSelection.Mode.TREE);
    private static final ZnodeSplit.Serializer SERIALIZER = new ZnodeSplit.Serializer();
    private static final int HISTORY_BYTES = 8000;
    private static final int SINK_BUFFER_SIZE = 4;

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

        @Override
        public void decode(ZnodeChange change, Consumer<ZnodeChange> out) throws IOException {
            if (change.lastState().text().equals("malformed")) {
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
        final boolean hasLog;
        byte[] completed = SERIALIZER.serialize(new ZnodeSplit(List.of()));
        long clock;
        ZnodeMirror mirror;
        ZnodeEmitter<ZnodeChange> emitter;

        Job(boolean hasLog) throws IOException {
            this.hasLog = hasLog;
            restore();
        }

        void restore() throws IOException {
            ZnodeSplit split = SERIALIZER.deserialize(SERIALIZER.getVersion(), completed);
            pendingCheckpoints.clear();
            sinkBuffer.clear();
            state.clear();
            split.emitted.forEach(znode -> state.put(znode.path, znode));
            mirror = null;

            ReplayLog log = hasLog ? new ReplayLog(disk, split.logPosition, HISTORY_BYTES) : null;
            emitter = new ZnodeEmitter<>(new Decoder(), split, log, clock);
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
            long position = emitter.onCheckpoint(++clock);
            pendingCheckpoints.put(clock, SERIALIZER.serialize(new ZnodeSplit(emitter.emitted(), "log", position)));
        }

        void endCheckpoint(boolean succeeds, boolean notifies) throws IOException {
            Map.Entry<Long, byte[]> checkpoint = pendingCheckpoints.pollFirstEntry();
            if (checkpoint != null && succeeds) {
                completed = checkpoint.getValue();
                if (notifies) {
                    emitter.onCheckpointComplete(checkpoint.getKey());
                }
            }
        }

        void emit(int limit) throws IOException {
            for (int count = 0; count < limit; count++) {
                if (emitter.hasPending()) {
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
            flush(SINK_BUFFER_SIZE);
        }

        void flush(int kept) {
            while (sinkBuffer.size() > kept) {
                ZnodeChange change = sinkBuffer.remove();
                if (change.before != null) {
                    sink.remove(change.before.toString());
                }
                if (change.after != null) {
                    sink.put(change.after.toString(), change.after.mzxid);
                }
            }
        }

        boolean convergesAfterRestore() throws IOException {
            restore();
            emit(500);
            startCheckpoint();
            endCheckpoint(true, true);
            assertEquals(Map.of(), disk.files);

            Map<String, Long> expected = new HashMap<>();
            server.values().forEach(znode -> expected.put(znode.toString(), znode.mzxid));
            return expected.equals(sink);
        }
    }

    private static boolean sinkConverges(int seed, boolean hasLog) throws IOException {
        Random random = new Random(seed);
        Job job = new Job(hasLog);
        job.disk.fails = () -> random.nextInt(60) == 0;
        boolean hasCheckpoints = seed % 3 > 0;
        boolean hasFailed = false;
        for (int step = 0; step < 300; step++) {
            job.change("/t/" + random.nextInt(8), random.nextBoolean() ? "" + random.nextInt(50) : null);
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
        return job.convergesAfterRestore();
    }

    @Test
    void sinkConvergesOnlyWithTheLog() throws IOException {
        boolean controlDiverges = false;
        for (int seed = 0; seed < Integer.getInteger("seeds", 1000); seed++) {
            assertTrue(sinkConverges(seed, true), "seed " + seed);
            controlDiverges = controlDiverges || !sinkConverges(seed, false);
        }
        assertTrue(controlDiverges);
    }

    @Test
    void logIsBoundedWithoutCheckpoints() throws IOException {
        Job job = new Job(true);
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
    void lateEntriesOfAReplacedAttemptAreNotReplayedAfterACheckpoint() throws IOException {
        Job job = new Job(true);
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
    void correctingAZnodeRepairsTheJob() throws IOException {
        for (String bad : List.of("malformed", "rejected")) {
            Job job = new Job(true);
            job.change("/t/a", "first");
            job.emit(10);
            job.flush(0);

            job.change("/t/a", bad);
            for (int attempt = 0; attempt < 3; attempt++) {
                assertThrows(Exception.class, () -> job.emit(10));
                job.restore();
            }
            job.change("/t/a", "corrected");
            assertTrue(job.convergesAfterRestore());
        }
    }

    @Test
    void aLoggedMalformedZnodeFailsTheJobOnlyWhileItExists() throws IOException {
        Job job = new Job(true);
        job.change("/t/a", "malformed");
        job.emit(2);
        assertEquals(1, job.disk.files.size());

        job.restore();
        assertThrows(IOException.class, () -> job.emit(10));
        job.change("/t/a", null);
        assertTrue(job.convergesAfterRestore());
    }
}
