package io.socket.parser;

@SuppressWarnings("rawtypes")
public class Parser {
    public static int CONNECT, CONNECT_ERROR, EVENT, BINARY_EVENT;

    public interface Encoder {
        void encode(Packet packet, Callback encoded);

        interface Callback {}
    }

    public interface Decoder {
        void onDecoded(Callback decoded);
        void add(String text);
        void add(byte[] bytes);
        void destroy();

        interface Callback {
            void call(Packet packet);
        }
    }
}
