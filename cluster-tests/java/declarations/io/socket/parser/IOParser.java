package io.socket.parser;

@SuppressWarnings("rawtypes")
public class IOParser {
    public static class Encoder implements Parser.Encoder {
        public native void encode(Packet packet, Callback encoded);
    }

    public static class Decoder implements Parser.Decoder {
        public native void onDecoded(Callback decoded);
        public native void add(String text);
        public native void add(byte[] bytes);
        public native void destroy();
    }
}
