// Counts the events and the errors of a soak run, so that an idle run cannot pass for a good one.

export class Counts {
  /** @type {Map<string, number>} */
  #counts = new Map();

  /** @param {string} name */
  add(name) {
    this.#counts.set(name, (this.#counts.get(name) ?? 0) + 1);
  }

  toString() {
    const names = [...this.#counts.keys()].sort();
    return names.map((name) => `${name} ${this.#counts.get(name)}`).join(", ");
  }
}
