package io.socket.parser;

public class Packet<T> {
    public int type, id;
    public String nsp;
    public T data;

    public Packet(int type, T data) {}
}
