import java.math.BigDecimal;
import java.sql.*;
import java.time.*;
import java.util.*;

/** What test_postgres_protocol.py asks by pgjdbc: `check URL` prints a line for each check, and `read URL` one for each read of `sales`. */
public class PostgresByJdbc {
    interface Check {
        Object run() throws Exception;
    }

    static void say(String what, Check check) {
        try {
            System.out.println(what + ": " + check.run());
        } catch (Exception error) {
            System.out.println(what + ": " + (error instanceof SQLException sql ? sql.getSQLState() : "") + " " + error.toString().replace('\n', ' '));
        }
    }

    static String rows(ResultSet rows, String... columns) throws SQLException {
        var all = new StringJoiner(",");
        while (rows.next()) {
            var row = new StringJoiner("=");
            for (var column : columns) row.add(rows.getString(column));
            all.add(row.toString());
        }
        return all.toString();
    }

    static String kinds(PreparedStatement statement) throws SQLException {
        var row = statement.executeQuery();
        row.next();
        return List.of(row.getInt("id"), row.getBoolean("yes"), row.getShort("tiny"), row.getShort("small"), row.getLong("big"), row.getFloat("single"),
                row.getDouble("wide"), row.getBigDecimal("price"), row.getString("words"), Arrays.toString(row.getBytes("octets")),
                row.getObject("born", LocalDate.class), row.getObject("clock", LocalTime.class), row.getObject("stamp", LocalDateTime.class),
                row.getObject("instant", OffsetDateTime.class), Arrays.toString((Object[]) row.getArray("numbers").getArray()),
                Arrays.toString((Object[]) row.getArray("tags").getArray()), row.getObject("pairs"), row.getObject("nested")).toString();
    }

    static void check(Connection connection) throws SQLException {
        var about = connection.getMetaData();
        say("schemas", () -> rows(about.getSchemas(), "TABLE_SCHEM"));
        say("tables", () -> rows(about.getTables(null, "public", "%sales", new String[] {"TABLE", "VIEW"}), "TABLE_NAME", "TABLE_TYPE"));
        say("columns", () -> rows(about.getColumns(null, "public", "events", "%"), "COLUMN_NAME", "TYPE_NAME", "IS_NULLABLE"));
        say("keys", () -> rows(about.getPrimaryKeys(null, "public", "sales"), "COLUMN_NAME", "KEY_SEQ"));
        say("foreign keys and indexes", () -> rows(about.getImportedKeys(null, "public", "sales"), "FK_NAME")
                + rows(about.getIndexInfo(null, "public", "sales", false, false), "INDEX_NAME"));
        say("types", () -> rows(about.getTypeInfo(), "TYPE_NAME").contains("timestamptz"));
        var all = connection.prepareStatement("SELECT * FROM kinds WHERE id = ?");
        all.setInt(1, 1);
        say("text", () -> kinds(all));
        // From the sixth time on the statement has a name, and values come in binary.
        say("binary", () -> {
            for (int time = 0; time < 6; time++) kinds(all);
            return kinds(all);
        });
        say("result", () -> {
            var result = all.executeQuery().getMetaData();
            return List.of(result.getColumnTypeName(8), result.getPrecision(8), result.getScale(8), result.getColumnTypeName(15), result.getColumnTypeName(17));
        });
        say("parameters", () -> {
            var statement = connection.prepareStatement(
                    "SELECT id FROM kinds WHERE yes = ? AND big = ? AND price = ? AND words = ? AND born = ? AND stamp = ? AND instant = ? AND id = ANY(?)");
            var stamp = LocalDateTime.parse("2024-02-29T12:30:45.120");
            Object[] values = {true, 9007199254740993L, new BigDecimal("-12345.06"), "grüß 'dich'", LocalDate.of(1999, 12, 31), stamp,
                    stamp.atOffset(ZoneOffset.UTC), connection.createArrayOf("int4", new Integer[] {1, 2})};
            for (int place = 0; place < values.length; place++) statement.setObject(place + 1, values[place]);
            return rows(statement.executeQuery(), "id");
        });
        say("timeout", () -> {
            var statement = connection.createStatement();
            statement.setQueryTimeout(2);
            return statement.executeQuery("SELECT n FROM slow LIMIT 1000000");
        });
        say("cursor", () -> {
            connection.setAutoCommit(false);
            var statement = connection.createStatement();
            statement.setFetchSize(300);
            long sum = 0;
            for (var rows = statement.executeQuery("SELECT n FROM thousand"); rows.next(); ) sum += rows.getLong(1);
            connection.commit();
            return sum;
        });
    }

    public static void main(String[] arguments) throws Exception {
        if (arguments[0].equals("check")) {
            try (var connection = DriverManager.getConnection(arguments[1])) {
                check(connection);
            }
            return;
        }
        // Nobody reads the output once the test has ended.
        while (!System.out.checkError()) {
            try (var connection = DriverManager.getConnection(arguments[1])) {
                var statement = connection.prepareStatement("SELECT country, n FROM sales ORDER BY country");
                for (; !System.out.checkError(); Thread.sleep(50)) System.out.println(rows(statement.executeQuery(), "country", "n"));
            } catch (SQLException error) {
                System.out.println("failed: " + error.toString().replace('\n', ' '));
            }
        }
    }
}
