package io.socket.client;

public class Socket {
    public native Manager io();
    public native boolean connected();
    public native boolean isActive();
}
