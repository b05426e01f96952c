// A self-signed certificate for tests with TLS.

import { spawnSync } from "node:child_process";

/** Creates a key and a certificate for a TLS server. */
export function makeCertificate() {
  const args = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -keyout -";
  const text = spawnSync("openssl", args.split(" ")).stdout.toString();
  return { key: text, cert: text };
}
