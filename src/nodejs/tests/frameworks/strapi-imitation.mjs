// Stands in for `strapi start`, whose 1,400 packages are too many to pin. The order of the start and the shutdown is that of `Strapi.js`,
// `utils/signals.js` and `services/server/http-server.js` in @strapi/core 5.31.

import { createServer } from "node:http";
import { createRequire } from "node:module";
import { json } from "node:stream/consumers";

const load = createRequire(`${process.cwd()}/`);
const [application, plugin] = [load("./src/index.js"), load("./src/plugins/work/strapi-server.js")];
const routes = new Map();
const connections = new Set();

const httpServer = createServer(async (request, response) => {
  const context = { request: { body: await json(request) }, status: 200 };
  routes.get(request.url)(context);
  response.writeHead(context.status).end(JSON.stringify(context.body));
}).on("connection", (socket) => connections.add(socket));

const strapi = {
  server: { httpServer, router: { post: (path, handler) => routes.set(path, handler) } },
  async destroy() {
    await plugin.destroy({ strapi });
    await application.destroy?.({ strapi });
    connections.forEach((socket) => socket.destroy());
    if (httpServer.listening) await new Promise((resolve) => httpServer.close(resolve));
    process.removeAllListeners();
  },
};

let ended;
for (const signal of ["SIGTERM", "SIGINT"]) {
  process.on(signal, () => (ended ??= strapi.destroy().then(() => process.exit())));
}
await application.register({ strapi });
httpServer.listen(process.env.PORT);
