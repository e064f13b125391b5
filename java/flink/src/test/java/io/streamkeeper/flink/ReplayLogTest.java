package io.streamkeeper.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Random;
import java.util.TreeMap;
import org.junit.jupiter.api.Test;

class ReplayLogTest {
    private static final ZnodeSelection TREE = new ZnodeSelection("/t", ZnodeSelection.Mode.TREE);
    private static final ZnodeSplit.Serializer SERIALIZER = new ZnodeSplit.Serializer();

    /** A source, and a sink that a restore does not roll back. */
    private static final class Job {
        final Map<String, Znode> server = new HashMap<>();
        final Map<String, Long> sink = new HashMap<>();
        final NavigableMap<Long, byte[]> pendingCheckpoints = new TreeMap<>();
        final boolean isReplayable;
        byte[] completed = SERIALIZER.serialize(new ZnodeSplit(List.of()));
        ZnodeMirror mirror;
        ReplayLog log;

        Job(boolean isReplayable) throws IOException {
            this.isReplayable = isReplayable;
            restore();
        }

        void restore() throws IOException {
            ZnodeSplit split = SERIALIZER.deserialize(SERIALIZER.getVersion(), completed);
            pendingCheckpoints.clear();
            log = new ReplayLog(split.logged);
            mirror = new ZnodeMirror(TREE, split.emitted);
            mirror.replaceAll(server);
        }

        void change(String path, boolean exists, long zxid) throws IOException {
            Znode previous = server.remove(path);
            if (exists) {
                Znode znode = new Znode(path, new byte[0]);
                znode.czxid = previous == null ? zxid : previous.czxid;
                znode.mzxid = zxid;
                server.put(path, znode);
            }
            mirror.update(path, server.get(path));
        }

        void startCheckpoint(long id) throws IOException {
            if (isReplayable) {
                log.onCheckpoint(id, mirror::pollAll);
            }
            pendingCheckpoints.put(id, SERIALIZER.serialize(new ZnodeSplit(mirror.consumed(), log.unemitted())));
        }

        void endCheckpoint(boolean succeeds, boolean notifies) {
            Map.Entry<Long, byte[]> checkpoint = pendingCheckpoints.pollFirstEntry();
            if (checkpoint != null && succeeds) {
                completed = checkpoint.getValue();
                if (notifies) {
                    log.onCheckpointComplete(checkpoint.getKey());
                }
            }
        }

        void emit(int limit) {
            for (int count = 0; count < limit; count++) {
                ZnodeChange change = isReplayable ? log.poll() : mirror.poll();
                if (change == null) {
                    return;
                } else if (change.after == null) {
                    sink.remove(change.before.path);
                } else {
                    sink.put(change.after.path, change.after.mzxid);
                }
            }
        }
    }

    private static boolean sinkConverges(int seed, boolean isReplayable) throws IOException {
        Random random = new Random(seed);
        Job job = new Job(isReplayable);
        for (long step = 1; step < 100; step++) {
            job.change("/t/" + random.nextInt(8), random.nextBoolean(), step);
            int event = random.nextInt(8);
            if (event == 0) {
                job.restore();
            } else if (event < 3) {
                job.startCheckpoint(step);
            } else if (event < 6) {
                job.endCheckpoint(random.nextInt(4) > 0, random.nextInt(4) > 0);
            }
            job.emit(random.nextInt(4));
        }

        job.pendingCheckpoints.clear();
        for (long id = 100; id < 102; id++) {
            job.startCheckpoint(id);
            job.endCheckpoint(true, true);
            job.emit(Integer.MAX_VALUE);
        }
        Map<String, Long> expected = new HashMap<>();
        job.server.forEach((path, znode) -> expected.put(path, znode.mzxid));
        return expected.equals(job.sink);
    }

    @Test
    void sinkWithoutTransactionsConvergesOnlyWithTheLog() throws IOException {
        boolean controlDiverges = false;
        for (int seed = 0; seed < 2000; seed++) {
            assertTrue(sinkConverges(seed, true), "seed " + seed);
            controlDiverges |= !sinkConverges(seed, false);
        }
        assertTrue(controlDiverges);
    }

    @Test
    void stateOfVersion1HasAnEmptyLog() throws IOException {
        ByteBuffer stored = ByteBuffer.allocate(57).putInt(1).putShort((short) 2).put("/a".getBytes());
        stored.putInt(1).put((byte) 'x').putInt(3).putLong(4).putLong(5).putLong(6).putLong(7).putLong(8);

        ZnodeSplit split = SERIALIZER.deserialize(1, stored.array());
        assertEquals("/a", split.emitted.get(0).path);
        assertEquals(8, split.emitted.get(0).ephemeralOwner);
        assertEquals(List.of(), split.logged);
    }
}
