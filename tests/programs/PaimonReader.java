import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.paimon.data.InternalRow;
import org.apache.paimon.fs.Path;
import org.apache.paimon.fs.local.LocalFileIO;
import org.apache.paimon.table.FileStoreTable;
import org.apache.paimon.table.FileStoreTableFactory;
import org.apache.paimon.table.source.ScanMode;
import org.apache.paimon.table.source.Split;
import org.apache.paimon.types.RowType;
import org.apache.paimon.utils.JsonSerdeUtil;

/** Reads tables with Paimon's own API. Each line of input is `rows PATH` or `changelog PATH`, and is answered by a line of JSON. */
public class PaimonReader {
    public static void main(String[] args) throws Exception {
        for (Scanner in = new Scanner(System.in); in.hasNextLine(); ) {
            String[] request = in.nextLine().split(" ", 2);
            FileStoreTable table = FileStoreTableFactory.create(LocalFileIO.create(), new Path(request[1]));
            boolean isChangelog = request[0].equals("changelog");
            List<Split> splits = isChangelog ? changelog(table) : table.newScan().plan().splits();

            List<Map<String, Object>> rows = new ArrayList<>();
            table.newRead().createReader(splits).forEachRemaining(row -> rows.add(fields(table.rowType(), row, isChangelog)));
            System.out.println(JsonSerdeUtil.toFlatJson(rows));
        }
    }

    static List<Split> changelog(FileStoreTable table) {
        List<Split> splits = new ArrayList<>();
        long latest = table.snapshotManager().latestSnapshotId();
        for (long id = 1; id <= latest; id++) {
            splits.addAll(table.newSnapshotReader().withMode(ScanMode.CHANGELOG).withSnapshot(id).read().splits());
        }
        return splits;
    }

    static Map<String, Object> fields(RowType type, InternalRow row, boolean hasKind) {
        Map<String, Object> fields = new LinkedHashMap<>();
        if (hasKind) {
            fields.put("$kind", row.getRowKind().shortString());
        }
        for (int i = 0; i < type.getFieldCount(); i++) {
            Object value = InternalRow.createFieldGetter(type.getTypeAt(i), i).getFieldOrNull(row);
            fields.put(type.getFieldNames().get(i), value == null || value instanceof Number ? value : value.toString());
        }
        return fields;
    }
}
