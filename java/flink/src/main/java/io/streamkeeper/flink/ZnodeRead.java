package io.streamkeeper.flink;

import java.util.concurrent.CountDownLatch;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.KeeperException;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.KeeperException.Code;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.ZooKeeper;
import org.apache.flink.shaded.zookeeper3.org.apache.zookeeper.data.Stat;

/** An asynchronous read of one znode. The client completes it with an error if the connection is lost. */
final class ZnodeRead {
    final String path;

    private final CountDownLatch responded = new CountDownLatch(1);
    private Code code;
    private byte[] data;
    private Stat stat;

    /** Sends the request. */
    ZnodeRead(ZooKeeper session, String path) {
        this.path = path;
        session.getData(path, false, this::onResponse, null);
    }

    private void onResponse(int result, String readPath, Object context, byte[] readData, Stat readStat) {
        code = Code.get(result);
        data = readData;
        stat = readStat;
        responded.countDown();
    }

    /** Waits for the response. Returns null if the znode does not exist. */
    Znode await() throws InterruptedException, KeeperException {
        responded.await();
        if (code == Code.NONODE) {
            return null;
        }
        if (code != Code.OK) {
            throw KeeperException.create(code, path);
        }
        return Znode.of(path, data, stat);
    }

    /** Whether the znode had children. Call it after {@link #await}. */
    boolean hasChildren() {
        return code == Code.OK && stat.getNumChildren() > 0;
    }
}
