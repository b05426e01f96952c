// Parses each recipe of docs/hosts.md, and the Compose example, in its own format, and checks the settings that every container needs.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { transformSync } from "esbuild";

const ROOT = new URL("../../../../", import.meta.url);
const PAGE = read("docs/hosts.md");
const KNOWN_VARIABLES = variables(read("src/env.md"));
/** The chat example reads these itself. */
const CHAT_VARIABLES = ["ROOMCAST_HTTP", "ROOMCAST_ADMIN"];
/** TypeDoc depends on this parser. */
const YAML = new URL("cluster-tests/js/node_modules/yaml/package.json", ROOT);
const READ_TOML = "import json, sys, tomllib; json.dump(tomllib.load(sys.stdin.buffer), sys.stdout)";

/** `skip` names the tool that a format lacks here. */
const FORMATS = {
  json: { parse: JSON.parse },
  ini: { parse: parseUnit },
  ts: { parse: evaluateRailway },
  yaml: {
    parse: (text) => createRequire(YAML)("yaml").parse(text, { merge: true }),
    skip: !existsSync(YAML) && "`npm ci` in cluster-tests/js",
  },
  toml: { parse: parseToml, skip: runToml("").status !== 0 && "Python 3.11" },
};

/** For each heading, reads the variables, the grace period in seconds and the health check from the parsed recipe. */
const RECIPES = {
  "Docker Compose": ({ services }) => readService(services.chat),
  "Docker Swarm": ({ services }) => readService(services.chat),
  "Amazon ECS": ({ containerDefinitions: [container] }) => ({
    env: Object.fromEntries(container.environment.map(({ name, value }) => [name, value])),
    grace: container.stopTimeout,
    health: container.healthCheck.command.join(" "),
  }),
  // The health check belongs to the load balancer, so the prose names it.
  "EC2 autoscaling groups": ({ Service }, section) => ({
    env: Object.fromEntries(Service.Environment.map((line) => line.split("="))),
    grace: Number(Service.TimeoutStopSec),
    health: section.match(/`HealthCheckPath` to `(.*?)`/)[1],
  }),
  "Fly.io": (app) => ({ env: app.env, grace: app.kill_timeout, health: app.http_service.checks[0].path }),
  Railway: ({ resources: [service] }) => ({
    env: service.env,
    grace: Number(service.env.RAILWAY_DEPLOYMENT_DRAINING_SECONDS),
    health: service.healthcheck,
  }),
  Render: ({ services: [service] }) => ({
    env: Object.fromEntries(service.envVars.map(({ key, value }) => [key, value])),
    grace: service.maxShutdownDelaySeconds,
    health: service.healthCheckPath,
  }),
};

const sections = PAGE.split(/^## /m).flatMap((section) => {
  const [, language, code] = section.match(/^```(\w+)\n(.*?)^```/ms) ?? [];
  return code ? [{ heading: section.split("\n")[0], section, format: FORMATS[language], code }] : [];
});

test("the page has a recipe for each host, and names only known variables", () => {
  const headings = sections.map(({ heading }) => heading);
  assert.deepEqual(headings, Object.keys(RECIPES));
  assertKnown(PAGE, KNOWN_VARIABLES);
});

for (const { heading, section, format, code } of sections) {
  test(`the recipe for ${heading} has the settings of a container`, { skip: format.skip }, () => {
    const recipe = RECIPES[heading](format.parse(code), section);
    assertContainer(recipe);
    assert.match(recipe.health, /\/healthz/);
    assert.doesNotMatch(section, /readyz/);
  });
}

test("the Compose example has the settings of a container", { skip: FORMATS.yaml.skip }, () => {
  const text = read("examples/compose.yaml");
  const { services } = FORMATS.yaml.parse(text);
  for (const name of ["a", "b", "c"]) assertContainer(readService(services[name]));
  assertKnown(text, [...KNOWN_VARIABLES, ...CHAT_VARIABLES]);
  assert.doesNotMatch(text, /readyz/);
});

function assertContainer({ env, grace }) {
  assert.equal(env.ROOMCAST_CONTAINER, "true");
  assert.match(env.ROOMCAST_LISTEN, /^(0\.0\.0\.0|\[::\]):7946$/);
  assert.ok(grace >= 30, `the grace period is ${grace} s`);
}

function assertKnown(text, known) {
  const unknown = variables(text).filter((name) => !known.includes(name));
  assert.deepEqual(unknown, []);
}

function readService(service) {
  return {
    env: service.environment,
    grace: Number(service.stop_grace_period.match(/^(\d+)s$/)[1]),
    health: service.healthcheck?.test.join(" "),
  };
}

/** Parses a systemd unit. A key can repeat, so each has a list of values. */
function parseUnit(text) {
  const unit = {};
  let section;
  for (const line of text.split("\n").filter((line) => line && !line.startsWith("#"))) {
    const [, name, key, value] = line.match(/^\[(\w+)\]$|^(\w+)=(.+)$/) ?? assert.fail(line);
    if (name) section = unit[name] = {};
    else (section[key] ??= []).push(value);
  }
  return unit;
}

/** Runs a Railway file with stand-ins for the functions of `railway/iac`. */
function evaluateRailway(text) {
  const { code } = transformSync(text, { loader: "ts", format: "cjs" });
  const settings = (_name, config) => config;
  const iac = { defineRailway: (define) => define({ shared: {} }), project: settings, service: settings };
  const module = {};
  runInNewContext(code, { module, require: () => iac });
  return module.exports.default;
}

function parseToml(text) {
  const { status, stdout, stderr } = runToml(text);
  assert.equal(status, 0, stderr);
  return JSON.parse(stdout);
}

function runToml(input) {
  return spawnSync("python3", ["-c", READ_TOML], { input, encoding: "utf8" });
}

function variables(text) {
  return text.match(/ROOMCAST_[A-Z_]+/g);
}

function read(path) {
  return readFileSync(new URL(path, ROOT), "utf8");
}
