// The anchor of `just bench busy_rooms`: one Bun server with native publishing, without Socket.IO or a cluster.
// It imitates only the packets that the load generator needs, and does not parse messages.

/* global Bun */

const SHARE = '42["share",';
const JOIN = '420["join",';

const server = Bun.serve({
  hostname: "127.0.0.1",
  port: 0,
  /** @param {Request} request */
  fetch(request) {
    return server.upgrade(request) ? undefined : new Response("expected a WebSocket", { status: 400 });
  },
  websocket: {
    /** @param {import("bun").ServerWebSocket} socket */
    open(socket) {
      socket.send("0{}");
    },
    /**
     * @param {import("bun").ServerWebSocket} socket
     * @param {string} packet
     */
    message(socket, packet) {
      if (packet.startsWith(SHARE)) {
        const roomEnd = packet.indexOf(",", SHARE.length);
        server.publish(packet.slice(SHARE.length, roomEnd), `42["said"${packet.slice(roomEnd)}`);
      } else if (packet.startsWith(JOIN)) {
        socket.subscribe(packet.slice(JOIN.length, -1));
        socket.send("430[]");
      } else if (packet === "40") {
        socket.send('42["ready"]');
      }
    },
  },
});
console.log(`127.0.0.1:${server.port}`);
// The bench holds the other end of the standard input.
process.stdin.on("end", () => process.exit()).resume();
