import io.streamkeeper.flink.Znode;
import io.streamkeeper.flink.ZnodeSink;
import io.streamkeeper.flink.ZnodeSource;
import io.streamkeeper.flink.ZooKeeperSettings;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;

/** Copies the children of /source with both APIs and their defaults, and the size of /large, for test_flink_engine.py. */
public class Copies {
    public static void main(String[] args) throws Exception {
        StreamExecutionEnvironment env = StreamExecutionEnvironment.getExecutionEnvironment();
        ZooKeeperSettings zookeeper = ZooKeeperSettings.of(env.getConfiguration().get(ZooKeeperSettings.QUORUM));
        env.fromSource(ZnodeSource.children(zookeeper, "/source"), WatermarkStrategy.noWatermarks(), "source")
                .keyBy(znode -> znode.path)
                .sinkTo(new ZnodeSink<Znode>(zookeeper, znode -> new Znode(znode.path.replace("/source", "/stream"), znode.data), 100));
        env.fromSource(ZnodeSource.node(zookeeper, "/large"), WatermarkStrategy.noWatermarks(), "large")
                .sinkTo(new ZnodeSink<Znode>(zookeeper, znode -> new Znode("/large-size", ("" + znode.data.length).getBytes())));

        StreamTableEnvironment tables = StreamTableEnvironment.create(env);
        String options = "'connector' = 'zookeeper', 'mode' = 'children', 'format' = 'json'";
        tables.executeSql("CREATE TABLE input (k STRING PRIMARY KEY NOT ENFORCED, n INT, mtime TIMESTAMP_LTZ(3) METADATA VIRTUAL,"
                + " WATERMARK FOR mtime AS mtime) WITH ('path' = '/source', " + options + ")");
        tables.executeSql("CREATE TABLE copies (k STRING PRIMARY KEY NOT ENFORCED, n INT) WITH ('path' = '/table', " + options + ")");
        tables.createStatementSet().addInsertSql("INSERT INTO copies SELECT k, 1 / n FROM input").attachAsDataStream();
        env.execute("copies");
    }
}
