import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.flink.table.api.EnvironmentSettings;
import org.apache.flink.table.api.TableEnvironment;

/** RunScript FILE: executes SQL statements through `flink run`. Flink's SQL client does not log in to ZooKeeper with Kerberos. */
public final class RunScript {
    public static void main(String[] args) throws Exception {
        TableEnvironment tables = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
        for (String statement : Files.readString(Path.of(args[0])).strip().split(";")) {
            tables.executeSql(statement);
        }
    }
}
