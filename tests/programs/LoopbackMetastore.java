// Hive 3's metastore on 127.0.0.1. Its own main class can only listen on all addresses.
//
//     LoopbackMetastore PORT
import java.net.InetSocketAddress;
import org.apache.hadoop.hive.metastore.*;
import org.apache.hadoop.hive.metastore.conf.MetastoreConf;
import org.apache.hadoop.hive.metastore.security.TUGIContainingTransport;
import org.apache.thrift.server.TThreadPoolServer;
import org.apache.thrift.transport.TServerSocket;

public class LoopbackMetastore {
    public static void main(String[] arguments) throws Exception {
        var configuration = MetastoreConf.newMetastoreConf();
        var handler = RetryingHMSHandler.getProxy(configuration, new HiveMetaStore.HMSHandler("test", configuration, false), false);
        var socket = new TServerSocket(new InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[0])));
        var settings = new TThreadPoolServer.Args(socket).processor(new TUGIBasedProcessor<>(handler));
        new TThreadPoolServer(settings.transportFactory(new TUGIContainingTransport.Factory())).serve();
    }
}
