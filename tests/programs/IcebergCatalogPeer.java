// Appends to a table through one of Iceberg's own catalogs.
//
//     IcebergCatalogPeer TABLE NAME=VALUE...
//
// The table has one BIGINT column, `n`. Each number on standard input is one commit. The response is the number of rows.
import java.util.*;
import org.apache.hadoop.conf.Configuration;
import org.apache.iceberg.*;
import org.apache.iceberg.catalog.TableIdentifier;
import org.apache.iceberg.data.*;
import org.apache.iceberg.data.parquet.GenericParquetWriter;
import org.apache.iceberg.parquet.Parquet;

public class IcebergCatalogPeer {
    public static void main(String[] arguments) throws Exception {
        var properties = new HashMap<String, String>();
        Arrays.stream(arguments).skip(1).map(each -> each.split("=", 2)).forEach(pair -> properties.put(pair[0], pair[1]));
        var table = CatalogUtil.buildIcebergCatalog("c", properties, new Configuration()).loadTable(TableIdentifier.parse(arguments[0]));

        for (var input = new Scanner(System.in); input.hasNextLong(); ) {
            var file = table.io().newOutputFile(table.location() + "/data/" + UUID.randomUUID() + ".parquet");
            var writer = Parquet.writeData(file).forTable(table).createWriterFunc(GenericParquetWriter::create).build();
            try (writer) {
                writer.write(GenericRecord.create(table.schema()).copy("n", input.nextLong()));
            }
            table.newAppend().appendFile(writer.toDataFile()).commit();
            System.out.println(table.currentSnapshot().summary().get("total-records"));
        }
        System.exit(0);
    }
}
