package io.socket.client;

public class Manager extends io.socket.emitter.Emitter {
    public static String EVENT_TRANSPORT;

    public native Socket socket(String namespace);
}
