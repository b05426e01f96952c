// An API with one long-lived emitter. Each request emits a message in the audience's format, and is answered when its flush has ended.

import { createServer } from "node:http";
import { Emitter } from "roomcast";

const emitter = new Emitter({ keepMissed: true });
const author = `emitter.${Date.now()}`;
let count = 0;

createServer(async (_request, response) => {
  const text = `${author} ${count++} ${Date.now()}`;
  emitter.to("lobby").emit("said", text);
  const error = await emitter.flush().catch(String);
  response.setHeader("connection", "close").end(JSON.stringify({ text, error }));
}).listen(3000);

process.once("SIGTERM", () => emitter.close().then(() => process.exit()));
