import io.streamkeeper.flink.LiveConfig;
import io.streamkeeper.flink.Znode;
import io.streamkeeper.flink.ZnodeSink;
import io.streamkeeper.flink.ZnodeSource;
import io.streamkeeper.flink.ZooKeeperSettings;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.serialization.SimpleStringEncoder;
import org.apache.flink.api.common.state.ValueState;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.connector.source.util.ratelimit.RateLimiterStrategy;
import org.apache.flink.connector.datagen.source.DataGeneratorSource;
import org.apache.flink.connector.file.sink.FileSink;
import org.apache.flink.core.fs.Path;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.sink.filesystem.rollingpolicies.OnCheckpointRollingPolicy;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;

/** Runs a bounded job, an unbounded table job and an unbounded DataStream job, for test_flink_engine.py. */
public class Counter {
    /** Emits a number, how many numbers have had its key, and the configured label. */
    static class Count extends RichMapFunction<Long, String> {
        private final LiveConfig rules;
        private transient ValueState<Long> count;

        Count(LiveConfig rules) {
            this.rules = rules;
        }

        @Override
        public void open(OpenContext context) throws Exception {
            count = getRuntimeContext().getState(new ValueStateDescriptor<>("count", Types.LONG));
            rules.open();
        }

        @Override
        public String map(Long n) throws Exception {
            count.update(count.value() == null ? 1 : count.value() + 1);
            return n + "," + count.value() + "," + rules.current().get("label");
        }

        @Override
        public void close() throws Exception {
            rules.close();
        }
    }

    static void startTableJob() {
        StreamTableEnvironment tables = StreamTableEnvironment.create(StreamExecutionEnvironment.getExecutionEnvironment());
        tables.getConfig().set("pipeline.name", "tables").set("parallelism.default", "1");
        String children = "'connector' = 'zookeeper', 'mode' = 'children', 'format' = 'json'";
        tables.executeSql("CREATE TEMPORARY SYSTEM FUNCTION CONFIG AS 'io.streamkeeper.flink.table.ConfigFunction'");
        tables.executeSql("CREATE TEMPORARY SYSTEM FUNCTION CONFIG_REVISION AS 'io.streamkeeper.flink.table.ConfigRevisionFunction'");
        tables.executeSql("CREATE TABLE parts (region STRING, name STRING, n BIGINT, version INT METADATA VIRTUAL,"
                + " PRIMARY KEY (name) NOT ENFORCED) WITH ('path' = '/parts', " + children + ")");
        tables.executeSql("CREATE TABLE sums (region STRING, total BIGINT, PRIMARY KEY (region) NOT ENFORCED)"
                + " WITH ('path' = '/new/sums', " + children + ")");
        tables.executeSql("CREATE TABLE ticks (region STRING, now_ AS PROCTIME()) WITH ('connector' = 'datagen',"
                + " 'rows-per-second' = '1', 'fields.region.length' = '1')");
        tables.executeSql("CREATE TABLE latest (label STRING, revision BIGINT, n BIGINT, version INT)"
                + " WITH ('connector' = 'zookeeper', 'path' = '/latest', 'format' = 'json')");
        tables.createStatementSet()
                .addInsertSql("INSERT INTO sums SELECT region, SUM(n) FROM parts WHERE region IS NOT NULL GROUP BY region")
                .addInsertSql("INSERT INTO latest SELECT CONFIG('rules', 'label'), CONFIG_REVISION('rules'), p.n, p.version FROM ticks"
                        + " JOIN parts FOR SYSTEM_TIME AS OF now_ AS p ON p.name = IF(CHAR_LENGTH(ticks.region) = 1, 'fixed', 'other')")
                .execute();
    }

    public static void main(String[] args) throws Exception {
        StreamExecutionEnvironment env = StreamExecutionEnvironment.getExecutionEnvironment();
        env.fromData("the bounded job ran").print();
        env.execute("bounded");

        startTableJob();

        ZooKeeperSettings zookeeper = ZooKeeperSettings.of(env.getConfiguration());
        env.fromSource(ZnodeSource.tree(zookeeper, "/parts"), WatermarkStrategy.noWatermarks(), "parts")
                .sinkTo(new ZnodeSink<Znode>(zookeeper, znode -> new Znode("/copy" + znode.path, znode.data)));

        var numbers = new DataGeneratorSource<Long>(n -> n, Long.MAX_VALUE, RateLimiterStrategy.perSecond(20), Types.LONG);
        env.fromSource(numbers, WatermarkStrategy.noWatermarks(), "numbers").setParallelism(1)
                .keyBy(n -> n % 10)
                .map(new Count(LiveConfig.of(env.getConfiguration(), "rules")))
                .sinkTo(FileSink.forRowFormat(new Path(args[0]), new SimpleStringEncoder<String>())
                        .withRollingPolicy(OnCheckpointRollingPolicy.build()).build());
        env.execute("counter");
    }
}
