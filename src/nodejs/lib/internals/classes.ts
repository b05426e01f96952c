// Finds the classes of a library and their members without running any of its code. Instrumentation would report a trial connection.

import { readFileSync } from "node:fs";
import { dirname, join, sep } from "node:path";

export interface Class {
  prototype: object;
}

/** One loaded copy of a package. */
export class Library {
  private constructor(
    private readonly folder: string,
    private readonly files: string[],
  ) {}

  /** Finds the copy that exports a class of this prototype under the given name. A bundled copy is not in the module cache. */
  static of(prototype: object, name: string): Library | undefined {
    const classes = lineage({ prototype });
    const files = loadedFiles();
    const file = files.find((file) => classes.includes(exported(file, name)!));
    return file ? new Library(dirname(file) + sep, files) : undefined;
  }

  /** `accepts` chooses among the relative paths of files that export the same name. */
  find(name: string, accepts: (path: string) => boolean = () => true): Class | undefined {
    const files = this.files.filter(
      (file) => file.startsWith(this.folder) && accepts(file.slice(this.folder.length)),
    );
    return files.map((file) => exported(file, name)).find(Boolean);
  }

  version(): string | undefined {
    for (const up of ["..", "../.."]) {
      try {
        const { version } = JSON.parse(readFileSync(join(this.folder, up, "package.json"), "utf8"));
        if (version) return version;
      } catch {
        // The manifest is further up, or was not deployed.
      }
    }
    return undefined;
  }
}

/** The source of a class and its bases, which wrappers of methods do not change. Empty if it was compiled to plain functions or to bytecode. */
export function sourceOf(subject: Class): string {
  const sources = lineage(subject).map((each) => Function.prototype.toString.call(each));
  const source = sources.join("\n");
  return sources.every((each) => /^class\b/.test(each)) && source.includes("this.") ? source : "";
}

/** A field exists only on instances, so it is looked up in the source, as a property of `holder`. Without a source, every member is assumed. */
export function hasMember(subject: Class, name: string, holder: string): boolean {
  const source = sourceOf(subject);
  return (
    name in subject.prototype || source === "" || new RegExp(`${holder}\\.${name}(?![\\w$])`).test(source)
  );
}

/** The sources of the classes and functions that the loaded files of a package export. Calls no getter. */
export function exportedSources(name: string): string[] {
  const folder = `/node_modules/${name}/`;
  return cachedFiles()
    .filter((file) => file.replaceAll(sep, "/").includes(folder))
    .flatMap((file) => {
      const all = require.cache[file]?.exports ?? {};
      return [all, ...Object.values(Object.getOwnPropertyDescriptors(all)).map(({ value }) => value)];
    })
    .filter((value) => typeof value === "function")
    .map((value) => Function.prototype.toString.call(value));
}

/** Whether the running engine.io is missing from the module cache. */
export function isBundled(): boolean {
  return !loadedFiles().some((file) => /engine\.io[^\\/]*[\\/]build[\\/]server\.js$/.test(file));
}

/** A class and its bases, without `Object` and the event emitter, of which there are several copies. */
function lineage({ prototype }: Class): Class[] {
  const base = prototype && Object.getPrototypeOf(prototype);
  const isEmitter = base && !Object.getPrototypeOf(base) && Object.hasOwn(prototype, "emit");
  return !base || isEmitter ? [] : [prototype.constructor, ...lineage({ prototype: base })];
}

/** The compiled files of the Socket.IO packages, also under aliases like `socket.io-4`. */
function loadedFiles(): string[] {
  return cachedFiles().filter((file) =>
    /node_modules[\\/](socket|engine)\.io[^\\/]*[\\/](dist|build)[\\/]/.test(file),
  );
}

function cachedFiles(): string[] {
  const cache = typeof require === "function" ? require.cache : undefined;
  return Object.keys(cache ?? {});
}

/** Calls no getter. */
function exported(file: string, name: string): Class | undefined {
  const value = Object.getOwnPropertyDescriptor(require.cache[file]?.exports ?? {}, name)?.value;
  return typeof value === "function" && value.prototype ? value : undefined;
}
