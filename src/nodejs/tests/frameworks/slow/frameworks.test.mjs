// The recipes of the manual for NestJS, Fastify, Sails, Feathers and Strapi.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { get } from "node:http";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { SECRET, listen, startConnecting, until } from "../../cluster.mjs";
import { stablePort } from "../../ports.mjs";
import { deploy, makeApplication, needsFrameworks } from "../application.mjs";
import { checkRecipe, poll, post, probe, readRecipe, startLoad, startServer } from "../recipe.mjs";
import { edit } from "../workloads.mjs";
import { PACKAGE, run } from "../../support/project.mjs";

const SAILS_FILES = {
  "package.json": JSON.stringify({ dependencies: { sails: "*", "sails-hook-sockets": "*" } }),
  "config/globals.js": "module.exports.globals = { sails: true, _: false, async: false, models: false };",
  "app.js": `require("sails").lift({ hooks: { session: false } }, (error) => {
    if (error) throw error;
    sails.on("lower", () => console.log("lowered"));
    sails.io.on("connection", (socket) => {
      socket.on("call", (name, args, ack) => sails.sockets[name](...args, ack));
      socket.on("rooms", (ack) => ack([...socket.rooms].filter((room) => room !== socket.id)));
    });
  });`,
};

test(
  "the NestJS recipe works as ES modules, with gateways on their own paths",
  needsFrameworks,
  async (t) => {
    const { files, command, workload } = readRecipe("NestJS");
    workload.add(files);
    const gateways = ["a", "b"].map(
      (name) => `@WebSocketGateway({ path: "/${name}", namespace: "${name}" }) class ${name} {}`,
    );
    edit(files, "src/work.ts", "@Controller(", `${gateways.join("\n")}\n$&`);
    edit(files, "src/work.ts", "[WorkGateway]", "[WorkGateway, a, b]");
    await checkRecipe(t, await buildNest(files, "module"), command, { workload });
  },
);

test(
  "the NestJS recipe works as CommonJS, with forceCloseConnections and gateways on their own ports",
  needsFrameworks,
  async (t) => {
    const { files, command, workload } = readRecipe("NestJS");
    const [port, chatPort] = [await stablePort(), await stablePort()];
    workload.add(files);
    edit(files, "src/main.ts", "(AppModule)", "(AppModule, { forceCloseConnections: true })");
    edit(
      files,
      "src/app.module.ts",
      "@WebSocketGateway()",
      `@WebSocketGateway(${chatPort}, { path: "/a", namespace: "a" })`,
    );
    edit(files, "src/work.ts", "@WebSocketGateway()", `@WebSocketGateway(${port})`);
    edit(files, "src/work.ts", "Post }", "Post, Get, Res }");
    edit(
      files,
      "src/work.ts",
      "@Post()",
      '@Get() stream(@Res() response: any) { response.write("endless"); }\n$&',
    );
    const server = await startServer(t, await buildNest(files, "commonjs"), command, undefined, true);
    const [stream] = await once(get(`${server.url}/work`, { agent: false }), "response");
    stream.on("error", () => {}).resume();
    const checkLoad = await startLoad(t, server, { ...workload, isAlone: true }, `http://127.0.0.1:${port}`);
    server.child.kill("SIGTERM");
    await poll("the port is free", async () => (await probe(server.url)) === "ECONNREFUSED");
    await checkLoad();
    assert.doesNotMatch(server.output, /Warning|Error\b/);
  },
);

test("the Fastify recipe works", needsFrameworks, async (t) => {
  const { files, command, workload } = readRecipe("Fastify");
  workload.add(files);
  await checkRecipe(t, makeApplication(["fastify", "socket.io"], files), command, { workload });
});

test("the Strapi recipe works with an imitation of Strapi", needsFrameworks, async (t) => {
  const { files, command, workload } = readRecipe("Strapi");
  workload.add(files);
  files[command.split(" ")[1]] = `import("${new URL("../strapi-imitation.mjs", import.meta.url)}");`;
  await checkRecipe(t, makeApplication(["socket.io"], files), command, { workload });
});

test("the Sails recipe works, and room commands reach the other server", needsFrameworks, async (t) => {
  const { files, command, workload } = readRecipe("Sails");
  workload.add(Object.assign(files, SAILS_FILES));
  await checkSails(t, files, command, workload);
});

test(
  "the Feathers recipe works, and the other server respects publishers and hidden fields",
  needsFrameworks,
  async (t) => {
    const { files, command, workload } = readRecipe("Feathers");
    workload.add(files);
    files["app.mjs"] += `
    const hide = ({ password, ...visible }) => visible;
    const protect = (context) => void (context.dispatch = context.result.map?.(hide) ?? hide(context.result));
    app.use("users", { create: async (user) => user });
    app.service("users").hooks({ after: { create: [protect] } }).publish((user) => (user.isPrivate ? null : app.channel("everyone")));
  `;
    const check = async (one, two) => {
      const got = listen(two.client, "users created");
      await post(one.url, { name: "ann", password: "secret" }, "/users");
      await post(one.url, { name: "bob", isPrivate: true }, "/users");
      await one.client.emitWithAck("create", "users", [{ name: "cyd", password: "secret" }, { name: "dan" }]);
      await until("the last user has arrived", () => got.at(-1)?.[0].name === "dan");
      // Feathers itself sends no data for an item of a bulk call that has hidden fields.
      assert.deepEqual(got.flat(), [{ name: "ann" }, {}, { name: "dan" }]);
    };
    await checkRecipe(t, makeApplication(["@feathersjs/koa", "@feathersjs/socketio"], files), command, {
      event: "messages created",
      check,
      workload,
    });
  },
);

test(
  "a Feathers job that never listens delivers a bulk change, without its hidden fields",
  needsFrameworks,
  async (t) => {
    const { files, command } = readRecipe("Feathers");
    files["job.mjs"] = `${files["app.mjs"].split("await app.listen")[0]}
    const hide = ({ password, ...visible }) => visible;
    app.service("messages").hooks({ after: { create: [(context) => void (context.dispatch = context.result.map(hide))] } });
    const rows = Array.from({ length: 5000 }, (_, id) => (id % 2 ? { id, password: "secret" } : { id }));
    const before = process.cpuUsage();
    await app.service("messages").create(rows);
    console.log(process.cpuUsage(before).user / 1000);
    await app.teardown();
    process.exit();`;
    const cwd = makeApplication(["@feathersjs/koa", "@feathersjs/socketio"], files);
    const server = await startServer(t, cwd, command);
    const client = startConnecting(server.url);
    t.after(() => client.disconnect());
    await once(client, "connect");
    const got = listen(client, "messages created");
    const runJob = (env) => promisify(execFile)(process.execPath, ["job.mjs"], { cwd, env });

    const { stdout, stderr } = await runJob({ ROOMCAST_SEEDS: server.address, ROOMCAST_SECRET: SECRET });
    assert.equal(stderr, "");
    assert.ok(Number(stdout) < 1000, `the call took ${stdout} ms of CPU time`);
    t.diagnostic(`5,000 rows took ${Math.round(stdout)} ms of CPU time`);
    await until("all rows have arrived", () => got.length === 5000);
    assert.deepEqual(
      got.flat(),
      Array.from({ length: 5000 }, (_, id) => (id % 2 ? {} : { id })),
    );

    assert.match((await runJob({})).stderr, /^Without ROOMCAST_SEEDS.*\n$/);
  },
);

/** Compiles the application with this `type` in its `package.json`, and returns the deployed folder. */
function buildNest(files, type) {
  const compilerOptions = {
    experimentalDecorators: true,
    emitDecoratorMetadata: true,
    module: "nodenext",
    target: "es2023",
    lib: ["es2023"],
    rootDir: "src",
    outDir: "dist",
    types: ["node"],
    strict: true,
    skipLibCheck: true,
  };
  const application = makeApplication(["@nestjs/platform-express", "@nestjs/platform-socket.io"], {
    ...files,
    "package.json": JSON.stringify({ type }),
    "tsconfig.json": JSON.stringify({ compilerOptions }),
  });
  run(process.execPath, [join(PACKAGE, "node_modules/typescript/bin/tsc")], application);
  return deploy(application, ".", ["dist", "package.json", "node_modules"]);
}

async function checkSails(t, files, command, workload) {
  // Sails uses `ini` without declaring it.
  const application = makeApplication(["sails", "sails-hook-sockets", "ini"], files);
  const check = async (one, two) => {
    for (const [name, args, rooms] of [
      ["addRoomMembersToRooms", [two.client.id, "a"], "a"],
      ["addRoomMembersToRooms", ["a", ["b", "c"]], "a,b,c"],
      ["removeRoomMembersFromRooms", ["a", "b"], "a,c"],
      ["leaveAll", ["c"], ""],
    ]) {
      assert.equal(await one.client.emitWithAck("call", name, args), undefined);
      await poll(
        `${name} has left the rooms "${rooms}"`,
        async () => String(await two.client.emitWithAck("rooms")) === rooms,
      );
      assert.deepEqual(await one.client.emitWithAck("rooms"), []);
    }
  };
  const output = await checkRecipe(t, application, command, { check, workload });
  assert.equal(output.match(/lowered/g).length, 1, "Sails shuts down once");
}
