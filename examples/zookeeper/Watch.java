import io.streamkeeper.flink.ZnodeSource;
import io.streamkeeper.flink.ZooKeeperSettings;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Prints the value of the znode /flink-demo, and each new value, until it is cancelled. */
public class Watch {
    public static void main(String[] args) throws Exception {
        StreamExecutionEnvironment env = StreamExecutionEnvironment.getExecutionEnvironment();
        ZooKeeperSettings zookeeper = ZooKeeperSettings.of(env.getConfiguration());
        env.fromSource(ZnodeSource.node(zookeeper, "/flink-demo"), WatermarkStrategy.noWatermarks(), "znode")
                .map(znode -> znode.data == null ? "(deleted)" : znode.text())
                .print();
        env.execute("watch");
    }
}
