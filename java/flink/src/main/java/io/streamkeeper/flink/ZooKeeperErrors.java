package io.streamkeeper.flink;

import java.util.Set;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.KeeperException;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.KeeperException.Code;

/** Classifies ZooKeeper's errors. All that are not transient fail the task. */
final class ZooKeeperErrors {
    private static final Set<Code> TRANSIENT = Set.of(Code.CONNECTIONLOSS, Code.SESSIONEXPIRED, Code.SESSIONMOVED,
            Code.OPERATIONTIMEOUT, Code.REQUESTTIMEOUT, Code.THROTTLEDOP);

    private ZooKeeperErrors() {}

    static boolean isTransient(KeeperException error) {
        return TRANSIENT.contains(error.code());
    }
}
