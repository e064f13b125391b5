import static org.apache.flink.table.api.Expressions.*;

import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.math.BigDecimal;
import java.nio.file.*;
import java.time.*;
import java.util.*;
import java.util.concurrent.Callable;
import java.util.function.Consumer;
import java.util.function.Function;
import org.apache.flink.core.execution.JobClient;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.table.annotation.*;
import org.apache.flink.table.api.*;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;
import org.apache.flink.table.catalog.GenericInMemoryCatalog;
import org.apache.flink.table.expressions.*;
import org.apache.flink.table.functions.*;
import org.apache.flink.types.*;
import org.apache.flink.util.CloseableIterator;

/** A Table API program for Flink 1.20 and 2. Each check prints its final rows, sorted. Arguments select checks. */
public class Checks {
    public static class Twice extends ScalarFunction {
        public Long eval(Long n) { return n == null ? null : 2 * n; }
    }

    public static class Times extends ScalarFunction {
        private final int factor;
        public Times(int factor) { this.factor = factor; }
        public Long eval(Long n) { return n == null ? null : factor * n; }
    }

    public static class Parameter extends ScalarFunction {
        private String value;
        @Override public void open(FunctionContext context) { value = context.getJobParameter("greeting", "none"); }
        public String eval(String name) { return value + name; }
        @Override public boolean isDeterministic() { return false; }
    }

    public static class Person {
        public String name;
        public Integer length;
    }

    public static class ToPerson extends ScalarFunction {
        public Person eval(String name) {
            Person person = new Person();
            person.name = name;
            person.length = name.length();
            return person;
        }
    }

    @FunctionHint(output = @DataTypeHint("ROW<word STRING, size INT>"))
    public static class Words extends TableFunction<Row> {
        private final int minLength;
        public Words(int minLength) { this.minLength = minLength; }
        public void eval(String text) {
            Arrays.stream(text.split(" ")).filter(w -> w.length() >= minLength).forEach(w -> collect(Row.of(w, w.length())));
        }
    }

    public static class Sum {
        public long n;
    }

    public static class Powers extends AggregateFunction<Long, Sum> {
        private final int exponent;
        public Powers(int exponent) { this.exponent = exponent; }
        public Sum createAccumulator() { return new Sum(); }
        public void accumulate(Sum sum, Long n) { sum.n += (long) Math.pow(n, exponent); }
        public Long getValue(Sum sum) { return sum.n; }
    }

    static List<String> selected;
    static Path directory;
    static StreamTableEnvironment t;
    static TableEnvironment batch;
    static Table sales;
    static Table towns;

    static List<String> changes(TableResult result) {
        List<String> rows = new ArrayList<>();
        result.collect().forEachRemaining(row -> rows.add(row.toString()));
        return rows;
    }

    static List<String> finalRows(TableResult result) {
        List<String> rows = new ArrayList<>();
        for (String change : changes(result)) {
            if (change.startsWith("+")) rows.add(change.substring(2)); else rows.remove(change.substring(2));
        }
        Collections.sort(rows);
        return rows;
    }

    static String printed(Runnable action) {
        PrintStream original = System.out;
        ByteArrayOutputStream text = new ByteArrayOutputStream();
        System.setOut(new PrintStream(text, true));
        try { action.run(); } finally { System.setOut(original); }
        return text.toString().replaceAll("Job has been submitted.*\n", "").replaceAll(" +", " ").replace("\n", "\\n");
    }

    static String thrown(Runnable action) {
        try { action.run(); } catch (RuntimeException e) { return e.getClass().getSimpleName(); }
        return "nothing";
    }

    static void check(String name, Callable<Object> action) {
        if (!selected.isEmpty() && !selected.contains(name)) return;
        Object result;
        try {
            result = action.call();
            if (result instanceof Table) result = ((Table) result).execute();
            if (result instanceof TableResult) result = finalRows((TableResult) result);
        } catch (Throwable e) {
            e.printStackTrace();
            while (e.getCause() != null) e = e.getCause();
            result = "FAILED " + e.toString().replaceAll("\\s+", " ");
        }
        System.out.println("check " + name + ": " + result);
    }

    static String files(String name, String format) {
        return " WITH ('connector' = 'filesystem', 'format' = '" + format + "', 'path' = '" + directory.resolve(name) + "')";
    }

    static String sink(String name) {
        t.executeSql("CREATE TABLE " + name + " (who STRING, n BIGINT)" + files(name, "json"));
        return name;
    }

    static TableDescriptor.Builder descriptor(String name) {
        return TableDescriptor.forConnector("filesystem").format("csv").option("path", directory.resolve(name).toString());
    }

    /** Reads each kind of catalog entry in each way, and counts the results. */
    static Table registerAndRead() {
        Schema schema = Schema.newBuilder().column("who", "STRING").column("what", "STRING").column("n", "BIGINT").column("ts", "STRING").build();
        List<Consumer<String>> registrations = List.of(
                name -> t.createTemporaryView(name, t.sqlQuery("SELECT n FROM sales")),
                name -> t.createTemporaryView(name, sales.select($("n"))),
                name -> t.createTemporaryView(name, t.from("entry0")),
                name -> t.createTemporaryView(name, t.fromValues(9L).as("n")),
                name -> t.executeSql("CREATE TEMPORARY VIEW " + name + " AS SELECT n FROM entry1"),
                name -> t.executeSql("CREATE VIEW " + name + " AS SELECT n FROM sales"),
                name -> t.createTemporaryTable(name, descriptor("sales.csv").schema(schema).build()),
                name -> t.createTable(name, descriptor("sales.csv").schema(schema).build()));
        List<Function<String, Table>> reads = List.of(
                name -> t.from(name),
                name -> t.from("default_catalog.default_database." + name),
                name -> t.sqlQuery("SELECT * FROM " + name),
                name -> t.sqlQuery("SELECT * FROM " + t.from(name)));
        List<Table> results = new ArrayList<>();
        for (int i = 0; i < registrations.size(); i++) {
            String name = "entry" + i;
            registrations.get(i).accept(name);
            results.add(reads.stream().map(read -> read.apply(name).select($("n"))).reduce(Table::unionAll).get());
        }
        return results.stream().reduce(Table::unionAll).get().where($("n").isEqual(9)).select($("n").count());
    }

    public static void main(String[] args) throws Exception {
        selected = List.of(args);
        directory = Files.createTempDirectory(Path.of("").toAbsolutePath(), "checks");
        Files.writeString(directory.resolve("sales.csv"), "ann,red tea,3,2026-01-01 10:00:05\nbo,tea,5,2026-01-01 10:00:40\n"
                + "ann,cake,7,2026-01-01 10:01:10\ncy,tea,2,2026-01-01 10:03:00\nbo,plum cake,9,2026-01-01 10:03:30\n");
        t = StreamTableEnvironment.create(StreamExecutionEnvironment.getExecutionEnvironment().setParallelism(1));
        batch = TableEnvironment.create(EnvironmentSettings.inBatchMode());
        for (TableEnvironment each : List.of(t, batch)) {
            each.getConfig().setLocalTimeZone(ZoneId.of("Europe/Berlin"));
            each.getConfig().set("parallelism.default", "1");
            each.executeSql("CREATE TABLE sales (who STRING, what STRING, n BIGINT, ts TIMESTAMP(3), "
                    + "WATERMARK FOR ts AS ts - INTERVAL '1' SECOND)" + files("sales.csv", "csv"));
        }
        sales = t.from("sales");
        towns = t.fromValues(DataTypes.of("ROW<name STRING, town STRING>"), row("ann", "Oslo"), row("bo", "Rome"), row("di", "Bern"));
        statements();
        catalogs();
        expressions();
        relations();
        windows();
        functions();
    }

    static void statements() {
        check("select", () -> t.executeSql("SELECT who, SUM(n) FROM sales GROUP BY who -- totals"));
        check("changelog", () -> changes(sales.groupBy($("who")).select($("who"), $("n").sum()).execute()));
        check("insert", () -> {
            TableResult result = t.executeSql("INSERT INTO " + sink("a") + " SELECT who, n FROM sales WHERE n > 4;");
            result.await();
            return List.of(result.getResolvedSchema().getColumnNames(), changes(result), finalRows(t.from("a").execute()));
        });
        check("statement set", () -> {
            t.createStatementSet()
                    .addInsertSql("INSERT INTO " + sink("b") + " SELECT who, n FROM sales WHERE n < 4")
                    .addInsert(sink("c"), sales.select($("who"), $("n").times(10)))
                    .execute().await();
            return t.from("b").unionAll(t.from("c"));
        });
        check("statement set in SQL", () -> changes(t.executeSql("EXECUTE STATEMENT SET BEGIN INSERT INTO " + sink("d")
                + " VALUES ('x', 1); INSERT INTO " + sink("e") + " VALUES ('y', 2); END")));
        check("create table as", () -> {
            t.executeSql("CREATE TABLE copied" + files("copy", "json") + " AS SELECT who, n FROM sales WHERE n = 9").await();
            return t.from("copied");
        });
        check("job client", () -> {
            JobClient job = t.sqlQuery("SELECT what, n FROM sales").executeInsert(sink("f")).getJobClient().get();
            return job.getJobExecutionResult().get().getJobID().equals(job.getJobID());
        });
        check("close an unbounded query", () -> {
            t.executeSql("CREATE TABLE ones (n INT) WITH ('connector' = 'datagen', 'fields.n.min' = '1', 'fields.n.max' = '1')");
            try (CloseableIterator<Row> rows = t.from("ones").execute().collect()) {
                return List.of(rows.next(), rows.next().getField("n"));
            }
        });
        check("errors", () -> List.of(thrown(() -> t.executeSql("SELEC 1")), thrown(() -> t.sqlQuery("SELECT nothing FROM sales")),
                thrown(() -> t.from("missing")), thrown(() -> t.executeSql("INSERT INTO sales SELECT 1"))));
        check("explain", () -> sales.groupBy($("who")).select($("n").sum()).explain().contains("GroupAggregate"));
        check("print", () -> printed(() -> t.executeSql("SELECT who, n > 3 AS big, ts, CAST(ts AS TIMESTAMP_LTZ(3)) AS z, CAST(ts AS DATE) AS d, "
                + "CAST(n AS DECIMAL(5, 2)) AS m, ARRAY[n, NULL] AS a, MAP[who, n] AS p, ROW(who, n) AS r, x'0a' AS b, "
                + "CAST(NULL AS INT) AS i FROM sales WHERE n = 5").print()));
    }

    static void catalogs() {
        Schema schema = Schema.newBuilder().column("who", "STRING").column("what", DataTypes.STRING()).column("n", "BIGINT")
                .column("ts", "TIMESTAMP(3)").columnByExpression("m", "n + 1").columnByExpression("k", $("n").times(2))
                .watermark("ts", $("ts").minus(lit(1).seconds())).build();
        check("schema", () -> sales.getResolvedSchema().toString().replaceAll("\\s+", " "));
        check("descriptor", () -> {
            t.createTemporaryTable("described", descriptor("sales.csv").schema(schema).build());
            return t.sqlQuery("SELECT m, k FROM described");
        });
        check("anonymous tables", () -> {
            t.from(descriptor("sales.csv").schema(schema).build()).select($("who"), $("m")).executeInsert(descriptor("g").build()).await();
            return t.from(descriptor("g").schema(Schema.newBuilder().column("who", "STRING").column("m", "INT").build()).build());
        });
        check("views", () -> {
            t.createTemporaryView("big", sales.where($("n").isGreater(4)));
            return t.sqlQuery("SELECT COUNT(*) FROM big JOIN " + towns + " ON who = name");
        });
        check("register and read", Checks::registerAndRead);
        check("replace a view by a query on it", () -> {
            t.executeSql("CREATE TEMPORARY VIEW step AS SELECT n FROM sales");
            for (int i = 0; i < 2; i++) {
                Table next = t.sqlQuery("SELECT n * 10 AS n FROM step");
                t.createTemporaryView("step" + i, next);
                t.dropTemporaryView("step");
                t.createTemporaryView("step", next);
            }
            return t.sqlQuery("SELECT n FROM step UNION ALL SELECT n FROM step0");
        });
        check("listings", () -> {
            TableEnvironment fresh = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
            fresh.executeSql("CREATE TABLE p (n INT) WITH ('connector' = 'blackhole')");
            fresh.executeSql("CREATE TEMPORARY VIEW v AS SELECT 1 AS n");
            fresh.createTemporaryView("w", fresh.fromValues(1));
            fresh.executeSql("CREATE TEMPORARY FUNCTION f AS 'Checks$Twice'");
            String before = Arrays.deepToString(new String[][] {fresh.listTables(), fresh.listViews(), fresh.listTemporaryTables(),
                fresh.listDatabases(), fresh.listCatalogs(), fresh.listUserDefinedFunctions()});
            fresh.executeSql("DROP TEMPORARY VIEW w");
            return List.of(before, fresh.dropTemporaryView("v"), fresh.dropTemporaryView("w"), changes(fresh.executeSql("SHOW TABLES")),
                    changes(fresh.executeSql("DESCRIBE p")));
        });
        check("catalogs and databases", () -> {
            TableEnvironment fresh = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
            fresh.executeSql("CREATE VIEW v AS SELECT 'first' AS s");
            Table first = fresh.sqlQuery("SELECT s FROM v");
            fresh.registerCatalog("mine", new GenericInMemoryCatalog("mine", "db"));
            fresh.useCatalog("mine");
            fresh.executeSql("CREATE VIEW v AS SELECT 'other' AS s");
            fresh.executeSql("CREATE DATABASE `second`");
            fresh.executeSql("USE `second`");
            return List.of(fresh.getCurrentCatalog(), fresh.getCurrentDatabase(), finalRows(first.unionAll(fresh.from("db.v")).execute()));
        });
    }

    static void expressions() {
        Table one = sales.where($("n").isEqual(3));
        check("arithmetic and logic", () -> sales.select($("n").plus(1).dividedBy(2), $("n").mod(2), $("n").minus(-1).times(1.5),
                negative($("n")), $("n").cast(DataTypes.DECIMAL(6, 2)).dividedBy(3).round(2), ifThenElse($("n").between(3, 7), "middle", "out"),
                $("n").in(2, 3), not($("n").isLess(5)).and($("who").isNotNull()).isTrue(), $("n").power(2), $("what").tryCast(DataTypes.INT())));
        check("strings", () -> one.select($("who").upperCase(), $("what").substring(1, 3), $("what").like("%tea"), $("what").charLength(),
                concat($("who"), "-'"), $("who").plus("!").plus($("n")), lit("  a ").trim(), lit("xxax").trimLeading("x"), $("what").initCap(),
                $("what").regexpExtract("(r.)d", 1), $("what").overlay("X", 2, 1), lit("e").position($("what")), $("who").lpad(5, "."), $("who").md5(),
                $("what").similar("r%"), $("what").splitIndex(" ", 1)));
        check("times", () -> one.select($("ts").plus(lit(90).seconds()), $("ts").minus(lit(5).millis()), $("ts").plus(lit(200).days()),
                $("ts").plus(lit(1).months()), $("ts").floor(TimeIntervalUnit.HOUR), dateFormat($("ts"), "HH:mm"), $("ts").extract(TimeIntervalUnit.SECOND),
                timestampDiff(TimePointUnit.DAY, $("ts"), lit(LocalDateTime.of(2026, 3, 1, 0, 0))), $("ts").cast(DataTypes.TIMESTAMP_LTZ(3))));
        check("collections", () -> one.select(array($("n"), 1L).at(1), map("k", $("n")).at("k"), row($("who"), $("n")), row($("who"), $("n")).get(1),
                array(1, 2).cardinality(), array("a", "bc").arrayContains("bc"), coalesce(nullOf(DataTypes.STRING()), $("who"))));
        check("json", () -> one.select(jsonObject(JsonOnNull.NULL, "w", $("who"), "a", jsonArray(JsonOnNull.NULL, 1, $("n"))),
                lit("{\"a\": 7}").jsonValue("$.a"), lit("{\"a\": [1]}").jsonQuery("$.a"), lit("{}").jsonExists("$.a"), $("who").isJson()));
        check("values of all types", () -> t.fromValues(row(true, (byte) -1, (short) 2, Integer.MIN_VALUE, Long.MIN_VALUE, 0.1f, 1e300,
                new BigDecimal("-12345678901234567890.12"), "ü'", "", new byte[] {1, -1}, LocalDate.of(1969, 12, 31), LocalTime.of(1, 2, 3),
                LocalDateTime.of(1969, 1, 2, 3, 4, 5, 678_901_000), Instant.ofEpochMilli(1_234), new Integer[] {1, null}, map("k", 1), row(1, "x"))));
        check("typed values", () -> t.fromValues(DataTypes.ROW(DataTypes.FIELD("id", DataTypes.DECIMAL(10, 2)), DataTypes.FIELD("s", DataTypes.STRING())),
                row(1, "a"), row(2L, nullOf(DataTypes.STRING())), row(3, "longer")));
        check("callSql", () -> sales.renameColumns($("what").as("item")).select(callSql("UPPER(item) || who")));
        check("aggregates", () -> sales.groupBy($("who")).select($("who"), $("n").sum(), $("n").avg(), $("what").count().distinct(), lit(1).count(),
                $("n").max().plus(1), $("n").sum0(), $("n").cast(DataTypes.DOUBLE()).varPop(), $("what").listAgg("/"), $("n").collect()));
    }

    static void relations() {
        check("columns", () -> sales.addColumns($("n").times(2).as("m")).renameColumns($("who").as("name")).dropColumns($("ts"), $("what"))
                .addOrReplaceColumns($("m").plus($("n")).as("n")).where($("n").isGreater(9)).select(withColumns(range(1, 3))));
        check("long chain", () -> {
            Table table = sales.select($("n"));
            for (int i = 0; i < 70; i++) table = table.addColumns($("n").plus(i).as("c" + i)).where($("n").isNotEqual(100 + i));
            return table.select($("c0"), $("c69"));
        });
        check("sqlQuery then API", () -> t.sqlQuery("WITH d AS (SELECT n * 2 AS m FROM sales) SELECT m FROM d").where($("m").isGreater(9)));
        check("distinct and global aggregate", () -> sales.select($("what")).distinct().select($("what").count()));
        check("group by an expression", () -> sales.groupBy($("n").mod(2).as("odd")).select($("odd"), $("n").sum().as("s")).where($("s").isGreater(2)));
        check("join", () -> sales.join(towns, $("who").isEqual($("name"))).select($("town"), $("n")));
        check("outer joins", () -> sales.where($("n").isLess(6))
                .fullOuterJoin(towns.addColumns($("name").charLength().as("found")), $("who").isEqual($("name")))
                .leftOuterJoin(towns.as("name2", "town2"), $("town").isEqual($("town2"))).select($("n"), $("found"), $("name2")));
        check("interval join", () -> sales.join(sales.as("w2", "x2", "n2", "t2"))
                .where($("what").isEqual($("x2")).and($("t2").isGreater($("ts"))).and($("t2").isLess($("ts").plus(lit(5).minutes()))))
                .select($("n"), $("n2")));
        check("in a table", () -> sales.where($("who").in(towns.select($("name")))).select($("n")));
        check("set operations", () -> {
            Table names = batch.from("sales").select($("who"));
            Table ann = names.where($("who").isEqual("ann"));
            return names.minus(ann).unionAll(names.intersectAll(ann)).unionAll(names.union(ann));
        });
        check("order and fetch", () -> sales.orderBy($("n").desc()).offset(1).fetch(2).select($("n")));
        check("order in batch mode", () -> changes(batch.fromValues(row(2, "b"), row(nullOf(DataTypes.INT()), "n"), row(1, "a"), row(3, "c"))
                .orderBy($("f0").desc()).execute()));
    }

    static void windows() {
        check("tumble", () -> sales.window(Tumble.over(lit(1).minutes()).on($("ts")).as("w")).groupBy($("w"), $("who"))
                .select($("who"), $("w").start(), $("w").end(), $("w").rowtime(), $("n").sum()));
        check("cascading windows", () -> sales.window(Tumble.over(lit(1).minutes()).on($("ts")).as("w")).groupBy($("w"))
                .select($("w").rowtime().as("t"), $("n").sum().as("s"))
                .window(Tumble.over(lit(2).minutes()).on($("t")).as("v")).groupBy($("v")).select($("v").start(), $("s").max()));
        check("slide", () -> sales.window(Slide.over(lit(2).minutes()).every(lit(1).minutes()).on($("ts")).as("w")).groupBy($("w"))
                .select($("w").start(), $("n").sum()));
        check("session", () -> sales.window(Session.withGap(lit(70).seconds()).on($("ts")).as("w")).groupBy($("w"), $("who"))
                .select($("who"), $("w").start(), $("w").end(), $("n").sum()));
        check("over a range", () -> sales.window(Over.partitionBy($("who"), $("n").mod(2)).orderBy($("ts")).preceding(lit(2).minutes()).as("w"))
                .select($("n"), $("n").sum().over($("w"))));
        check("over rows", () -> sales.window(Over.orderBy($("ts")).preceding(rowInterval(1L)).as("w"))
                .select($("n"), $("n").sum().over($("w")).as("s")).where($("s").isGreater(8)));
    }

    static void functions() {
        check("function by name", () -> {
            t.createTemporarySystemFunction("twice", Twice.class);
            t.executeSql("CREATE FUNCTION doubled AS 'Checks$Twice'");
            return t.sqlQuery("SELECT twice(n) AS m FROM sales").select(call("doubled", $("m")), call(Twice.class, $("m")));
        });
        check("function with fields", () -> {
            t.createTemporaryFunction("scaled", new Times(5));
            Table before = sales.select(call("scaled", $("n")).as("a"), call(new Times(3), $("n")).as("b"));
            t.dropTemporaryFunction("scaled");
            t.createTemporaryFunction("scaled", new Times(7));
            return t.sqlQuery("SELECT a, b, scaled(a) FROM " + before);
        });
        check("job parameters", () -> {
            t.getConfig().addJobParameter("greeting", "a, \"b\": '");
            return sales.where($("n").isEqual(2)).select(call(Parameter.class, $("who")));
        });
        check("map to a structured type", () -> sales.map(call(ToPerson.class, $("what"))));
        check("table function", () -> sales.joinLateral(call(new Words(4), $("what"))).select($("n"), $("word")));
        check("left table function", () -> sales.leftOuterJoinLateral(call(new Words(4), $("what")).as("w", "s")).select($("n"), $("w"), $("s")));
        check("flatMap", () -> sales.flatMap(call(new Words(1), $("what"))));
        check("aggregate function", () -> sales.groupBy($("who")).select($("who"), call(new Powers(2), $("n")), call(new Powers(3), $("n"))));
    }
}
