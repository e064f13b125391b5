import java.util.concurrent.CountDownLatch;
import org.apache.zookeeper.Watcher.Event.KeeperState;
import org.apache.zookeeper.ZooKeeper;

/** WhoAmI SERVER: logs in with Apache's client and the JAAS file's section Client, and prints the session's identities. */
public final class WhoAmI {
    public static void main(String[] args) throws Exception {
        CountDownLatch done = new CountDownLatch(1);
        ZooKeeper client = new ZooKeeper(args[0], 40_000, event -> {
            if (event.getState() == KeeperState.SaslAuthenticated || event.getState() == KeeperState.AuthFailed) {
                done.countDown();
            }
        });
        done.await();
        client.whoAmI().forEach(identity -> System.out.println(identity.getAuthScheme() + ":" + identity.getUser()));
        Runtime.getRuntime().halt(0);
    }
}
