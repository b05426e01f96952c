// Adds each change of a server's state to the event log.

class StateLog {
  /** @type {Map<string, string>} */
  #labels = new Map();

  /** @param {Topology} topology */
  add({ servers }) {
    for (const { id, state, label, grade } of servers) {
      const was = this.#labels.get(id) ?? label;
      const verb = state === "ended" ? "has" : state === "no_answer" ? "gives" : "is";
      if (label !== was) happened([Date.now(), grade, `${id} ${verb} ${label}`]);
    }
    this.#labels = new Map(servers.map(({ id, label }) => [id, label]));
  }
}
