package io.streamkeeper.connectors;

import java.io.BufferedOutputStream;
import java.io.IOException;
import java.io.OutputStream;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;

/** Sends frames to the task, from any thread. A send blocks while the task is backpressured. */
final class Channel {
    private final OutputStream stream;
    private final Output header = new Output();
    /** The payload of the {@link Tag#SELECT} before each frame, or null. */
    private final Output address;

    Channel(OutputStream stream) {
        this(new BufferedOutputStream(stream), null);
    }

    private Channel(OutputStream stream, Output address) {
        this.stream = stream;
        this.address = address;
    }

    /** The channel of one of the {@link SharedWriters}. */
    Channel ofWriter(long id) {
        return new Channel(stream, new Output().number(id));
    }

    void send(byte tag, Output payload) {
        synchronized (stream) {
            try {
                if (address != null) {
                    write(Tag.SELECT, address);
                }
                write(tag, payload);
                stream.flush();
            } catch (IOException e) {
                throw new UncheckedIOException("the connection to the task is lost", e);
            }
        }
    }

    private void write(byte tag, Output payload) throws IOException {
        header.clear();
        header.octet(tag).count(payload.size()).writeTo(stream);
        payload.writeTo(stream);
    }

    /** Reports the error that ends a role, which is null if it could not be opened. */
    void sendFailure(Throwable failure, Role role) {
        if (failure instanceof Commits.OutputLostException) {
            sendError(Tag.OUTPUT_LOST, failure.getMessage());
            return;
        }
        String remedy = role != null && role.isBadRow(failure) ? role.badRowRemedy() : "";
        sendError(Tag.FAILED, Errors.withStackTrace(failure) + remedy);
    }

    void send(byte tag) {
        send(tag, new Output());
    }

    void sendError(byte tag, String message) {
        byte[] bytes = message.getBytes(StandardCharsets.UTF_8);
        send(tag, new Output().raw(bytes, bytes.length));
    }
}
