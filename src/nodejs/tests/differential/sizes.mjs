// Payloads on both sides of the size thresholds in `cluster-tests/vectors/sizes.json`.

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";

const { headerBytes, thresholds } = JSON.parse(
  readFileSync(new URL("../../../../cluster-tests/vectors/sizes.json", import.meta.url), "utf8"),
);
const PREFIX = "é:";

export const THRESHOLDS = thresholds;
/** These are cheap enough for every seed and every client. */
export const SMALL_THRESHOLDS = thresholds.filter(({ bytes }) => bytes <= 1 << 16);
/** The largest message that a client may send. */
export const UPLOAD_BYTES = thresholds.find(({ limitsUploads }) => limitsUploads).bytes;
/** The bytes that the default parser adds to the text of an event "sized" in the main namespace. */
export const ENVELOPE_BYTES = '42["sized",""]'.length;

/** Texts and buffers. */
export function payloadsAround({ bytes, exact }) {
  const sizes = (envelope) => [
    ...(bytes <= UPLOAD_BYTES ? [Math.max(bytes - headerBytes, bytes >> 1)] : []),
    ...(exact ? [bytes - envelope - 1, bytes - envelope] : []),
    bytes + 1,
  ];
  return [...sizes(ENVELOPE_BYTES).map(textOf), ...sizes(0).map(bufferOf)];
}

/** The content has no period, so that swapped or repeated pieces show. */
export function bufferOf(bytes) {
  return createHash("shake128", { outputLength: bytes }).update(String(bytes)).digest();
}

/** It has fewer characters than bytes. */
export function textOf(bytes) {
  return (
    PREFIX +
    bufferOf(bytes)
      .toString("base64")
      .slice(0, bytes - Buffer.byteLength(PREFIX))
  );
}

export function isSizedText(value) {
  return typeof value === "string" && value.startsWith(PREFIX);
}

/** Stands for a text or for binary data in a comparison, whose failure would otherwise print megabytes. */
export function digest(payload) {
  const bytes = Buffer.from(payload);
  const form = typeof payload === "string" ? "text" : "binary";
  return `${form} of ${bytes.length} bytes, ${createHash("sha1").update(bytes).digest("hex")}`;
}
