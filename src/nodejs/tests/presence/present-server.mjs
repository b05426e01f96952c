// A server with one client. Prints the members of the room `hall` on every change, and exits when its standard input closes.

import { once } from "node:events";
import { watchPresence } from "../../dist/index.js";
import { startClient, startServer } from "../cluster.mjs";

const server = await startServer(process.argv.slice(2), { roomcast: { id: "js" } });
const { client, socket } = await startClient(server);
const { io } = server;
socket.data.user = "ann";
socket.join("hall");

// On Rust servers, the data is just the name.
const people = await watchPresence(io.of("/"), "hall", { key: ({ data }) => data.user ?? data });
const print = () =>
  console.log(
    JSON.stringify(
      Object.fromEntries(
        people
          .list()
          .map(({ key, clients }) => [key, clients.length])
          .sort(),
      ),
    ),
  );
people.on("change", print);
print();

await once(process.stdin, "data");
client.disconnect();
await io.close();
process.stdin.destroy();
