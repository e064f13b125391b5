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
import java.util.Arrays;
import java.util.Map;
import java.util.UUID;
import java.util.stream.Collectors;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.LocalFileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.RawLocalFileSystem;
import org.apache.iceberg.*;
import org.apache.iceberg.catalog.*;
import org.apache.iceberg.data.*;
import org.apache.iceberg.data.parquet.GenericParquetWriter;
import org.apache.iceberg.deletes.PositionDelete;
import org.apache.iceberg.exceptions.ValidationException;
import org.apache.iceberg.expressions.Expressions;
import org.apache.iceberg.hadoop.HadoopCatalog;
import org.apache.iceberg.inmemory.InMemoryCatalog;
import org.apache.iceberg.parquet.Parquet;
import org.apache.iceberg.rest.*;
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

    static RewriteFiles rewrite;

    static void execute(Table table, String[] words) throws Exception {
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
            case "commit-rewrite" -> {
                try {
                    rewrite.commit();
                } catch (ValidationException conflict) {
                    System.out.println("conflict");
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
