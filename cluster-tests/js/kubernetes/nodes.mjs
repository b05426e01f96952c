// The power and the network of the worker nodes that `kubernetes/cluster.sh` starts.

import { readFileSync, writeFileSync } from "node:fs";
import { run, until } from "./site.mjs";

/**
 * Kills all processes of a node. Its network goes silent first, so that nobody sees a connection or a port close.
 * @param {string} node
 */
export async function powerOff(node) {
  await drop(node, "", "");
  process.kill(Number(readFileSync(`${process.env.STATE}/${node}/pid`, "utf8")), "SIGKILL");
}

/** @param {string} node */
export async function powerOn(node) {
  writeFileSync(`${process.env.STATE}/${node}/power-on`, "");
  await untilReady(node);
}

/**
 * Separates a node from the others, the control plane, the DNS and the clients of Services. Direct connections from this process to its
 * pods still work, because they come from the router's address.
 * @param {string} node
 */
export function cutOff(node) {
  return drop(node, "ip saddr != 10.245.0.0/16", "ip daddr != 10.245.0.0/16");
}

/**
 * Drops all UDP to and from a node, except for the DNS.
 * @param {string} node
 */
export function blockUdp(node) {
  return drop(node, "udp sport != 53", "udp dport != 53");
}

/**
 * Undoes `cutOff` or `blockUdp`.
 * @param {string} node
 */
export async function reconnect(node) {
  await nft(node, "delete table ip fault");
  await untilReady(node);
}

/**
 * Waits until Kubernetes has given up on a node, about 50 s after its last heartbeat.
 * @param {string} node
 */
export function untilUnreachable(node) {
  return run("kubectl", ["wait", `node/${node}`, "--for=condition=Ready=Unknown", "--timeout=180s"]);
}

/** @param {string} node */
async function untilReady(node) {
  await run("kubectl", ["wait", `node/${node}`, "--for=condition=Ready", "--timeout=180s"]);
  await until(
    `${node} accepts pods`,
    async () => !(await run("kubectl", ["get", `node/${node}`, "--output=jsonpath={.spec.taints}"])),
    1000,
  );
}

/**
 * @param {string} node
 * @param {string} inbound The nftables condition for packets to the node.
 * @param {string} outbound The same for packets from it.
 */
function drop(node, inbound, outbound) {
  return nft(
    node,
    `table ip fault {
      chain inbound { type filter hook prerouting priority raw; iifname eth0 ${inbound} drop; }
      chain outbound { type filter hook postrouting priority filter; oifname eth0 ${outbound} drop; }
    }`,
  );
}

/**
 * @param {string} node
 * @param {string} command
 */
function nft(node, command) {
  return run("nsenter", [`--net=/run/netns/${node}`, "nft", command]);
}
