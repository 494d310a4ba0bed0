// Reads and writes keys of a Portal. It needs no library, and Java compiles it when it starts it:
//
//     java examples/portal/PortalClient.java 127.0.0.1 7777 set greeting hello
//     java examples/portal/PortalClient.java 127.0.0.1 7777 get greeting
//
// With protoc, generate the messages from clusterkit/portal/portal.proto in place of `field` and `find`.

import java.io.ByteArrayOutputStream;
import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.io.IOException;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;

public final class PortalClient implements AutoCloseable {
    private static final int SET_REQUEST = 0, GET_REQUEST = 2, ERROR_RESPONSE = 27;

    private final Socket socket;
    private final DataOutputStream out;
    private final DataInputStream in;

    public PortalClient(String host, int port) throws IOException {
        try {
            socket = new Socket(host, port);
        } catch (IOException error) {
            throw new IOException("no Portal at " + host + ":" + port, error);
        }
        socket.setTcpNoDelay(true);
        out = new DataOutputStream(socket.getOutputStream());
        in = new DataInputStream(socket.getInputStream());
    }

    @Override
    public void close() throws IOException {
        socket.close();
    }

    public void set(String key, String value) throws IOException {
        ByteArrayOutputStream message = new ByteArrayOutputStream();
        field(message, 1, key);
        field(message, 2, value);
        ask(SET_REQUEST, message.toByteArray());
    }

    /** Returns the value of a key; a missing one has an empty value. */
    public String get(String key) throws IOException {
        ByteArrayOutputStream message = new ByteArrayOutputStream();
        field(message, 1, key);
        return find(ask(GET_REQUEST, message.toByteArray()), 2);
    }

    // -- frames: type and length, both big-endian, then the message

    private byte[] ask(int type, byte[] message) throws IOException {
        out.writeInt(type);
        out.writeInt(message.length);
        out.write(message);
        int answered = in.readInt();
        byte[] answer = new byte[in.readInt()];
        in.readFully(answer);
        if (answered == ERROR_RESPONSE) {
            throw new IOException(find(answer, 3));
        }
        if (answered != type + 1) {
            throw new IOException("an answer of another type: " + answered);
        }
        return answer;
    }

    // -- messages: each field is a tag, for text `number << 3 | 2`, then its length as a varint, and its bytes

    private static void field(ByteArrayOutputStream message, int number, String text) {
        byte[] bytes = text.getBytes(StandardCharsets.UTF_8);
        message.write(number << 3 | 2);
        int length = bytes.length;
        for (; length >= 0x80; length >>>= 7) {
            message.write(length | 0x80);
        }
        message.write(length);
        message.writeBytes(bytes);
    }

    private static String find(byte[] message, int number) {
        ByteBuffer bytes = ByteBuffer.wrap(message);
        String found = "";
        while (bytes.hasRemaining()) {
            long tag = varint(bytes);
            long value = varint(bytes);
            if ((tag & 7) == 0) {
                continue; // a number
            }
            byte[] text = new byte[(int) value];
            bytes.get(text);
            if (tag >>> 3 == number) {
                found = new String(text, StandardCharsets.UTF_8);
            }
        }
        return found;
    }

    private static long varint(ByteBuffer bytes) {
        long value = 0;
        for (int shift = 0; ; shift += 7) {
            byte next = bytes.get();
            value |= (long) (next & 0x7f) << shift;
            if (next >= 0) {
                return value;
            }
        }
    }

    public static void main(String[] words) {
        boolean reads = words.length == 4 && words[2].equals("get");
        if (!reads && !(words.length == 5 && words[2].equals("set"))) {
            System.err.println("usage: PortalClient HOST PORT get KEY | set KEY VALUE");
            System.exit(2);
        }
        try (PortalClient portal = new PortalClient(words[0], Integer.parseInt(words[1]))) {
            if (reads) {
                System.out.println(portal.get(words[3]));
            } else {
                portal.set(words[3], words[4]);
            }
        } catch (IOException error) {
            System.err.println(error.getMessage() == null ? "the connection was lost" : error.getMessage());
            System.exit(1);
        }
    }
}
