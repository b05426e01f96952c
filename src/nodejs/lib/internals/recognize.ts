// Runs the inspections of `inspections.ts`, and warns once for each that fails because its library has changed.

import { warn } from "../log";
import { exportedSources } from "./classes";
import { INSPECTIONS, type Inspection, type InspectionName, VERSIONS } from "./inspections";

/** A shorter source, such as that of an empty function, can be part of a library by chance. */
const MIN_SOURCE_LENGTH = 40;
/** Bounds the searches of the module cache in an application that generates code. Further sources count as the application's. */
const MAX_SEARCHES = 256;

const warned = new Set<InspectionName>();
const changed = new WeakSet<object>();
/** The results by library and source, because each connection can have its own closure of a wrapper. */
const searches = new Map<string, boolean>();

/** Whether a function, or a text such as the source of a class, passes an inspection. `undefined` stands for a method that the library has lost. */
export function recognizes(name: InspectionName, subject: unknown): boolean {
  const inspection: Inspection = INSPECTIONS[name];
  const { pattern, reads } = inspection;
  const isFunction = typeof subject === "function";
  const source = isFunction ? Function.prototype.toString.call(subject) : String(subject);
  let text = source;
  if (reads === "name" && isFunction) text = subject.name;
  if (reads === "source without spaces") text = source.replace(/\s/g, "");
  if (typeof pattern === "string" ? text.includes(pattern) : pattern.test(text)) {
    return true;
  }
  if (subject === undefined || isFromLibrary(inspection, source)) {
    if (isFunction) changed.add(subject);
    warnOnce(name);
  }
  return false;
}

/** `recognizes` for the path of a message: it inspects each function once. */
export function recognizer(name: InspectionName): (code: unknown) => boolean {
  const verdicts = new WeakMap<object, boolean>();
  let original: unknown = Symbol("none yet");
  const recognize = (code: unknown): boolean => {
    if (typeof code !== "function") {
      return recognizes(name, code);
    }
    if (!verdicts.has(code)) {
      verdicts.set(code, recognizes(name, code));
    }
    original = verdicts.get(code) ? code : original;
    return code === original;
  };
  return (code) => code === original || recognize(code);
}

/** Whether this unrecognized code is a library's own, or missing. */
export function isChanged(code: unknown): boolean {
  return code === undefined || changed.has(code as object);
}

function isFromLibrary({ library, evidence }: Inspection, source: string): boolean {
  if (evidence !== "exports") {
    return evidence !== "none" && evidence.test(source);
  }
  const key = `${library} ${source}`;
  if (!searches.has(key) && searches.size < MAX_SEARCHES && source.length >= MIN_SOURCE_LENGTH) {
    const isExported = exportedSources(library).some((exported) => exported.includes(source));
    searches.set(key, isExported);
  }
  return searches.get(key) ?? false;
}

function warnOnce(name: InspectionName): void {
  if (warned.has(name)) {
    return;
  }
  warned.add(name);
  const { library, subject, fallback } = INSPECTIONS[name];
  warn(
    `roomcast does not recognize ${subject} of ${library}, so ${fallback}: ` +
      `update roomcast, or install ${library} ${VERSIONS[library].at(-1)} and keep it out of bundles`,
  );
}
