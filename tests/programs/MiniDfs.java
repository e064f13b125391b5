import java.io.BufferedReader;
import java.io.File;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FileStatus;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.hdfs.HdfsConfiguration;
import org.apache.hadoop.hdfs.MiniDFSCluster;
import org.apache.hadoop.hdfs.MiniDFSNNTopology;
import org.apache.hadoop.security.UserGroupInformation;

/**
 * MiniDfs DIRECTORY PORT PORT: an HDFS on 127.0.0.1 with two NameNodes, configured by the site files on the class path.
 * Each line of the input is a command, whose response is one line of tab-separated values.
 */
public final class MiniDfs {
    public static void main(String[] args) throws Exception {
        Configuration configuration = new HdfsConfiguration();
        UserGroupInformation.setConfiguration(configuration);
        MiniDFSNNTopology topology = new MiniDFSNNTopology().addNameservice(new MiniDFSNNTopology.NSConf("test")
            .addNN(new MiniDFSNNTopology.NNConf("a").setIpcPort(Integer.parseInt(args[1])))
            .addNN(new MiniDFSNNTopology.NNConf("b").setIpcPort(Integer.parseInt(args[2]))));
        MiniDFSCluster cluster = new MiniDFSCluster.Builder(configuration, new File(args[0])).nnTopology(topology).build();
        int active = 0;
        cluster.transitionToActive(active);
        cluster.waitActive();
        System.out.println("ready");

        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ", 2);
            List<String> response = new ArrayList<>();
            if (words[0].equals("failover")) {
                cluster.shutdownNameNode(active);
                cluster.transitionToActive(1 - active);
                cluster.restartNameNode(active, false);
                active = 1 - active;
            } else {
                visit(cluster.getFileSystem(active), new Path(words[1]), words[0].equals("rows"), response);
            }
            System.out.println(String.join("\t", response));
        }
        Runtime.getRuntime().halt(0);
    }

    /** Collects the paths below a directory, or the lines of its visible files. */
    private static void visit(FileSystem files, Path directory, boolean readsRows, List<String> found) throws Exception {
        if (!files.exists(directory)) {
            return;
        }
        boolean isOneFile = files.getFileStatus(directory).isFile();
        for (FileStatus entry : files.listStatus(directory)) {
            if (!readsRows) {
                found.add(entry.getPath().toUri().getPath());
            }
            if (entry.isDirectory()) {
                visit(files, entry.getPath(), readsRows, found);
            } else if (readsRows && (isOneFile || !entry.getPath().getName().matches("[._].*"))) {
                try (BufferedReader rows = new BufferedReader(new InputStreamReader(files.open(entry.getPath()), StandardCharsets.UTF_8))) {
                    rows.lines().forEach(found::add);
                }
            }
        }
    }
}
