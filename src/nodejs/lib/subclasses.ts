// `createAdapter` and `alongside` return a factory. JavaScript lets a class extend it, but the adapter is then no instance of that class.
//
// A wrapper of the instance sees only this server's calls. In TypeScript, its factory needs the return type `any` if Socket.IO has its own copy of
// `socket.io-adapter`, as 4.5 does.

import { warn } from "./log";

const checked = new WeakSet<object>();

/** Warns once for each class whose methods are never called. `target` is the factory's `new.target`. */
export function warnOfOverrides(target: { name: string; prototype: object } | undefined): void {
  if (!target || checked.has(target)) {
    return;
  }
  checked.add(target);
  const methods = new Set<string>();
  for (
    let { prototype } = target;
    prototype && Object.getPrototypeOf(prototype);
    prototype = Object.getPrototypeOf(prototype)
  ) {
    Object.getOwnPropertyNames(prototype).forEach((name) => methods.add(name));
  }
  methods.delete("constructor");
  if (methods.size > 0) {
    warn(
      `roomcast's adapter cannot be extended, so these methods of ${target.name || "its subclass"} are ignored: ${[...methods].join(", ")}. ` +
        "Wrap the methods of the adapter instance instead, as roomcast's README shows",
    );
  }
}
