// Iceberg's own library, for test_iceberg.py: two REST servers, and commands on standard input, each answered with lines and then `done`.
//
//     IcebergPeer WAREHOUSE PORT S3_WAREHOUSE PORT
//
// The first server has a Hadoop catalog, which the commands use as well. The second keeps its metadata in memory, for tables in S3.
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.management.ManagementFactory;
import java.net.InetSocketAddress;
import java.nio.file.FileAlreadyExistsException;
import java.nio.file.Files;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.stream.Collectors;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.LocalFileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.RawLocalFileSystem;
import org.apache.hadoop.fs.permission.FsPermission;
import org.apache.iceberg.*;
import org.apache.iceberg.catalog.*;
import org.apache.iceberg.data.*;
import org.apache.iceberg.data.Record;
import org.apache.iceberg.data.parquet.GenericParquetWriter;
import org.apache.iceberg.deletes.BaseDVFileWriter;
import org.apache.iceberg.deletes.PositionDelete;
import org.apache.iceberg.exceptions.CommitFailedException;
import org.apache.iceberg.exceptions.ValidationException;
import org.apache.iceberg.expressions.Expressions;
import org.apache.iceberg.hadoop.HadoopCatalog;
import org.apache.iceberg.inmemory.InMemoryCatalog;
import org.apache.iceberg.io.DataWriter;
import org.apache.iceberg.io.OutputFileFactory;
import org.apache.iceberg.parquet.Parquet;
import org.apache.iceberg.rest.*;
import org.apache.iceberg.types.TypeUtil;
import org.apache.iceberg.types.Types;
import org.eclipse.jetty.server.Server;
import org.eclipse.jetty.servlet.*;

public class IcebergPeer {
    /**
     * A local file system whose rename never replaces a file, as in HDFS. The Hadoop catalog commits by checking that the next version is
     * missing and then renaming a file to it. With Hadoop's own local rename, that overwrites a commit that another process made in between.
     */
    public static class AtomicRenameFileSystem extends LocalFileSystem {
        public AtomicRenameFileSystem() {
            super(new RawLocalFileSystem() {
                /** Without its native library, Hadoop would run `chmod` for each new file. */
                @Override
                public void setPermission(Path path, FsPermission permission) {}

                @Override
                public boolean rename(Path source, Path target) throws IOException {
                    var file = pathToFile(source).toPath();
                    if (Files.isDirectory(file)) {
                        return super.rename(source, target);
                    }
                    try {
                        Files.createLink(pathToFile(target).toPath(), file);
                    } catch (FileAlreadyExistsException taken) {
                        return false;
                    }
                    Files.delete(file);
                    return true;
                }
            });
        }
    }

    static void serve(Catalog catalog, String port) throws Exception {
        var handler = new ServletContextHandler();
        handler.addServlet(new ServletHolder(new RESTCatalogServlet(new RESTCatalogAdapter(catalog))), "/*");
        var server = new Server(new InetSocketAddress("127.0.0.1", Integer.parseInt(port)));
        server.setHandler(handler);
        server.start();
    }

    static Parquet.DeleteWriteBuilder deletes(Table table) {
        var file = table.io().newOutputFile(table.location() + "/data/" + UUID.randomUUID() + ".parquet");
        return Parquet.writeDeletes(file).forTable(table).createWriterFunc(GenericParquetWriter::create);
    }

    /** The CPU time of all Java threads, which excludes the compiler's and the collector's. */
    static long cpuNanos() {
        var threads = ManagementFactory.getThreadMXBean();
        return Arrays.stream(threads.getAllThreadIds()).map(threads::getThreadCpuTime).sum();
    }

    /** Reads and changes the rows of one snapshot as Spark does: with row lineage, and with deletion vectors that share a file. */
    record SnapshotRows(Table table, Snapshot base) {
        boolean isVersion3() {
            return TableUtil.formatVersion(table) >= 3;
        }

        Schema withLineage(Schema schema) {
            return isVersion3() ? MetadataColumns.schemaWithRowLineage(schema) : schema;
        }

        List<Record> read(Schema schema) throws IOException {
            var located = TypeUtil.join(withLineage(schema), new Schema(MetadataColumns.FILE_PATH, MetadataColumns.ROW_POSITION));
            var result = new ArrayList<Record>();
            try (var rows = IcebergGenerics.read(table).useSnapshot(base.snapshotId()).project(located).build()) {
                rows.forEach(result::add);
            }
            return result;
        }

        Map<String, FileScanTask> tasks() throws IOException {
            var byPath = new HashMap<String, FileScanTask>();
            try (var tasks = table.newScan().useSnapshot(base.snapshotId()).planFiles()) {
                tasks.forEach(task -> byPath.put(task.file().location(), task));
            }
            return byPath;
        }

        List<DataFile> write(List<Record> rows) throws IOException {
            var schema = withLineage(table.schema());
            var writers = new HashMap<PartitionKey, DataWriter<Record>>();
            for (var row : rows) {
                var partition = new PartitionKey(table.spec(), schema);
                partition.partition(row);
                if (!writers.containsKey(partition)) {
                    var file = table.io().newOutputFile(table.location() + "/data/" + UUID.randomUUID() + ".parquet");
                    var builder = Parquet.writeData(file).forTable(table).schema(schema).withPartition(partition);
                    writers.put(partition, builder.createWriterFunc(GenericParquetWriter::create).build());
                }
                writers.get(partition).write(row);
            }
            for (var writer : writers.values()) {
                writer.close();
            }
            return writers.values().stream().map(DataWriter::toDataFile).toList();
        }

        /** Rewrites every `step`-th data file, with the rows in reverse order. */
        RewriteFiles compact(int step) throws IOException {
            var update = table.newRewrite().validateFromSnapshot(base.snapshotId()).dataSequenceNumber(base.sequenceNumber());
            var tasks = new ArrayList<>(tasks().values());
            var allRows = read(table.schema());
            var rows = new ArrayList<Record>();
            for (int index = 0; index < tasks.size(); index += step) {
                var task = tasks.get(index);
                update.deleteFile(task.file());
                task.deletes().stream().filter(file -> file.format() == FileFormat.PUFFIN).forEach(update::deleteFile);
                allRows.stream().filter(row -> row.getField("_file").equals(task.file().location())).forEach(row -> rows.add(0, row));
            }
            write(rows).forEach(update::addFile);
            return update;
        }

        /** Deletes the rows whose first column is one of these keys. */
        RowDelta delete(List<String> keys) throws IOException {
            var update = table.newRowDelta().validateFromSnapshot(base.snapshotId());
            var tasks = tasks();
            var loader = new BaseDeleteLoader(file -> table.io().newInputFile(file.location()));
            var vectors = new BaseDVFileWriter(OutputFileFactory.builderFor(table, 0, 0).format(FileFormat.PUFFIN).build(),
                    path -> tasks.get(path).deletes().isEmpty() ? null : loader.loadPositionDeletes(tasks.get(path).deletes(), path));
            for (var row : read(table.schema()).stream().filter(row -> keys.contains(row.get(0).toString())).toList()) {
                var task = tasks.get(row.getField("_file"));
                long position = (Long) row.getField("_pos");
                if (isVersion3()) {
                    vectors.delete(task.file().location(), position, task.spec(), task.partition());
                } else {
                    var writer = deletes(table).rowSchema(null).withSpec(task.spec()).withPartition(task.partition()).buildPositionWriter();
                    writer.write(PositionDelete.create().set(task.file().location(), position));
                    writer.close();
                    update.addDeletes(writer.toDeleteFile());
                }
            }
            vectors.close();
            vectors.result().deleteFiles().forEach(update::addDeletes);
            vectors.result().rewrittenDeleteFiles().forEach(update::removeDeletes);
            return update.validateDataFilesExist(tasks.keySet()).validateDeletedFiles().validateNoConflictingDataFiles().validateNoConflictingDeleteFiles();
        }

        /** Appends a row with these numbers in its first columns, and the defaults in the others. */
        AppendFiles append(String[] numbers) throws IOException {
            var row = GenericRecord.create(withLineage(table.schema()));
            var columns = table.schema().columns();
            for (int index = 0; index < columns.size(); index++) {
                var column = columns.get(index);
                row.set(index, index < numbers.length ? SingleValueParser.fromJson(column.type(), numbers[index]) : column.writeDefault());
            }
            return table.newAppend().appendFile(write(List.of(row)).get(0));
        }
    }

    static void commit(PendingUpdate<?> update) {
        try {
            update.commit();
        } catch (ValidationException | CommitFailedException conflict) {
            System.out.println("conflict");
        }
    }

    static RewriteFiles rewrite;

    static void execute(Table table, String[] words) throws Exception {
        var head = new SnapshotRows(table, table.currentSnapshot());
        switch (words[0]) {
            // read TABLE COLUMN,COLUMN [COLUMN TEXT]: the rows, or those in which the column is this text.
            case "read" -> {
                var scan = IcebergGenerics.read(table);
                try (var rows = (words.length > 3 ? scan.where(Expressions.equal(words[3], words[4])) : scan).build()) {
                    for (var row : rows) {
                        var values = Arrays.stream(words[2].split(",")).map(name -> String.valueOf(row.getField(name)));
                        System.out.println(values.collect(Collectors.joining(",")));
                    }
                }
            }
            // scan TABLE: the CPU nanoseconds of reading all rows.
            case "scan" -> {
                long start = cpuNanos();
                try (var rows = IcebergGenerics.read(table).build()) {
                    rows.forEach(row -> {});
                }
                System.out.println(cpuNanos() - start);
            }
            // begin-rewrite TABLE: prepares a compaction that copies each data file. The table must have no deletes.
            case "begin-rewrite" -> {
                var base = table.currentSnapshot();
                rewrite = table.newRewrite().validateFromSnapshot(base.snapshotId()).dataSequenceNumber(base.sequenceNumber());
                for (var task : table.newScan().planFiles()) {
                    var path = task.file().location();
                    var copy = Files.copy(java.nio.file.Path.of(path), java.nio.file.Path.of(path + ".parquet"));
                    rewrite.deleteFile(task.file()).addFile(DataFiles.builder(table.spec()).copy(task.file()).withPath(copy.toString()).build());
                }
            }
            // commit-rewrite TABLE: commits that compaction, or prints `conflict`.
            case "commit-rewrite" -> commit(rewrite);
            // The next commands also print `conflict` if they fail to commit. compact TABLE STEP
            case "compact" -> commit(head.compact(Integer.parseInt(words[2])));
            // delete-rows TABLE KEY,KEY; append-row TABLE NUMBER,NUMBER: the snapshot's summary records the command.
            case "delete-rows" -> commit(head.delete(List.of(words[2].split(","))).set(words[0], words[2]));
            case "append-row" -> commit(head.append(words[2].split(",")).set(words[0], words[2]));
            // add-column TABLE NAME DEFAULT
            case "add-column" -> commit(table.updateSchema().addColumn(words[2], Types.LongType.get(), Expressions.lit(Long.parseLong(words[3]))));
            // add-buckets TABLE COLUMN COUNT
            case "add-buckets" -> commit(table.updateSpec().addField(Expressions.bucket(words[2], Integer.parseInt(words[3]))));
            case "rewrite-manifests" -> commit(table.rewriteManifests().clusterBy(file -> 0));
            // expire-before TABLE MILLISECONDS
            case "expire-before" -> commit(table.expireSnapshots().expireOlderThan(Long.parseLong(words[2])));
            // roll-back TABLE SNAPSHOT
            case "roll-back" -> commit(table.manageSnapshots().rollbackTo(Long.parseLong(words[2])));
            // read-snapshot TABLE SNAPSHOT: each row's values, and after a space its row id.
            case "read-snapshot" -> {
                var snapshot = table.snapshot(Long.parseLong(words[2]));
                var schema = table.schemas().get(snapshot.schemaId());
                for (var row : new SnapshotRows(table, snapshot).read(schema)) {
                    var values = schema.columns().stream().map(column -> String.valueOf(row.getField(column.name())));
                    System.out.println(values.collect(Collectors.joining(",")) + " " + row.getField("_row_id"));
                }
            }
            // delete-key TABLE COLUMN NUMBER: of a table without partitions.
            case "delete-key" -> {
                var key = table.schema().select(words[2]);
                var writer = deletes(table).rowSchema(key).equalityFieldIds(key.findField(words[2]).fieldId()).buildEqualityWriter();
                writer.write(GenericRecord.create(key).copy(words[2], Long.parseLong(words[3])));
                writer.close();
                table.newRowDelta().addDeletes(writer.toDeleteFile()).commit();
            }
            // delete-place TABLE NUMBER: the row at this place of each file.
            case "delete-place" -> {
                var delta = table.newRowDelta();
                for (var task : table.newScan().planFiles()) {
                    var writer = deletes(table).rowSchema(null).withPartition(task.partition()).buildPositionWriter();
                    writer.write(PositionDelete.create().set(task.file().location(), Long.parseLong(words[2])));
                    writer.close();
                    delta.addDeletes(writer.toDeleteFile());
                }
                delta.commit();
            }
            // expire TABLE: rewrites the manifests, and lets all snapshots before that expire.
            case "expire" -> {
                table.rewriteManifests().clusterBy(file -> 0).commit();
                table.expireSnapshots().expireOlderThan(Long.MAX_VALUE).retainLast(1).commit();
            }
            // list TABLE FORMAT: lists a file that is said to be of this format.
            case "list" -> {
                var file = DataFiles.builder(table.spec()).withPath(table.location() + "/data/other").withFormat(words[2]);
                table.newAppend().appendFile(file.withFileSizeInBytes(1).withRecordCount(1).build()).commit();
            }
            default -> throw new IllegalArgumentException(words[0]);
        }
    }

    public static void main(String[] arguments) throws Exception {
        var configuration = new Configuration();
        configuration.setClass("fs.file.impl", AtomicRenameFileSystem.class, LocalFileSystem.class);
        configuration.setClassLoader(IcebergPeer.class.getClassLoader());
        var files = new HadoopCatalog(configuration, arguments[0]);
        var objects = new InMemoryCatalog();
        objects.initialize("objects", Map.of("warehouse", arguments[2]));
        serve(files, arguments[1]);
        serve(objects, arguments[3]);
        System.out.println("done");
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            var words = line.split(" ");
            try {
                execute(files.loadTable(TableIdentifier.parse(words[1])), words);
            } catch (Exception | LinkageError error) {
                error.printStackTrace();
                System.out.println("failed: " + error);
            }
            System.out.println("done");
        }
        System.exit(0);
    }
}
