package io.socket.emitter;

public class Emitter {
    public native Emitter on(String event, Listener listener);
    public native Emitter emit(String event, Object... arguments);

    public interface Listener {
        void call(Object... arguments);
    }
}
