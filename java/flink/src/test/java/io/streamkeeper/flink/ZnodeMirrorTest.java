package io.streamkeeper.flink;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.io.IOException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import org.junit.jupiter.api.Test;

class ZnodeMirrorTest {
    private static final ZnodeSelection TREE = new ZnodeSelection("/t", ZnodeSelection.Mode.TREE);

    private static String describe(Znode znode) {
        return znode == null ? null : znode + " " + znode.czxid + " " + znode.mzxid;
    }

    /** Applies a change to the consumer's table, whose row it must retract. */
    private static void consume(ZnodeChange change, Map<String, Znode> table) {
        String path = (change.before == null ? change.after : change.before).path;
        assertEquals(describe(table.remove(path)), describe(change.before));
        if (change.after != null) {
            table.put(path, change.after);
        }
    }

    private static ZnodeMirror restore(Map<String, Znode> table) throws IOException {
        ZnodeSplit.Serializer serializer = new ZnodeSplit.Serializer();
        byte[] state = serializer.serialize(new ZnodeSplit(List.copyOf(table.values())));
        return new ZnodeMirror(TREE, serializer.deserialize(serializer.getVersion(), state).emitted);
    }

    @Test
    void changelogConvergesThroughMissedNotificationsAndRestores() throws IOException {
        for (int seed = 0; seed < 200; seed++) {
            Random random = new Random(seed);
            Map<String, Znode> server = new HashMap<>();
            Map<String, Znode> table = new HashMap<>();
            ZnodeMirror mirror = new ZnodeMirror(TREE, List.of());
            for (long zxid = 1; zxid < 100; zxid++) {
                String path = "/t/" + random.nextInt(5);
                Znode previous = server.remove(path);
                if (random.nextInt(3) > 0) {
                    Znode znode = new Znode(path, "x".repeat(random.nextInt(3)).getBytes());
                    znode.czxid = previous == null ? zxid : previous.czxid;
                    znode.mzxid = zxid;
                    server.put(path, znode);
                }

                if (random.nextInt(4) > 0) {
                    mirror.update(path, server.get(path));
                } else if (random.nextBoolean()) {
                    mirror = restore(table);
                    mirror.replaceAll(server);
                }
                if (mirror.hasChanges() && random.nextBoolean()) {
                    consume(mirror.poll(), table);
                }
            }

            mirror.replaceAll(server);
            while (mirror.hasChanges()) {
                consume(mirror.poll(), table);
            }
            assertEquals(server.keySet(), table.keySet(), "seed " + seed);
            for (Znode znode : server.values()) {
                assertEquals(describe(znode), describe(table.get(znode.path)), "seed " + seed);
            }

            mirror = restore(table);
            mirror.replaceAll(server);
            assertFalse(mirror.hasChanges(), "seed " + seed);
        }
    }

    @Test
    void exceedingALimitIsAnError() throws IOException {
        ZnodeMirror mirror = new ZnodeMirror(new ZnodeSelection("/", ZnodeSelection.Mode.CHILDREN, 1, 9), List.of());
        mirror.update("/a", new Znode("/a", new byte[7]));
        mirror.update("/a", new Znode("/a", new byte[0]));
        assertThrows(IOException.class, () -> mirror.update("/b", new Znode("/b", new byte[0])));
    }
}
