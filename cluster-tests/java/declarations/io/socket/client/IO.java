package io.socket.client;

import io.socket.engineio.client.Transport;
import io.socket.parser.Parser;
import java.net.URI;
import java.util.Map;

public class IO {
    public static native Socket socket(URI uri, Options options);

    public static class Options extends Transport.Options {
        public boolean forceNew;
        public Parser.Encoder encoder;
        public Parser.Decoder decoder;
        public Map<String, Transport.Options> transportOptions;
    }
}
