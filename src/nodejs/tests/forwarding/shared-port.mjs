// Servers of one process that share a port, as workers do. The test chooses the server of each connection.

import { once } from "node:events";
import { createServer as createHttpServer } from "node:http";
import { createServer } from "node:net";
import { metrics, startServer, until } from "../cluster.mjs";

/** The next connections to `url` go to `route.to`. Each server also has a port of its own. */
export async function startSharing(t, { createHttp = createHttpServer, ...options } = {}) {
  const owner = await startServer([], { http: createHttp(), ...options });
  const other = await startServer([owner.node.address], { http: createHttp(), ...options });
  const route = { to: owner };
  const port = createServer({ allowHalfOpen: true }, (socket) =>
    route.to.io.httpServer.emit("connection", socket),
  );
  await once(port.listen(0, "127.0.0.1"), "listening");
  t.after(() => Promise.all([port.close(), owner.io.close(), other.io.close()]));
  await until("they are linked", () =>
    [owner, other].every(({ node }) => node.members().length === 2 && !node.whyNotReady()),
  );
  const status = await other.node.serveStatus("127.0.0.1:0");
  const passed = async () =>
    Number(/^roomcast_passed_websockets_total (\d+)/m.exec(await metrics(status))[1]);
  return { owner, other, route, passed, url: `http://127.0.0.1:${port.address().port}` };
}
