import java.io.StringReader;
import java.math.BigDecimal;
import java.sql.DriverManager;
import java.sql.Timestamp;
import java.util.Arrays;
import org.postgresql.PGConnection;

/** Loads a table with a batch, an update and a COPY, and prints the number of rows that each has affected. */
public class LoadByJdbc {
  public static void main(String[] arguments) throws Exception {
    try (var connection = DriverManager.getConnection(arguments[0])) {
      connection.createStatement().execute("CREATE TABLE by_jdbc (id integer PRIMARY KEY, name text, price numeric(6, 2), at timestamp)");

      var insert = connection.prepareStatement("INSERT INTO by_jdbc VALUES (?, ?, ?, ?)");
      for (int id = 0; id < 300; id++) {
        insert.setInt(1, id);
        insert.setString(2, "item " + id);
        insert.setBigDecimal(3, new BigDecimal("1.50"));
        insert.setTimestamp(4, id == 0 ? null : Timestamp.valueOf("2024-01-02 03:04:05"));
        insert.addBatch();
      }
      System.out.println(Arrays.stream(insert.executeBatch()).sum());

      connection.setAutoCommit(false);
      var update = connection.prepareStatement("UPDATE by_jdbc SET price = price + ? WHERE id = ?");
      update.setDouble(1, 0.5);
      update.setLong(2, 7);
      System.out.println(update.executeUpdate());

      var copy = connection.unwrap(PGConnection.class).getCopyAPI();
      System.out.println(copy.copyIn("COPY by_jdbc (id, price) FROM STDIN CSV", new StringReader("300,3\n301,4\n")));
      connection.commit();
    }
  }
}
