import org.apache.paimon.catalog.Catalog;
import org.apache.paimon.catalog.CatalogContext;
import org.apache.paimon.catalog.CatalogFactory;
import org.apache.paimon.catalog.Identifier;
import org.apache.paimon.data.BinaryString;
import org.apache.paimon.data.GenericRow;
import org.apache.paimon.data.Timestamp;
import org.apache.paimon.fs.Path;
import org.apache.paimon.schema.SchemaChange;
import org.apache.paimon.table.Table;
import org.apache.paimon.table.sink.BatchTableCommit;
import org.apache.paimon.table.sink.BatchTableWrite;
import org.apache.paimon.table.sink.BatchWriteBuilder;
import org.apache.paimon.types.DataTypes;
import org.apache.paimon.types.RowKind;

/**
 * Changes the table `shop.orders` of a warehouse with Paimon's own API. Each further argument is `add-column`, or one commit: rows such as
 * `+I,REGION,ID,AMOUNT`, separated by spaces.
 */
public class PaimonWriter {
    public static void main(String[] args) throws Exception {
        Identifier orders = Identifier.create("shop", "orders");
        try (Catalog catalog = CatalogFactory.createCatalog(CatalogContext.create(new Path(args[0])))) {
            for (int i = 1; i < args.length; i++) {
                if (args[i].equals("add-column")) {
                    catalog.alterTable(orders, SchemaChange.addColumn("note", DataTypes.STRING()), false);
                } else {
                    commit(catalog.getTable(orders), args[i].split(" "));
                }
            }
        }
        System.exit(0);
    }

    static void commit(Table table, String[] rows) throws Exception {
        BatchWriteBuilder builder = table.newBatchWriteBuilder();
        try (BatchTableWrite write = builder.newWrite(); BatchTableCommit commit = builder.newCommit()) {
            for (String text : rows) {
                String[] fields = text.split(",", -1);
                GenericRow row = new GenericRow(RowKind.fromShortString(fields[0]), table.rowType().getFieldCount());
                row.setField(0, BinaryString.fromString(fields[1]));
                row.setField(1, Integer.valueOf(fields[2]));
                row.setField(2, fields[3].isEmpty() ? null : Long.valueOf(fields[3]));
                row.setField(3, Timestamp.fromEpochMillis(1000L * Integer.parseInt(fields[2])));
                write.write(row);
            }
            commit.commit(write.prepareCommit());
        }
    }
}
