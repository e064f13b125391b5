import java.util.List;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.minicluster.MiniCluster;
import org.apache.flink.runtime.minicluster.MiniClusterConfiguration;
import org.apache.flink.table.gateway.SqlGateway;

/**
 * A Flink cluster and its SQL Gateway in one small process, for test_flink_target.py: {@code java -cp 'lib/*' FlinkGateway.java REST_PORT GATEWAY_PORT SLOTS}.
 * It ends with its standard input, so that no test leaves it behind.
 */
public class FlinkGateway {
    public static void main(String[] args) throws Exception {
        Configuration settings = new Configuration();
        List.of("rest.bind-address", "rest.address", "jobmanager.rpc.address", "jobmanager.bind-host", "taskmanager.host", "taskmanager.bind-host")
                .forEach(key -> settings.setString(key, "127.0.0.1"));
        settings.setString("rest.port", args[0]);
        settings.setString("taskmanager.memory.managed.size", "64m");
        settings.setString("taskmanager.memory.network.min", "32m");
        settings.setString("taskmanager.memory.network.max", "32m");
        MiniCluster cluster = new MiniCluster(
                new MiniClusterConfiguration.Builder().setConfiguration(settings).setNumSlotsPerTaskManager(Integer.parseInt(args[2])).build());
        cluster.start();
        Thread gateway = new Thread(() -> SqlGateway.main(new String[] {
            "-Dexecution.target=remote",
            "-Drest.address=127.0.0.1",
            "-Drest.port=" + args[0],
            "-Dsql-gateway.endpoint.rest.address=127.0.0.1",
            "-Dsql-gateway.endpoint.rest.bind-address=127.0.0.1",
            "-Dsql-gateway.endpoint.rest.port=" + args[1],
        }));
        gateway.setDaemon(true);
        gateway.start();
        while (System.in.read() >= 0) {}
        Runtime.getRuntime().halt(0);
    }
}
