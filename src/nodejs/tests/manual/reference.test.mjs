// Compares docs/reference.md with the package and a running server: options, events, metrics, routes and the command line.
// cluster-tests/tests/sources/reference.rs checks the variables, the Rust API and the limits.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { runInNewContext } from "node:vm";
import { isBindingElement, isConstructorDeclaration } from "typescript/ast";
import { API } from "typescript/sync";
import { Node } from "../../dist/index.js";
import { SECRET, metrics, until } from "../cluster.mjs";

const PACKAGE = fileURLToPath(new URL("../..", import.meta.url));
const PAGE_FILE = "../../docs/reference.md";
const PAGE = read(PAGE_FILE);
/** Sizes in bytes, and durations in milliseconds. */
const UNITS = { bytes: 1, KiB: 1 << 10, MiB: 1 << 20, ms: 1, s: 1000, min: 60_000 };
/** The prefix of options on the page, the interface that declares them, and the file that sets their defaults. */
const OPTIONS = [
  ["", "NodeOptions", "dist/node.js"],
  ["closeInSlices.", "Slices", "dist/clients.js"],
  ["closeOnSignal.", "ShutdownOptions", "dist/shutdown/signals.js"],
  ["serveByKey.", "KeyRoutingOptions", "dist/keys/index.js"],
];
/** Only the generated API reference describes these, from their doc comments. */
const API_OPTIONS = [
  "RejoinOptions",
  "FlushOptions",
  "PresenceOptions",
  "InformOptions",
  "ClusterOptions",
  "KeyRoutingOptions",
];
/** Labels whose values come from the configuration. */
const FREE_LABELS = ["version", "cluster", "node", "peer", "source"];

const compiler = new API();
after(() => compiler.close());
const program = compiler.createProgram(
  ["dist/index.d.ts", "dist/client.d.ts", "dist/testing/index.d.ts"].map((file) => join(PACKAGE, file)),
  { types: [], lib: ["lib.es5.d.ts"] },
);
const { checker } = program.getProject();

let first, second, status;

before(async () => {
  for (const name of Object.keys(process.env).filter((name) => name.startsWith("ROOMCAST_"))) {
    delete process.env[name];
  }
  process.env.ROOMCAST_EMIT_TOKEN = "token";
  first = new Node({ listen: "127.0.0.1:0", secret: SECRET });
  second = new Node({ listen: "127.0.0.1:0", secret: SECRET, seeds: [first.address] });
  status = second.serveStatus("127.0.0.1:0");
  await until("the link is up", async () =>
    /^roomcast_link_state\{.*state="up"\} 1$/m.test(await metrics(status)),
  );
});

after(() => Promise.all([first?.drain(), second?.drain()]));

test("the reference lists exactly the declared options", () => {
  const names = (type) => checker.getPropertiesOfType(type).map(({ name }) => name);
  const declared = OPTIONS.flatMap(([prefix, type]) =>
    names(checker.getTypeAtLocation(declaration(type))).map((name) => prefix + name),
  );
  const [parameter] = declaration("Emitter").members.find(isConstructorDeclaration).parameters;
  const ofEmitter = names(checker.getTypeFromTypeNode(parameter.type)).filter(
    (name) => !declared.includes(name),
  );
  assertSame([...options().keys()], [...declared, ...ofEmitter.map((name) => `Emitter.${name}`)]);
});

test("the remaining options have doc comments, with the defaults of the code", () => {
  const properties = (type) => checker.getPropertiesOfType(checker.getTypeAtLocation(declaration(type)));
  for (const type of API_OPTIONS) {
    for (const property of properties(type)) {
      assert.notEqual(
        property.getDocumentationComment(checker),
        "",
        `the doc comment of ${type}.${property.name}`,
      );
    }
  }
  const defaults = new Map(constantDefaults("dist/testing/index.js"));
  for (const property of properties("ClusterOptions")) {
    const tag = property.getJsDocTags(checker).find(({ name }) => name === "default");
    assert.equal(
      tag?.text ?? "",
      String(defaults.get(property.name) ?? ""),
      `the default of ${property.name}`,
    );
  }
});

test("the documented defaults of options are those of the code", async () => {
  const { cluster, memory } = await (await fetch(`http://${status}/status`)).json();
  const actual = new Map(
    Object.entries({ cluster, memoryBytes: memory.limit, clientMemoryBytes: memory.clients_limit }),
  );
  actual.set("queueBytes", first.options.queueBytes);
  for (const [prefix, , file] of OPTIONS.filter(([, , file]) => file)) {
    for (const [name, value] of constantDefaults(file)) {
      actual.set(prefix + name, value);
    }
  }
  // `closeOnSignal` passes these on.
  for (const [name, value] of constantDefaults("dist/clients.js")) {
    actual.set(`closeOnSignal.${name}`, value);
  }
  for (const [name, row] of options()) {
    if (actual.has(name)) {
      assert.equal(parseValue(row.default), actual.get(name), `the default of ${name}`);
    } else if (!["maxNamespaces", "maxFrameBytes", "reconnectOnLoss"].includes(name)) {
      // These keep the defaults of their `Config` fields, which the Rust test compares with the same rows.
      assert.equal(
        typeof parseValue(row.default),
        "string",
        `the code has no default for ${name}, but the reference has ${row.default}`,
      );
    }
  }
});

test("the reference lists exactly the events and their arguments", () => {
  const actual = [];
  // The engine creates the events of `Node` as JSON.
  const [, variants] = /enum ClusterEvent<'a> \{(.*?)\n\}/s.exec(read("../bridge/messages.rs"));
  for (const [, event, fields] of variants.matchAll(/(\w+) \{([^}]*)\}/g)) {
    actual.push(
      `Node ${event.toLowerCase()}({ ${[...fields.matchAll(/(\w+): /g)].map(([, field]) => field).join(", ")} })`,
    );
  }
  for (const [source, type] of [
    ["Emitter"],
    ["PresenceList"],
    ["PresenceCount"],
    ["keepUp", "RejoinedEvents"],
  ]) {
    for (const method of declaration(type ?? source).members.filter(({ name }) => name?.text === "on")) {
      const [event, listener] = method.parameters.map((parameter) => checker.getTypeAtLocation(parameter));
      const { value } = checker.getBaseConstraintOfType(event) ?? event;
      for (const signature of listener.getCallSignatures()) {
        const parameters = signature.getParameters();
        actual.push(`${source} ${value}(${parameters.map(({ name }) => name).join(", ")})`);
      }
    }
  }
  const documented = rows("source", "event").map(
    (row) => `${spans(row.source)} ${spans(row.event)}(${spans(row.arguments)})`,
  );
  assertSame(documented, [...new Set(actual)]);
});

test("the tables of metrics are generated from a server's /metrics", async () => {
  const tables = metricTables(await metrics(status));
  let page = PAGE;
  for (const [name, table] of Object.entries(tables)) {
    const region = new RegExp(`(?<=<!-- just metrics: ${name} -->\n\n)(?:\\|.*\n)*`);
    assert.ok(region.test(page), `the reference has no marker for the ${name} metrics`);
    page = page.replace(region, () => table);
  }
  if (process.argv.includes("--write")) {
    writeFileSync(join(PACKAGE, PAGE_FILE), page);
  } else {
    assert.ok(page === PAGE, "the metrics in docs/reference.md differ from the code: run `just metrics`");
  }
});

test("the guides name only metrics that exist", () => {
  const known = rows("metric").flatMap((row) => spans(row.metric));
  for (const page of ["reference", "monitoring", "security"]) {
    const unknown = spans(read(`../../docs/${page}.md`).replace(/^```.*?^```/gms, "")).filter(
      (span) => /^roomcast_\w+$/.test(span) && !known.includes(span),
    );
    assert.deepEqual(unknown, [], `docs/${page}.md`);
  }
});

test("the reference lists exactly the routes of the status port, with their methods", async () => {
  // HTTP cannot list routes, so the candidates come from the source.
  const paths = [...read("../status/mod.rs").matchAll(/\.route\(\s*"([^"]+)"/g)].map(([, path]) => path);
  const actual = [];
  for (const path of paths) {
    for (const method of ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]) {
      const response = await fetch(`http://${status}${path}`, { method });
      await response.arrayBuffer();
      if (response.status !== 404 && response.status !== 405) {
        actual.push(`${method} ${path}`);
      }
    }
  }
  assertSame(
    rows("route").flatMap((row) => spans(row.methods).map((method) => `${method} ${spans(row.route)}`)),
    actual,
  );
});

test("the reference lists exactly the commands and their options", async () => {
  const help = async (...command) =>
    (await promisify(execFile)(process.execPath, [join(PACKAGE, "dist/cli.js"), ...command, "--help"]))
      .stdout;
  const [, list] = /^Commands:\n(.*?)\n\n/ms.exec(await help());
  const commands = [...list.matchAll(/^ {2}(\w+)/gm)]
    .map(([, command]) => command)
    .filter((command) => command !== "help");
  const usages = [];
  const flags = [];
  const texts = await Promise.all(commands.map((command) => help(command)));
  for (const [index, command] of commands.entries()) {
    const text = texts[index];
    usages.push(/^Usage: roomcast (.*)$/m.exec(text)[1].replace(" [OPTIONS]", ""));
    const found = [...text.matchAll(/^ +(?:-\w, )?(--[\w-]+)/gm)].map(([, flag]) => flag);
    flags.push(...found.filter((flag) => flag !== "--help").map((flag) => `${command} ${flag}`));
  }
  assertSame(
    rows("command").flatMap((row) => spans(row.command)),
    usages,
  );
  assertSame(
    rows("option", "commands").flatMap((row) =>
      spans(row.commands).map((command) => `${command} ${spans(row.option)}`),
    ),
    flags,
  );
});

function read(file) {
  return readFileSync(join(PACKAGE, file), "utf8");
}

/** Turns the Prometheus text format into two Markdown tables, sorted by name. */
function metricTables(text) {
  const header = "| metric | type | labels | description |\n|---|---|---|---|\n";
  const tables = { server: header, peer: header };
  const list = (words) => [...words].map((word) => `\`${word}\``).join(", ");
  for (const block of text.split(/^(?=# HELP)/m).sort()) {
    const [, name, help, type] = /^# HELP (\w+) (.*)\n# TYPE \w+ (\w+)/.exec(block);
    const labels = new Map();
    for (const [, label, value] of block.matchAll(/(\w+)="([^"]*)"/g)) {
      labels.set(label, (labels.get(label) ?? new Set()).add(value));
    }
    const values = [...labels]
      .filter(([label]) => !FREE_LABELS.includes(label))
      .map(([label, values]) => ` By ${label}: ${list(values)}.`);
    const cells = [list([name]), type, list(labels.keys()), `${help}.${values.join("")}`];
    tables[labels.has("peer") ? "peer" : "server"] += `| ${cells.join(" | ")} |\n`;
  }
  return tables;
}

/** The rows of all tables that have these columns, as objects keyed by column name. */
function rows(...columns) {
  const cells = (line) =>
    line
      .split("|")
      .slice(1, -1)
      .map((cell) => cell.trim());
  const found = PAGE.match(/(?:^\|.*\n)+/gm).flatMap((table) => {
    const [header, , ...body] = table.trimEnd().split("\n").map(cells);
    const isWanted = columns.every((column) => header.includes(column));
    return isWanted
      ? body.map((row) => Object.fromEntries(header.map((column, index) => [column, row[index]])))
      : [];
  });
  assert.ok(found.length > 0, `the reference has no table with the columns ${columns}`);
  return found;
}

/** The code spans of a Markdown text. */
function spans(text) {
  return [...text.matchAll(/`([^`]+)`/g)].map(([, span]) => span);
}

/** The row of each documented option. */
function options() {
  return new Map(
    rows("Node.js", "default").flatMap((row) => spans(row["Node.js"]).map((name) => [name, row])),
  );
}

/** Parses a default such as "64 MiB", "5 s" or "`false`". Other text stays a string. */
function parseValue(cell) {
  const [, digits, unit] = /^([\d,]+)(?: (\w+))?$/.exec(cell) ?? [];
  if (digits) {
    return Number(digits.replaceAll(",", "")) * (unit ? UNITS[unit] : 1);
  }
  const text = cell.replaceAll("`", "");
  return { true: true, false: false }[text] ?? text;
}

/** The declaration of a class or an interface in the type definitions of the package. */
function declaration(name) {
  const statements = program
    .getSourceFileNames()
    .flatMap((file) => (/node_modules/.test(file) ? [] : [...program.getSourceFile(file).statements]));
  const found = statements.find((statement) => statement.name?.text === name);
  assert.ok(found, `the package does not declare ${name}`);
  return found;
}

/** The numeric and boolean defaults in the destructuring patterns of a file, such as `{ recoveryBytes = 64 << 20 }`. */
function constantDefaults(file) {
  const defaults = [];
  const visit = (node) => {
    const text = isBindingElement(node) ? node.initializer?.getText() : undefined;
    if (text && /^(true|false|[\d_ <*]+)$/.test(text)) {
      defaults.push([(node.propertyName ?? node.name).getText(), runInNewContext(text)]);
    }
    node.forEachChild(visit);
  };
  using parsed = compiler.createSourceFileFromFile(join(PACKAGE, file));
  visit(parsed.sourceFile);
  return defaults;
}

function assertSame(documented, actual, what = "docs/reference.md differs from the code") {
  const difference = {
    undocumented: actual.filter((item) => !documented.includes(item)),
    notInTheCode: documented.filter((item) => !actual.includes(item)),
  };
  assert.deepEqual(
    difference,
    { undocumented: [], notInTheCode: [] },
    `${what}: ${JSON.stringify(difference)}`,
  );
}
