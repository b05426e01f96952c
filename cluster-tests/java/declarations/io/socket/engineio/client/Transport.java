package io.socket.engineio.client;

public class Transport extends io.socket.emitter.Emitter {
    public static String EVENT_PACKET, EVENT_ERROR;

    public static class Options {
        public boolean timestampRequests;
        public String timestampParam;
    }
}
