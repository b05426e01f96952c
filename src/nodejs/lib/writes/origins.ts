// Names the module that defines a function. Only the debugger knows the location of a function, and enabling it stalls the process. So the
// function's source is searched for in the loaded files. Node.js lists no ES modules, so of those only the entry file is searched.

import { readFile, stat } from "node:fs/promises";

/** The most that one search reads. */
const SEARCH_BYTES = 64 << 20;
const MAX_NAME_LENGTH = 60;

/** As in `the function "count" of some-package`. Never rejects. */
export async function describeFunction(name: unknown, source: string): Promise<string> {
  const subject =
    typeof name === "string" && name
      ? `the function "${name.slice(0, MAX_NAME_LENGTH)}"`
      : "an anonymous function";
  const modules = source.includes("[native code]") ? [] : await modulesWith(source);
  return modules.length === 1 ? `${subject} of ${modules[0]}` : subject;
}

async function modulesWith(source: string): Promise<string[]> {
  const modules = new Set<string>();
  let leftBytes = SEARCH_BYTES;
  // A bundle may have no cache.
  for (const path of new Set([...process.argv.slice(1, 2), ...Object.keys(require.cache ?? {})])) {
    try {
      const file = /\.[cm]?[jt]s$/.test(path) ? await stat(path) : undefined;
      if (file?.isFile() && file.size <= leftBytes) {
        leftBytes -= file.size;
        if ((await readFile(path)).includes(source)) {
          modules.add(moduleOf(path));
        }
      }
    } catch {
      // The file is gone, or the process may not read it.
    }
  }
  return [...modules];
}

/** The package of a file, or else its name. The status shows it, so it has no folders. */
function moduleOf(path: string): string {
  const names = path.split(/[\\/]/);
  const start = names.lastIndexOf("node_modules") + 1;
  return start === 0
    ? names.at(-1)!
    : names.slice(start, start + (names[start].startsWith("@") ? 2 : 1)).join("/");
}
