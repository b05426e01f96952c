// The recipes of the manual for NestJS, Fastify, Sails and Feathers.

import assert from "node:assert/strict";
import { join } from "node:path";
import { test } from "node:test";
import { listen, until } from "../../cluster.mjs";
import { deploy, makeApplication, needsFrameworks } from "../application.mjs";
import { checkRecipe, poll, post, readRecipe } from "../recipe.mjs";
import { PACKAGE, run } from "../../support/project.mjs";

test("the NestJS recipe compiles, and works from its build", needsFrameworks, async (t) => {
  const { files, command } = readRecipe("NestJS");
  const decorators = { experimentalDecorators: true, emitDecoratorMetadata: true };
  const compilerOptions = {
    ...decorators,
    module: "nodenext",
    target: "es2023",
    lib: ["es2023"],
    outDir: "dist",
    strict: true,
    skipLibCheck: true,
  };
  const application = makeApplication(["@nestjs/platform-express", "@nestjs/platform-socket.io"], {
    ...files,
    "package.json": JSON.stringify({ type: "module" }),
    "tsconfig.json": JSON.stringify({ compilerOptions }),
  });
  run(process.execPath, ["--no-opt", join(PACKAGE, "node_modules/typescript/bin/tsc")], application);
  // Nest raises the signal again after its shutdown.
  await checkRecipe(t, await deploy(application, ".", ["dist", "package.json", "node_modules"]), command, {
    exit: "SIGTERM",
  });
});

test("the Fastify recipe works", needsFrameworks, async (t) => {
  const { files, command } = readRecipe("Fastify");
  await checkRecipe(t, makeApplication(["fastify", "socket.io"], files), command);
});

test("the Sails recipe works, and room commands reach the other server", needsFrameworks, async (t) => {
  const { files, command } = readRecipe("Sails");
  // Sails uses `ini` without declaring it.
  const application = makeApplication(["sails", "sails-hook-sockets", "ini"], {
    ...files,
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
  });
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
  const output = await checkRecipe(t, application, command, { check });
  assert.equal(output.match(/lowered/g).length, 1, "Sails shuts down once");
});

test(
  "the Feathers recipe works, and the other server respects publishers and hidden fields",
  needsFrameworks,
  async (t) => {
    const { files, command } = readRecipe("Feathers");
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
    });
  },
);
