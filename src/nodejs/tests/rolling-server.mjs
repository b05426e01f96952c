// A server of the rolling restart, started by `fork`. It emits numbers to a room until it is told to end, and then says how
// far it got.

import { startServer, until } from "./cluster.mjs";

const [id, port, listen, ...seeds] = process.argv.slice(2);
const { io, node, url } = await startServer(seeds, {
  port: Number(port),
  // As behind a load balancer: clients come when it is ready.
  before: (node) => until("it is ready", () => !node.whyNotReady() && node.members().length > seeds.length),
  roomcast: { id, listen },
  connectionStateRecovery: { maxDisconnectionDuration: 60_000 },
});
io.on("connection", (socket) => {
  if (!socket.recovered) {
    socket.join("all");
    socket.data.home = id;
  }
  socket.on("home", (ack) => ack(socket.data.home));
});

// Each run of a server counts for itself.
const run = `${id}-${process.pid}`;
let last = 0;
let load;

process.on("message", async (message) => {
  if (message === "emit") {
    load = setInterval(() => io.to("all").emit("n", run, ++last), 5);
  } else if (message === "end") {
    clearInterval(load);
    process.send({ run, last });
    await io.close();
    process.disconnect();
  } else if (message === "sockets") {
    process.send((await io.fetchSockets()).length);
  } else if (message === "servers") {
    process.send(await io.of("/").adapter.serverCount());
  } else if (message === "status") {
    process.send(node.serveStatus("127.0.0.1:0"));
  }
});
process.send({ url, address: node.address });
