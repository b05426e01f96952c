// Fits a client's data into the limit of presence lists. The small fields stay, because a watcher's key is among them. (pure)

/** The data as JSON, and why a part of it is missing. */
export interface Fitted {
  text: string;
  fault?: string;
}

/** Bound the search in data that does not fit: its levels, the fields of one object, and the values that it visits, for each byte of the limit. */
const MAX_DEPTH = 8;
const MAX_FIELDS = 1000;
const VISITS_PER_BYTE = 4;

const TOO_LARGE = Symbol("too large");

/** Leaves out the fields that JSON cannot hold, and then the largest ones, at any level. An array stays or goes as a whole. */
export function fitData(data: unknown, maxBytes: number): Fitted {
  const fitter = new Fitter(maxBytes);
  const whole = fitter.whole(data, maxBytes);
  if (typeof whole === "string" || whole === undefined) {
    return { text: whole ?? "{}" };
  }
  const fault =
    whole === TOO_LARGE
      ? `which is too large as JSON: the limit is ${maxBytes}, the option maxDataBytes`
      : `which cannot be serialized as JSON: ${whole.error}`;
  return { text: fitter.fit(data, maxBytes), fault };
}

/** A value that needs no further division, with the names that lead to it. */
interface Field {
  path: string[];
  text: string;
  /** The order of magnitude of the number of fields with which it shares the limit. */
  crowding: number;
}

type Tree = Map<string, Tree | string>;

class Fitter {
  private visits: number;

  constructor(maxBytes: number) {
    this.visits = MAX_FIELDS + VISITS_PER_BYTE * maxBytes;
  }

  /** Stops as soon as the text is certain to exceed `maxBytes`. */
  whole(value: unknown, maxBytes: number): string | undefined | typeof TOO_LARGE | { error: unknown } {
    if (lengthOf(value) > maxBytes) {
      return TOO_LARGE;
    }
    let length = 0;
    const visit = (): number => this.visits--;
    try {
      const text = JSON.stringify(value, function (this: any, key: string, part: unknown): unknown {
        visit();
        if (part !== undefined && typeof part !== "function") {
          length += (Array.isArray(this) ? 0 : key.length) + (typeof part === "string" ? part.length : 1);
        }
        if (length > maxBytes || leastBytes(part) > maxBytes) {
          throw TOO_LARGE;
        }
        return part;
      });
      return text !== undefined && Buffer.byteLength(text) > maxBytes ? TOO_LARGE : text;
    } catch (error) {
      return error === TOO_LARGE ? error : { error };
    }
  }

  /** Takes the smallest fields first, as far as they fit. Those of a crowded object come last, so that they displace no key. */
  fit(data: unknown, maxBytes: number): string {
    const root: Tree = new Map();
    let free = maxBytes - "{}".length;
    const size = ({ path, text }: Field): number => path.at(-1)!.length + text.length;
    const byRank = (a: Field, b: Field): number => a.crowding - b.crowding || size(a) - size(b);
    for (const { path, text } of this.divide(data, maxBytes).sort(byRank)) {
      let [tree, depth] = [root, 0];
      while (tree.has(path[depth])) {
        tree = tree.get(path[depth++]) as Tree;
      }
      const rest = path
        .slice(depth + 1)
        .reduceRight<Tree | string>((inner, key) => new Map([[key, inner]]), text);
      const bytes =
        Buffer.byteLength(`${JSON.stringify(path[depth])}:${print(rest)}`) + Math.min(tree.size, 1);
      if (bytes <= free) {
        free -= bytes;
        tree.set(path[depth], rest);
      }
    }
    return print(root);
  }

  /** Goes level by level, and takes the sparsest object first, so that a large one cannot use up the visits before the fields beside it. */
  private divide(data: unknown, maxBytes: number): Field[] {
    const fields: Field[] = [];
    const seen = new Set<unknown>();
    const open = (path: string[], value: unknown, outerRivals: number) => {
      const object = seen.has(value) ? undefined : fieldsOf(value);
      seen.add(value);
      const keys = object ? Object.keys(object).slice(0, MAX_FIELDS) : [];
      return { path, object, keys, rivals: outerRivals * keys.length };
    };
    const level = [open([], data, 1)];
    while (level.length > 0) {
      for (const { path, object, keys, rivals } of level.splice(0).sort((a, b) => a.rivals - b.rivals)) {
        for (const key of this.visits > 0 ? keys : []) {
          const part = attempt(() => object![key]);
          this.visits -= 1;
          const isAffordable = this.visits > 0 || typeof part !== "object";
          // A share of the limit, so that an object that hardly fits does not lose its small fields.
          const text = isAffordable ? this.whole(part, fieldsOf(part) ? maxBytes / 4 : maxBytes) : undefined;
          if (typeof text === "string") {
            fields.push({ path: [...path, key], text, crowding: Math.floor(Math.log10(rivals)) });
          } else if (text !== undefined && path.length + 1 < MAX_DEPTH) {
            level.push(open([...path, key], part, rivals));
          }
        }
      }
    }
    return fields;
  }
}

/** The object whose fields JSON would show for this value, if any. */
function fieldsOf(value: any): Record<string, unknown> | undefined {
  const shown = ArrayBuffer.isView(value)
    ? undefined
    : attempt(() => (value?.toJSON ? value.toJSON() : value));
  return typeof shown === "object" && shown !== null && !Array.isArray(shown) ? shown : undefined;
}

/** JSON would list all bytes of a buffer before it shows them to the replacer, so the object that holds one is checked. */
function leastBytes(value: unknown): number {
  if (typeof value !== "object" || value === null) {
    return 0;
  }
  if (ArrayBuffer.isView(value)) {
    return lengthOf(value);
  }
  if (Array.isArray(value) && value.length > MAX_FIELDS) {
    return value.length;
  }
  return Object.values(value).reduce((sum: number, part) => sum + lengthOf(part), 0);
}

function lengthOf(value: unknown): number {
  return ArrayBuffer.isView(value) ? ((value as Uint8Array).length ?? 0) : 0;
}

function print(tree: Tree | string): string {
  if (typeof tree === "string") {
    return tree;
  }
  return `{${Array.from(tree, ([key, inner]) => `${JSON.stringify(key)}:${print(inner)}`).join(",")}}`;
}

/** Getters and `toJSON` may throw. */
function attempt<T>(read: () => T): T | undefined {
  try {
    return read();
  } catch {
    return undefined;
  }
}
