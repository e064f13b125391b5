import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.ResultSet;
import java.sql.Statement;
import java.util.Scanner;

/** Uses Flink's JDBC driver as a program does, and prints what it gets: URL. In the middle of a result it waits for a line of input. */
public class GatewayByJdbc {
    public static void main(String[] arguments) throws Exception {
        try (Connection connection = DriverManager.getConnection(arguments[0]); Statement statement = connection.createStatement()) {
            ResultSet schemas = connection.getMetaData().getSchemas();
            schemas.next();
            System.out.println(connection.getCatalog() + " " + connection.getSchema() + " " + schemas.getString(1));
            statement.execute("SET 'table.local-time-zone' = 'Europe/Berlin'");
            ResultSet row = statement.executeQuery("SELECT 1 AS n, 'é\"' AS t, CAST(100.50 AS DECIMAL(9, 2)) AS d, DATE '2020-02-29' AS dt,"
                + " TIMESTAMP '2020-01-01 00:00:00.1' AS ts, TO_TIMESTAMP_LTZ(0, 3) AS l, CAST(NULL AS INT) AS z, x'0102' AS b, MAP['k', 1.5e0] AS m, TRUE AS y");
            row.next();
            System.out.println(row.getInt("n") + " " + row.getString("t").equals("é\"") + " " + row.getBigDecimal("d") + " " + row.getDate("dt") + " "
                + row.getTimestamp("ts") + " " + row.getTimestamp("l") + " " + row.getObject("z") + " " + row.getBytes("b").length + " "
                + row.getObject("m") + " " + row.getBoolean("y") + " " + row.getMetaData().getColumnTypeName(3) + " " + row.next());
            try {
                statement.executeQuery("SELECT nothing");
            } catch (RuntimeException refused) {
                System.out.println(refused.getCause().getMessage());
            }
            statement.execute("CREATE TEMPORARY TABLE slowly (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '500',"
                + " 'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '4000')");
            ResultSet numbers = statement.executeQuery("SELECT n FROM slowly");
            long count = 0;
            while (numbers.next()) {
                if (numbers.getLong(1) != ++count) throw new IllegalStateException("row " + count + " is " + numbers.getLong(1));
                if (count == 100) {
                    System.out.println("in the middle");
                    new Scanner(System.in).nextLine();
                }
            }
            ResultSet again = statement.executeQuery("SELECT n FROM slowly LIMIT 1");
            again.next();
            System.out.println(count + " rows in order, and then " + again.getLong(1));
        }
    }
}
