package io.socket.engineio.parser;

public class Packet<T> {
    public String type;
    public T data;
}
