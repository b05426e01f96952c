// The network between one client and its servers, which can be slow, stop, or delay requests.

import { once } from "node:events";
import { connect, createServer } from "node:net";

/** How often a slow link passes its share, in milliseconds. */
const STEP_MS = 50;

/**
 * The first connection goes to `first`, and all others to `rest`. `bytesPerSecond` limits what the client gets. `onRequest` gets the start of each
 * connection's text, and may delay it. `onResponse` gets that text and each part of the response, and may delay the part.
 */
export async function startLink(t, first, rest = first) {
  const link = { bytesPerSecond: Infinity, onRequest: () => {}, onResponse: () => {} };
  const sockets = [];
  let allowance = 0;
  const timer = setInterval(() => (allowance = (link.bytesPerSecond * STEP_MS) / 1000), STEP_MS);
  const relay = async (client) => {
    const { port } = new URL(sockets.push(client) === 1 ? first : rest);
    client.on("error", () => {});
    await once(client, "readable");
    const start = client.read() ?? "";
    await link.onRequest(String(start));
    const server = connect(port, "127.0.0.1").on("error", () => {});
    sockets.push(server);
    server.write(start);
    client.pipe(server);
    for await (const part of server) {
      await link.onResponse(String(start), part);
      while (link.bytesPerSecond < Infinity && allowance <= 0 && !client.destroyed)
        await new Promise((resolve) => setTimeout(resolve, STEP_MS));
      allowance -= part.length;
      client.write(part);
    }
  };
  const listener = createServer((client) =>
    relay(client)
      .catch(() => {})
      .finally(() => client.end()),
  ).listen(0, "127.0.0.1");
  await once(listener, "listening");
  t.after(() => {
    clearInterval(timer);
    listener.close();
    sockets.forEach((socket) => socket.destroy());
  });
  return Object.assign(link, { url: `http://127.0.0.1:${listener.address().port}` });
}
