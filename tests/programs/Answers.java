import java.nio.file.Files;
import java.nio.file.Path;
import java.net.URI;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.minicluster.MiniCluster;
import org.apache.flink.runtime.minicluster.MiniClusterConfiguration;
import org.apache.flink.table.api.EnvironmentSettings;
import org.apache.flink.table.api.ResultKind;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.table.api.TableResult;
import org.apache.flink.types.Row;
import org.apache.flink.util.CloseableIterator;

/**
 * Executes the statements of a file, one a line, in Flink, and prints the changes of each query; behind them `--`, or `refused` and why.
 * All run in one cluster: to start one for each query takes longer than the query.
 */
public class Answers {
    public static void main(String[] args) throws Exception {
        Configuration configuration = new Configuration();
        configuration.setString("rest.bind-port", "0");
        configuration.setString("rest.address", "127.0.0.1");
        configuration.setString("rest.bind-address", "127.0.0.1");
        MiniCluster cluster = new MiniCluster(new MiniClusterConfiguration.Builder()
                .setConfiguration(configuration).setNumTaskManagers(1).setNumSlotsPerTaskManager(1).build());
        cluster.start();
        URI rest = cluster.getRestAddress().get();
        Configuration remote = new Configuration();
        remote.setString("execution.target", "remote");
        remote.setString("rest.address", rest.getHost());
        remote.setString("rest.port", String.valueOf(rest.getPort()));
        remote.setString("parallelism.default", "1");
        // To split what is generated into small methods takes longer than to run it.
        remote.setString("table.generated-code.max-length", "1000000");
        remote.setString("table.local-time-zone", "UTC");
        TableEnvironment tables =
                TableEnvironment.create(EnvironmentSettings.newInstance().inStreamingMode().withConfiguration(remote).build());
        for (String statement : Files.readAllLines(Path.of(args[0]))) {
            if (statement.startsWith("SET ")) {
                // Only the SQL client executes SET 'key' = 'value'.
                String[] parts = statement.split("'");
                tables.getConfig().set(parts[1], parts[3]);
                continue;
            }
            try {
                TableResult result = tables.executeSql(statement);
                if (result.getResultKind() != ResultKind.SUCCESS_WITH_CONTENT) {
                    continue;
                }
                try (CloseableIterator<Row> rows = result.collect()) {
                    rows.forEachRemaining(System.out::println);
                }
                System.out.println("--");
            } catch (Exception error) {
                System.out.println("refused " + String.valueOf(error.getMessage()).split("\n")[0]);
            }
        }
        System.exit(0);
    }
}
