package io.streamkeeper.connectors;

import java.io.BufferedInputStream;
import java.io.DataInputStream;
import java.io.File;
import java.io.FileDescriptor;
import java.io.FileInputStream;
import java.io.FileOutputStream;
import java.io.IOException;
import java.net.URL;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.util.FlinkUserCodeClassLoaders;

/**
 * A JVM worker: runs one of Flink's connectors for one task, a job's {@link SharedWriters} or a catalog, or answers
 * the planner's questions.
 *
 * <p>Standard input is a socket to the task, and the arguments are the user's JARs. A dedicated thread always reads
 * the socket, and halts the JVM when it closes: the process cannot outlive its task, whatever the connector does.
 */
public final class Main {
    /** How long a connector may take to close after it has failed. */
    private static final long CLOSE_TIMEOUT_MS = 5_000;

    private final Channel channel = new Channel(new FileOutputStream(FileDescriptor.in));
    private final Mailbox mailbox = new Mailbox(Thread.currentThread());
    private Role role;
    private boolean isClosing;

    private Main() {}

    public static void main(String[] jars) {
        Main main = new Main();
        try {
            Thread.currentThread().setContextClassLoader(classLoader(jars));
            new Thread(main::readFrames, "frames").start();
            NoisyLoggers.mute(TableDefinition.classLoader());
            while (!main.isClosing) {
                main.mailbox.runNext();
            }
        } catch (Throwable failure) {
            main.channel.sendFailure(failure, main.role);
        } finally {
            main.exit();
        }
    }

    /** Loads the user's JARs child-first, as Flink does. */
    private static ClassLoader classLoader(String[] jars) throws IOException {
        URL[] urls = new URL[jars.length];
        for (int i = 0; i < jars.length; i++) {
            File jar = new File(jars[i]);
            if (!jar.canRead()) {
                throw new IOException("cannot read the JAR " + jar);
            }
            urls[i] = jar.toURI().toURL();
        }
        return FlinkUserCodeClassLoaders.create(urls, Main.class.getClassLoader(), new Configuration());
    }

    private void readFrames() {
        try (var in = new DataInputStream(new BufferedInputStream(new FileInputStream(FileDescriptor.in)))) {
            for (int next = in.read(); next >= 0; next = in.read()) {
                byte tag = (byte) next;
                byte[] payload = new byte[Integer.reverseBytes(in.readInt())];
                in.readFully(payload);
                mailbox.postRequest(() -> handle(tag, new Input(payload)));
            }
        } catch (IOException e) {
            // Warning kind: retry.
            System.err.println("the connection to the task is lost: " + e);
        } finally {
            halt(1);
        }
    }

    private void handle(byte tag, Input payload) throws Exception {
        if (tag == Tag.CLOSE) {
            isClosing = true;
        } else if (role != null) {
            role.handle(tag, payload);
        } else if (tag == Tag.OPEN_SOURCE) {
            role = new SourceHost(payload, channel, mailbox);
        } else if (tag == Tag.OPEN_WRITER || tag == Tag.OPEN_COMMITTER) {
            role = new SinkHost(payload, tag == Tag.OPEN_WRITER, channel, mailbox);
            channel.send(Tag.DONE);
        } else if (tag == Tag.SELECT) {
            role = new SharedWriters(channel);
            role.handle(tag, payload);
        } else if (tag == Tag.RECOVER) {
            recover(payload);
        } else if (tag == Tag.OPEN_LOOKUP) {
            role = new LookupHost(payload, channel);
        } else if (tag == Tag.OPEN_CATALOG) {
            role = new CatalogHost(channel);
            role.handle(tag, payload);
        } else {
            plan(tag, payload);
        }
    }

    private void recover(Input payload) throws Exception {
        SinkHost committer = new SinkHost(payload, false, channel, mailbox);
        committer.commit(payload);
        committer.close();
        Catalogs.closeAll();
        channel.send(Tag.DONE);
    }

    private void plan(byte tag, Input payload) {
        try {
            channel.send(Tag.DONE, Planning.respond(tag, payload));
        } catch (Exception | LinkageError rejection) {
            channel.sendError(Tag.REJECTED, Errors.summary(rejection));
        } finally {
            Catalogs.closeAll();
        }
    }

    private static void halt(int status) {
        try {
            ScratchDirectory.delete();
        } finally {
            Runtime.getRuntime().halt(status);
        }
    }

    private void exit() {
        Runnable halt = () -> halt(isClosing ? 0 : 1);
        CompletableFuture.delayedExecutor(CLOSE_TIMEOUT_MS, TimeUnit.MILLISECONDS).execute(halt);
        try {
            if (role != null) {
                role.close();
            }
            Catalogs.closeAll();
        } catch (Exception e) {
            // Warning kind: no effect.
            System.err.println("cannot close the connector: " + Errors.summary(e));
        } finally {
            halt.run();
        }
    }
}
